"""The members of the fleet, and the files with which they start. Version 0.6.0 accepts all of them."""

import os
from pathlib import Path

from network import ADDRESSES
from programs import replace, run

PROXIES = ["p1", "p2", "p3"]
# These run only during the rollout by generation. No node or user is configured with their addresses.
EXTRA_PROXIES = ["p4", "p5", "p6"]
ALL_PROXIES = [*PROXIES, *EXTRA_PROXIES]
# Each with the number of its connections. Requests for db pass between proxies. web-2 uses WebSocket, so it connects to
# all proxies: otherwise a descriptor would move from one to another.
AGENTS = {"web-1": 2, "web-2": 3, "db": 1, "signer": 3}
# Each with the local port of a `mesh forward` to db's echo service. alice also reaches ssh, at the next port.
USERS = {"alice": 7001, "bob": 7011, "carol": 7021, "dave": 7031}
# Has such a forward too, but logs in with single sign-on.
PERSON, PERSON_PORT = "person", 7041
# The names in web.pem, each with the host that it resolves to. A login at the wiki therefore passes two proxies.
HTTPS_HOSTS = {"id.example.com": "laptop", "login.test": "p2", "wiki.test": "p3"}
TOKEN = "0f1e2d3c4b5a69788796a5b4"

PROXY = """
join = "{name}.join"
include = "shared"
tls.deny = "denied"
quic.listen = "{address}:7443"
proxy.state_dir = "disk/state"
ingress = [
  {{ kind = "sites", listen = "{address}:80", open = true }},
  {{ kind = "udp", listen = "{address}:7", open = true, agent = "db", target = "udp:service:datagrams" }},
  {{ kind = "tcp", listen = "{address}:7", open = true, agent = "db", target = "service:legacy" }},
  {{ kind = "sites", listen = "{address}:443", open = true, tls.cert = "../web.pem", tls.key = "../web.key" }},
]
"""

SITES = """
site = [
  { name = "any.test", agent = "web-*", target = "service:web" },
  { name = "*.one.test", agent = "{}", target = "service:web" },
  { name = "fragile.test", agent = "web-1", target = "service:fragile" },
  { name = "private.test", agent = "web-*", target = "service:web", auth.tokens_file = "tokens" },
  { name = "near.test", agent = "web-*", target = "service:web", prefer = "near" },
  { name = "*", path = "/.well-known/mesh", agent = "signer", target = "service:sso", open = true },
]
"""

BOBS_GRANT = """  { who = ["user:bob"], may = ["dial"], agents = ["db"] },\n"""

GRANTS = f"""
grant = [
  {{ who = ["user:alice"], may = ["read", "dial", "admin"] }},
  {{ who = ["user:carol", "user:dave", "group:ops"], may = ["dial"], agents = ["db"] }},
  {{ who = ["ingress:*", "token:ci"], may = ["dial"] }},
{BOBS_GRANT}]
"""

LOGIN_LIFETIME = 'sso.lifetime = "12h"'

SIGNER = f"""
tls.deny = "denied"
sso.issuer = "https://id.example.com"
sso.client_id = "mesh"
sso.ca = "../web.pem"
sso.domain = "example.com"
sso.proxies = {[f"{ADDRESSES[proxy]}:7443" for proxy in PROXIES]}
sso.group = [{{ name = "ops", claims.groups = "platform-ops" }}, {{ name = "finance", claims.groups = "finance" }}]
{LOGIN_LIFETIME}
"""

WEB = """
service = [
  { name = "web", address = "127.0.0.1:8000", protocol = "http", check = "/small" },
  { name = "fragile", address = "127.0.0.1:8001", protocol = "http" },
]
"""

LEGACY_SERVICE = """  { name = "legacy", address = "127.0.0.1:7" },\n"""

DB = f"""
service = [
  {{ name = "ssh", address = "127.0.0.1:22" }},
  {{ name = "echo", address = "127.0.0.1:7" }},
  {{ name = "datagrams", address = "127.0.0.1:7", protocol = "udp" }},
{LEGACY_SERVICE}]
"""

NGINX = """
daemon off; master_process off; user root; pid {name}.pid; events {{ worker_connections 2048; }}
http {{
  access_log off; client_body_temp_path {root}/../bodies;
  server {{
    listen 127.0.0.1:{port}; root {root}; dav_methods PUT;
    location = /host {{ return 200 {host}; }}
    # This filter removes Content-Length, so a client notices a cut only if the proxy passes it on.
    location = /large {{ sub_filter "text that is not there" ""; sub_filter_types *; }}
  }}
}}
"""


def write_nodes():
    for name in ALL_PROXIES:
        replace(f"{name}/node.toml", PROXY.format(name=name, address=ADDRESSES[name]))
        os.mkdir(f"{name}/shared")
        for file, text in ("sites.toml", SITES), ("grants.toml", GRANTS), ("tokens", f"ci:{TOKEN}\n"):
            replace(f"{name}/shared/{file}", text)
    for name, count in AGENTS.items():
        transport = "websocket" if name == "web-2" else "auto"
        services = {"db": DB, "signer": SIGNER}.get(name, WEB)
        common = f'join = "{name}.join"\nquic.transport = "{transport}"\nagent.connection_count = {count}\n'
        replace(f"{name}/node.toml", f'{common}agent.drain_deadline = "15s"\n{services}')
    for name in *ALL_PROXIES, "signer":
        replace(f"{name}/denied", "")


def write_applications():
    os.mkdir("www")
    for name, size in ("small", 1_000), ("large", 200_000):
        Path("www", name).write_bytes(os.urandom(size))
    for host in "web-1", "web-2":
        for name, port in ("web", 8000), ("fragile", 8001):
            replace(f"{host}/{name}.conf", NGINX.format(name=name, host=host, port=port, root=Path("www").resolve()))
    os.mkdir("/run/sshd")
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "ssh-key")


def write_https():
    """The identity provider and the proxies share one certificate."""
    hosts = "".join(f"{ADDRESSES[host]} {name}\n" for name, host in HTTPS_HOSTS.items())
    Path("hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
    run("mount", "--bind", "hosts", "/etc/hosts")
    key = ["-newkey", "rsa:2048", "-nodes", "-keyout", "web.key"]
    names = ",".join(f"DNS:{name}" for name in HTTPS_HOSTS)
    extensions = ["-addext", f"subjectAltName={names}", "-addext", "basicConstraints=CA:false"]
    run("openssl", "req", "-x509", *key, *extensions, "-days", "90", "-subj", "/CN=web", "-out", "web.pem")
