"""Certificates that are about to expire, and the lifetimes of their successors."""

import time
from pathlib import Path
from time import monotonic

from configs import AGENTS, PROXIES
from programs import run, until

# The remaining life of the certificates that the nodes must renew.
EXPIRY_S = 90
DAY_S = 24 * 3600
# Neither is a default, so only lifetimes.toml can cause them.
AGENT_DAYS = 400
PROXY_DAYS = 80


def set_lifetimes(fleet):
    run(fleet.binaries["signer"], "certs", "lifetimes", f"--agent-days={AGENT_DAYS}", f"--proxy-days={PROXY_DAYS}")


def renew_certificates(soak):
    with soak.fault("certificates renew"):
        expiry, files = monotonic() + EXPIRY_S, {}
        for name in *PROXIES, *AGENTS:
            soak.fleet.issue(name, days=1, age_s=DAY_S - EXPIRY_S)
            file = Path(name, f"{name}.join")
            files[file] = file.read_text()
        for file, issued in files.items():
            until(f"{file} is renewed", lambda file=file, issued=issued: file.read_text() != issued)
        time.sleep(max(0, expiry + 5 - monotonic()))
    check_lifetimes(soak.fleet)


def check_lifetimes(fleet):
    for name in *PROXIES, *AGENTS:
        expiry = fleet.metric(name, 'mesh_cert_expiry_timestamp_seconds{certificate="node"}')
        days, expected = round((expiry - time.time()) / DAY_S), AGENT_DAYS if name in AGENTS else PROXY_DAYS
        if days != expected:
            raise RuntimeError(f"{name} has a certificate for {days} days instead of {expected}")
