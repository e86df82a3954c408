"""`serve PORT...` sends each client the addresses of its connection. `get HOST:PORT...` prints these answers."""

import socket
import socketserver
import struct
import sys
import threading
import time


class Handler(socketserver.BaseRequestHandler):
    def handle(self):
        local, peer = (name[0].removeprefix("::ffff:") for name in (self.request.getsockname(), self.client_address))
        self.request.sendall(f"{local} from {'itself' if peer == local else peer}".encode())
        if self.request.getsockname()[1] == 7666:
            time.sleep(0.5)
            self.request.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.request.close()


class Server(socketserver.ThreadingTCPServer):
    address_family = socket.AF_INET6


def get(address):
    host, port = address.rsplit(":", 1)
    try:
        with socket.create_connection((host.strip("[]"), port), 30) as connection:
            return connection.makefile().read()
    except OSError as error:
        return type(error).__name__


if sys.argv[1] == "serve":
    for port in sys.argv[2:]:
        threading.Thread(target=Server(("::", int(port)), Handler).serve_forever).start()
    print("listening", flush=True)
else:
    print("\n".join(map(get, sys.argv[2:])))
