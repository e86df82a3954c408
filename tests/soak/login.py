"""A person who logs in with single sign-on, with the provider and the browser of tests/sso."""

import base64
import hashlib
import os
import time
from pathlib import Path
from time import monotonic

from configs import LOGIN_LIFETIME, PERSON
from network import ADDRESSES
from programs import run, spawn, until

SSO = Path(__file__).parent.with_name("sso")
# Where the visitors of sites log in.
LOGIN_URL = "https://login.test"
# The life of the logins that end during the run, and the time for which the person then has none.
LOGIN_S = 40
LOGGED_OUT_S = 15


def authority_digest():
    key = run("openssl", "x509", "-in", "certs/ca.pem", "-noout", "-pubkey")
    return hashlib.sha256(base64.b64decode("".join(key.splitlines()[1:-1]))).hexdigest()


def start_provider():
    redirect = f"http://127.0.0.1:7446/mesh/{authority_digest()[:32]}"
    provider = ["nodejs", SSO / "provider.mjs", "web.pem", "web.key", redirect]
    spawn("laptop", "provider", "env", f"LOGIN_URL={LOGIN_URL}", *provider)
    until("the provider listens", lambda: run("ss", "--no-header", "--listening", "--tcp", "sport = 443"))


def start_person(fleet):
    log_in(fleet, f"http://{ADDRESSES['p1']}", "--ca", f"sha256:{authority_digest()}")
    fleet.start_process(PERSON)


def log_in(fleet, *arguments):
    browser = {"BROWSER": str(SSO / "browser.py"), "PERSON": "bob", "HOME": os.getcwd()}
    run(fleet.binaries[PERSON], "login", *arguments, env=os.environ | browser)


def expire(soak):
    """The second login replaces the first in time, which no client may notice. Then it expires itself."""
    short = f'sso.lifetime = "{LOGIN_S}s"'
    soak.fleet.rewrite("signer", "node.toml", LOGIN_LIFETIME, short)
    log_in(soak.fleet)
    time.sleep(LOGIN_S / 2)
    # Certificates count whole seconds.
    earliest = monotonic() + LOGIN_S - 1
    log_in(soak.fleet)
    latest = monotonic() + LOGIN_S + 1
    soak.fleet.rewrite("signer", "node.toml", short, LOGIN_LIFETIME)
    time.sleep(max(0, earliest - monotonic()))
    with soak.fault("a login expires", "the login") as fault:
        time.sleep(max(0, latest + LOGGED_OUT_S - monotonic()))
        fault.forbidden = latest, monotonic()
        log_in(soak.fleet)
