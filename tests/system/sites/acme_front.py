"""Relays requests to pebble, adds renewal information (RFC 9773), and injects responses.

Arguments: the port to listen on, and pebble's port. `front.json` maps a text to [status, fields, body]: a request gets
that response if its line in the output contains the text. The line has the method, the path and the JWS payload.
With the status 0, it gets no response.
"""

import base64
import json
import ssl
import sys
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PORT, PEBBLE_PORT = map(int, sys.argv[1:])
TRUST = ssl.create_default_context(cafile="pebble.pem")


class Front(BaseHTTPRequestHandler):
    def relay(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        payload = base64.urlsafe_b64decode(json.loads(body)["payload"] + "==").decode() if body else ""
        line = f"{self.command} {self.path} {payload}"
        rules = json.loads(Path("front.json").read_text())
        print(line, flush=True)
        for text, (status, fields, document) in rules.items():
            if text in line and not status:
                return self.rfile.read()
            if text in line:
                return self.respond(status, fields.items(), json.dumps(document).encode())

        pebble = HTTPSConnection("127.0.0.1", PEBBLE_PORT, context=TRUST)
        pebble.request(self.command, self.path, body, dict(self.headers))
        response = pebble.getresponse()
        content = response.read()
        pebble.close()
        added = {}
        if self.path == "/dir":
            added["renewalInfo"] = f"https://127.0.0.1:{PORT}/renewal-info"
        if '"replaces"' in payload:
            added["replaces"] = json.loads(payload)["replaces"]
        if added:
            content = json.dumps(json.loads(content) | added).encode()
        fields = [field for field in response.getheaders() if field[0] not in ("Content-Length", "Transfer-Encoding")]
        return self.respond(response.status, fields, content)

    def respond(self, status, fields, content):
        self.send_response_only(status)
        for name, value in [*fields, ("Content-Length", str(len(content)))]:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_HEAD = do_POST = relay


tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("pebble.pem", "pebble.key")
server = ThreadingHTTPServer(("127.0.0.1", PORT), Front)
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
