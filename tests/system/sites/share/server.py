"""Usage: server.py HOST PORT [PEM]. The path is the status. Bodies end with the connection, without close_notify."""
import http.server
import ssl
import sys

host, port, *pem = sys.argv[1:]


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(self.path[1:]))
        self.send_header("Location", f"https://{self.headers['Host'].split(':')[0]}:{port}/next")
        self.end_headers()
        if self.path == "/200":
            self.wfile.write(f"{self.headers['Host']} {self.headers['Origin']}".encode())


server = http.server.ThreadingHTTPServer((host, int(port)), Handler)
if pem:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*pem)
    server.socket = context.wrap_socket(server.socket, server_side=True)
print("listening", flush=True)
server.serve_forever()
