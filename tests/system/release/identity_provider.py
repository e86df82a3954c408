"""An OpenID Connect provider that logs in alice without a question. Each of its refresh tokens is valid once."""

import base64
import json
import secrets
import subprocess
import sys
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, urlencode, urlsplit

host, port = sys.argv[1].split(":")
issuer = f"http://{host}:{port}"
grants = set()


def openssl(*args, text=None):
    return subprocess.run(["openssl", *args], input=text, capture_output=True, check=True).stdout


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def new_grant():
    grant = secrets.token_hex(8)
    grants.add(grant)
    return grant


def tokens():
    claims = {"iss": issuer, "aud": "wiki", "sub": "alice", "email": "alice@example.com", "exp": int(time.time()) + 600}
    claims["groups"] = ["platform-ops"]
    signed = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
    signature = encode(openssl("sha256", "-sign", "provider.key", text=signed.encode()))
    return {"access_token": "unused", "expires_in": 600, "refresh_token": new_grant(), "id_token": f"{signed}.{signature}"}


class Provider(BaseHTTPRequestHandler):
    def do_GET(self):
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        if url.path == "/authorize":
            answer = urlencode({"code": new_grant(), "state": query["state"]})
            self.reply(302, {}, location=f"{query['redirect_uri']}?{answer}")
        elif url.path == "/keys":
            modulus = openssl("rsa", "-in", "provider.key", "-noout", "-modulus").decode().split("=")[1]
            self.reply(200, {"keys": [{"kty": "RSA", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}]})
        else:
            paths = {"authorization_endpoint": "/authorize", "token_endpoint": "/token", "jwks_uri": "/keys", "issuer": ""}
            self.reply(200, {name: issuer + path for name, path in paths.items()})

    def do_POST(self):
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        grant = form.get("refresh_token") or form["code"]
        if grant in grants:
            grants.remove(grant)
            self.log_message("granted %s", form["grant_type"])
            self.reply(200, tokens())
        else:
            self.log_message("invalid_grant")
            self.reply(400, {"error": "invalid_grant"})

    def reply(self, status, document, location=None):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        if location:
            self.send_header("Location", location)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())


openssl("genrsa", "-out", "provider.key", "2048")
HTTPServer((host, int(port)), Provider).serve_forever()
