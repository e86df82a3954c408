#!/usr/bin/python3
"""An application on port 8001 with a login of its own, which returns with a POST (response_mode=form_post).

It names the provider by its address, because id.example.com would be the same site for cookies. It does not redeem the code.
"""

from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlencode

LOGIN = "https://203.0.113.30/auth?" + urlencode(
    {
        "client_id": "wiki",
        "redirect_uri": "https://wiki.example.com/login/callback",
        "response_type": "code",
        "response_mode": "form_post",
        "scope": "openid",
        # The provider requires PKCE.
        "code_challenge": "x" * 43,
        "code_challenge_method": "S256",
    }
)


class Application(BaseHTTPRequestHandler):
    def do_GET(self):
        if "callback=" in self.headers.get("Cookie", ""):
            self.respond(HTTPStatus.OK, {}, f"{self.headers['X-Forwarded-User']} has the cookie {self.headers['Cookie']}")
        else:
            self.respond(HTTPStatus.SEE_OTHER, {"Location": LOGIN})

    def do_POST(self):
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        if "code" not in form:
            self.respond(HTTPStatus.BAD_REQUEST, {}, "the form has no code")
            return
        seen = f"{self.headers['Sec-Fetch-Site']}/{self.headers.get('X-Forwarded-User', 'anonymous')}"
        self.respond(HTTPStatus.SEE_OTHER, {"Location": "/", "Set-Cookie": f"callback={seen}; Path=/; Secure; SameSite=Lax"})

    def respond(self, status, headers, text=""):
        self.send_response(status)
        for name, value in (headers | {"Content-Type": "text/plain"}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text.encode())


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", 8001), Application).serve_forever()
