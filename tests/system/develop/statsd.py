"""A statsd server that prints each packet after its port, and clients that wait for no answer."""
import select
import socket
import sys
import time

verb, *arguments = sys.argv[1:]
if verb == "serve":
    servers = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(3)]
    for port, server in enumerate(servers, 8125):
        server.bind(("0.0.0.0", port))
    print("listening")
    while True:
        for server in select.select(servers, [], [])[0]:
            print(server.getsockname()[1], server.recv(65536).decode())

address = (socket.gethostbyname(arguments[0]), 8125)
with socket.socket(type=socket.SOCK_DGRAM) as client:
    client.sendto(arguments[1].encode(), address)
    while verb == "repeat":
        time.sleep(0.05)
        client.sendto(arguments[1].encode(), address)
