"""A fake Kubernetes API server, which answers with the request that it has received.

A watch stays open until its client closes, and an upgrade returns the bytes of the client in upper case.
"""

import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if protocol := self.headers["Upgrade"]:
            self.wfile.write(f"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n\r\n".encode())
        elif "watch=true" in self.path:
            self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n6\r\nADDED\n\r\n")
        else:
            return self.describe()
        self.close_connection = True
        try:
            for line in self.rfile:
                self.wfile.write(line.upper())
        finally:
            print("stream ended", flush=True)

    def describe(self):
        names = ["Authorization", "Impersonate-User", "Impersonate-Group"]
        body = json.dumps({"path": self.path} | {name: self.headers.get_all(name) for name in names}).encode()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("api.crt", "api.key")
server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
server.socket = tls.wrap_socket(server.socket, server_side=True)
print("listening", flush=True)
server.serve_forever()
