"""A fake Kubernetes API server which serves the files of the working directory.

It enforces role.json, and appends each request to `requests`. A watch sends the lines that are appended to `events`.
Objects of other namespaces than `shop` have the prefix `NAMESPACE/`, and the Role does not apply in `closed`.
The file `postponed`, with a path and a number of seconds, causes one response with 429.
A change of the file `epoch` ends all watches in order.
"""

import json
import ssl
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs

import kubelet


class Handler(BaseHTTPRequestHandler):
    def __getattr__(self, name):
        if name.startswith("do_"):
            return self.serve
        raise AttributeError(name)

    def serve(self):
        path, _, query = self.path.partition("?")
        prefix, _, path = path.partition("/namespaces/")
        namespace, _, path = path.partition("/")
        group = {"/api/v1": "", "/apis/apps/v1": "apps", "/apis/batch/v1": "batch", "/apis/discovery.k8s.io/v1": "discovery.k8s.io"}.get(prefix)
        resource, _, name = path.partition("/")
        if namespace != "shop":
            path = f"{namespace}/{path}"
        query = dict(pair.split("=") for pair in query.split("&") if pair)
        verb = self.command
        if verb == "GET":
            verb = "watch" if "watch" in query else "get" if name else "list"
        with open("requests", "a") as requests:
            print(verb, path, file=requests)
        if self.headers["Authorization"] != "Bearer " + Path("token").read_text().strip():
            return self.send_error(401)
        if prefix == "/version":
            self.send_response(204)
            return self.end_headers()
        postponed = Path("postponed").read_text().split() if Path("postponed").exists() else []
        if path in postponed:
            Path("postponed").unlink()
            self.send_response(429)
            self.send_header("Retry-After", postponed[1])
            self.send_header("Content-Length", 0)
            return self.end_headers()
        if namespace == "closed" or not any(
            group in rule["apiGroups"] and resource in rule["resources"] and verb in rule["verbs"]
            and name in rule.get("resourceNames", [name])
            for rule in json.loads(Path("role.json").read_text())["rules"]
        ):
            # The message of a refusal can quote an object.
            return self.send_error(403, explain="opensesame")
        pod, _, subresource = name.partition("/")
        if subresource == "ephemeralcontainers":
            return kubelet.patch(self, pod)
        if subresource == "exec":
            return kubelet.execute(self, pod, parse_qs(self.path.partition("?")[2]))
        if subresource == "portforward":
            return kubelet.echo(self)
        found = json.loads(Path("objects.json").read_text()).get(path)
        if found is None:
            return self.send_error(404)
        if resource == "pods":
            kubelet.add_containers(found, pod)
        self.send_response(200)
        if verb == "watch":
            return self.watch(int(query["resourceVersion"]))
        if verb == "list":
            found["metadata"] = {"resourceVersion": str(Path("events").stat().st_size)}
        if verb == "list" and "limit" in query:
            # A server may return fewer objects than the limit.
            start = int(query.get("continue", 0))
            if found["items"][start + 4:]:
                found["metadata"]["continue"] = str(start + 4)
            found["items"] = found["items"][start:start + 4]
        body = json.dumps(found).encode()
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def watch(self, offset):
        self.end_headers()
        with open("events", "rb") as events:
            events.seek(offset)
            epoch = Path("epoch").read_text()
            while Path("epoch").read_text() == epoch:
                # In pieces, as a large event arrives.
                self.wfile.write(events.read(50))
                time.sleep(0.02)


tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("server.crt", "server.key")
server = ThreadingHTTPServer(("127.0.0.1", 6443), Handler)
server.socket = tls.wrap_socket(server.socket, server_side=True)
print("listening", flush=True)
server.serve_forever()
