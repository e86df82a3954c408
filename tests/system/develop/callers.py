"""callers.py NAME=FLAG...: calls service.js through both agents with all protocols at once, and expects NAME for each FLAG.

Requests with different flags share their connections. The calls repeat until /shared/stop exists.
"""

import asyncio
import os
import sys
from http.client import HTTPConnection

import grpc
from tornado.httpclient import HTTPRequest
from tornado.websocket import websocket_connect

CASES = [(name, {"x-mesh-session": flag} if flag else {}) for name, flag in (case.split("=") for case in sys.argv[1:])]


def call_http(connection):
    for name, headers in CASES:
        connection.request("GET", f"/for/{name}", headers=headers)
        response = connection.getresponse()
        found = response.read().decode().strip(), response.getheader("x-mesh-served-by", "original"), response.will_close
        assert found == (name, name, False), (name, found)


def call_grpc(channel):
    message = os.urandom(100_000)
    calls = [(name, channel.unary_unary(f"/for/{name}").future(message, metadata=list(headers.items()))) for name, headers in CASES]
    for name, call in calls:
        assert call.result() == message and dict(call.trailing_metadata())["name"] == name, (name, call.trailing_metadata())


async def call_websocket(name, socket):
    await socket.write_message("?")
    found = await socket.read_message()
    assert found == name, (name, found)


async def main():
    agents = ["127.0.0.1:81", "127.0.0.1:82"]
    connections = [HTTPConnection(agent) for agent in agents]
    channels = [grpc.insecure_channel(agent) for agent in agents]
    sockets = [(name, await websocket_connect(HTTPRequest(f"ws://{agent}/", headers=dict(headers)))) for agent in agents for name, headers in CASES]
    while not os.path.exists("/shared/stop"):
        await asyncio.gather(
            *(asyncio.to_thread(call_http, connection) for connection in connections),
            *(asyncio.to_thread(call_grpc, channel) for channel in channels),
            *(call_websocket(*socket) for socket in sockets),
        )
        print("round complete", flush=True)
        await asyncio.sleep(0.1)


asyncio.run(main())
