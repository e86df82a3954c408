"""Ephemeral containers for kubernetes_api.py. Each is a process in the network namespace with the name of its pod.

If the file `refusal` exists, its text is the message with which a new container is refused.
"""

import json
import os
import select
import subprocess
import tempfile
from pathlib import Path

from wsproto import ConnectionType, WSConnection, events

CONTAINERS = {}


def start(pod, command, directory, **streams):
    only_net_admin = ["setpriv", "--bounding-set=-all,+net_admin"]
    return subprocess.Popen(["ip", "netns", "exec", pod, *only_net_admin, "mesh", *command[1:]], cwd=directory, **streams)


def add_containers(pod, name):
    for entry, process, _ in CONTAINERS.get(name, []):
        code = process.poll()
        state = {"running": {}} if code is None else {"terminated": {"exitCode": 128 - code if code < 0 else code}}
        pod["spec"].setdefault("ephemeralContainers", []).insert(0, entry)
        pod["status"].setdefault("ephemeralContainerStatuses", []).append({"name": entry["name"], "state": state})


def patch(handler, pod):
    [entry] = json.loads(handler.rfile.read(int(handler.headers["Content-Length"])))["spec"]["ephemeralContainers"]
    code, status = 200, {}
    if Path("refusal").exists():
        code, status = 403, {"kind": "Status", "message": Path("refusal").read_text()}
    else:
        directory = tempfile.mkdtemp()
        CONTAINERS.setdefault(pod, []).append((entry, start(pod, entry["command"], directory), directory))
    handler.send_response(code)
    body = json.dumps(status).encode()
    handler.send_header("Content-Length", len(body))
    handler.end_headers()
    handler.wfile.write(body)


def execute(handler, pod, query):
    [directory] = [directory for entry, _, directory in CONTAINERS[pod] if [entry["name"]] == query["container"]]
    process = start(pod, query["command"], directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    client, websocket = handler.connection, WSConnection(ConnectionType.SERVER)
    websocket.initiate_upgrade_connection([(name.encode(), value.encode()) for name, value in handler.headers.items()], "/")
    client.sendall(websocket.send(events.AcceptConnection(subprotocol="v5.channel.k8s.io")))
    message = b""
    with process:
        while True:
            if not client.pending() and process.stdout in select.select([client, process.stdout], [], [])[0]:
                if not (output := os.read(process.stdout.fileno(), 32 << 10)):
                    return
                client.sendall(websocket.send(events.BytesMessage(b"\x01" + output)))
                continue
            if not (received := client.recv(1 << 16)):
                return
            websocket.receive_data(received)
            for event in websocket.events():
                if isinstance(event, events.BytesMessage):
                    message += event.data
                    if event.message_finished:
                        process.stdin.write(message[1:])
                        process.stdin.flush()
                        message = b""


def echo(handler):
    """Answers a request for `portforward` as a pod with an echo service would."""
    client, websocket = handler.connection, WSConnection(ConnectionType.SERVER)
    websocket.initiate_upgrade_connection([(name.encode(), value.encode()) for name, value in handler.headers.items()], "/")
    client.sendall(websocket.send(events.AcceptConnection(subprotocol="v4.channel.k8s.io")))
    # The streams of the data and of the errors each begin with the port.
    for stream in b"\x00", b"\x01":
        client.sendall(websocket.send(events.BytesMessage(stream + b"\x20\x19")))
    while received := client.recv(1 << 16):
        websocket.receive_data(received)
        for event in websocket.events():
            if isinstance(event, events.BytesMessage):
                client.sendall(websocket.send(events.BytesMessage(event.data)))
