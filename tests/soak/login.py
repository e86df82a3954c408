"""A person who logs in with single sign-on, with the provider and the browser of tests/sso."""

import base64
import hashlib
import os
from pathlib import Path

from fleet import PROXIES, run, spawn, until
from network import ADDRESSES

SSO = Path(__file__).parent.with_name("sso")
# The local port of the person's forward to db's echo service.
PORT = 7031
LIFETIME = 'sso.lifetime = "12h"'

SITE = '{ name = "*", path = "/.well-known/mesh", agent = "signer", target = "service:sso", open = true }'

GRANTS = """[[grant]]
who = ["ingress:*"]
may = ["dial"]
[[grant]]
who = ["group:ops"]
may = ["dial"]
agents = ["db"]
"""

SIGNER = f"""sso.issuer = "https://id.example.com"
sso.client_id = "mesh"
sso.ca = "../provider.pem"
sso.domain = "example.com"
sso.proxies = {[f"{ADDRESSES[proxy]}:7443" for proxy in PROXIES]}
sso.group = [{{ name = "ops", claims.groups = "platform-ops" }}]
{LIFETIME}
"""


def authority_digest():
    key = run("openssl", "x509", "-in", "certs/ca.pem", "-noout", "-pubkey")
    return hashlib.sha256(base64.b64decode("".join(key.splitlines()[1:-1]))).hexdigest()


def start_provider():
    Path("hosts").write_text(f"127.0.0.1 localhost\n{ADDRESSES['laptop']} id.example.com\n")
    run("mount", "--bind", "hosts", "/etc/hosts")
    key = ["-newkey", "rsa:2048", "-nodes", "-keyout", "provider.key"]
    extensions = ["-addext", "subjectAltName=DNS:id.example.com", "-addext", "basicConstraints=CA:false"]
    run("openssl", "req", "-x509", *key, *extensions, "-subj", "/CN=provider", "-out", "provider.pem")
    redirect = f"http://127.0.0.1:7446/mesh/{authority_digest()[:32]}"
    spawn("laptop", "provider", "nodejs", SSO / "provider.mjs", "provider.pem", "provider.key", redirect)
    until("the provider listens", lambda: run("ss", "--no-header", "--listening", "--tcp", "sport = 443"))


def set_up(fleet):
    """Adds single sign-on to a running fleet, logs in, and starts the person's forward."""
    fleet.add_site(SITE)
    for name in PROXIES:
        fleet.rewrite(name, "node.toml", "[[grant]]\n", f"{GRANTS}[[grant]]\n")
    config = Path("signer/node.toml")
    config.write_text(config.read_text() + SIGNER)
    fleet.switch("signer", fleet.binaries["signer"])
    fleet.until_connected()
    log_in(fleet, f"http://{ADDRESSES['p1']}", "--ca", f"sha256:{authority_digest()}")
    fleet.processes["person"] = spawn("laptop", "person", fleet.binaries["alice"], "forward", f"{PORT}:db/service:echo")


def log_in(fleet, *arguments):
    browser = {"BROWSER": str(SSO / "browser.py"), "PERSON": "bob", "HOME": os.getcwd()}
    run(fleet.binaries["alice"], "login", *arguments, env=os.environ | browser)
