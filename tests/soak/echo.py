"""Returns what it receives at port 7 of localhost, over TCP and UDP."""

import socket
import socketserver
import threading

ADDRESS = ("127.0.0.1", 7)


class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(65536):
            self.request.sendall(data)


socketserver.ThreadingTCPServer.allow_reuse_address = True
threading.Thread(target=socketserver.ThreadingTCPServer(ADDRESS, Echo).serve_forever).start()
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(ADDRESS)
while True:
    udp.sendto(*udp.recvfrom(65536))
