"""An admission webhook on this host, which the API server must be able to reach."""

import base64
import contextlib
import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from installation import address, operator
from programs import WORK


def encoded(text):
    return base64.b64encode(text.encode()).decode()


@contextlib.contextmanager
def webhook(app, resource, operation, answer):
    """Lets `answer()` decide about the pods with the label `app`."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            review["response"] = {"uid": review.pop("request")["uid"], "allowed": True, **answer()}
            self.send_response_only(200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(review).encode())

    host = operator.json(f"ip -json route get {address()}")[0]["prefsrc"]
    operator.run(f"""
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout hook.key -out hook.pem \
            -subj /CN=hook -addext subjectAltName=IP:{host}
    """)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(WORK / "hook.pem", WORK / "hook.key")
    with ThreadingHTTPServer((host, 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        hook = {
            "name": "policy.example.com",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "timeoutSeconds": 30,
            "clientConfig": {
                "url": f"https://{host}:{server.server_port}/",
                "caBundle": encoded((WORK / "hook.pem").read_text()),
            },
            "objectSelector": {"matchLabels": {"app": app}},
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": [resource], "operations": [operation]}],
        }
        kind = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration"}
        manifest = json.dumps({**kind, "metadata": {"name": f"mesh-test-{app}"}, "webhooks": [hook]})
        operator.run("kubectl create -f -", manifest)
        try:
            yield
        finally:
            operator.run("kubectl delete -f -", manifest)
            server.shutdown()
