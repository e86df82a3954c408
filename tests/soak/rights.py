"""Takes rights away, and gives them back."""

from contextlib import contextmanager
from functools import partial
from pathlib import Path
from time import monotonic

import source
import wiki
from configs import BOBS_GRANT, LEGACY_SERVICE, PROXIES, TOKEN
from network import ADDRESSES
from programs import run, until
from traffic import Client, pipe

REMOVED = "# removed\n"
# Each has a file of the source, its text with the right, and its text without it.
EDITS = [
    ("shared/grants.toml", BOBS_GRANT, REMOVED),
    ("shared/tokens", f"ci:{TOKEN}\n", REMOVED),
    ("shared/sites.toml", wiki.AUTH, "auth.sso = []"),
]
USER_RIGHTS = {user: f"the right of {user}" for user in ("bob", "carol", "dave")}
RIGHTS = {*USER_RIGHTS.values(), "the token", "the legacy service", wiki.RIGHT}


def clients(fleet):
    """A forward stays at one proxy, so these try the right of each user at each proxy."""
    for proxy in PROXIES:
        for user, right in USER_RIGHTS.items():
            options = ["--identity", f"{user}/{user}.join", "--proxy", ADDRESSES[proxy]]
            command = [fleet.binaries[user], "forward", *options, "--stdio", "db/service:echo"]
            yield Client(f"{user} at {proxy}", {proxy, "db", right}, partial(pipe, command, 1000), 4)


@contextmanager
def removed(soak):
    fleet = soak.fleet
    with soak.fault("rights are removed", *RIGHTS) as fault:
        remove(fleet)
        confirmed = monotonic()
        try:
            yield
            until_tried(soak)
        finally:
            fault.forbidden = confirmed, monotonic()
        give_back(fleet)


def remove(fleet):
    for file, granted, withdrawn in EDITS:
        source.change(fleet, file, granted, withdrawn)
    source.change(fleet, "denied", "", "user:dave\n")
    fleet.rewrite("db", "node.toml", LEGACY_SERVICE, REMOVED)
    run(fleet.binaries["alice"], "certs", "deny", "user:carol", "--identity", "alice/alice.join")


def until_tried(soak):
    """Waits until each removed right has been tried again, now that no other fault can cause the refusal."""
    since, affected = monotonic(), [client for client in soak.clients if client.needs & RIGHTS]
    until("all removed rights are tried", lambda: all(client.attempts[-1].began > since for client in affected))


def give_back(fleet):
    for file, granted, withdrawn in EDITS:
        source.change(fleet, file, withdrawn, granted)
    fleet.rewrite("db", "node.toml", REMOVED, LEGACY_SERVICE)
    source.change(fleet, "denied", Path(source.SOURCE, "denied").read_text(), "")
    # `mesh certs deny` has written to each list. A follower logs no reload while the source still has the entry.
    for name in *source.FOLLOWERS, "signer":
        fleet.rewrite(name, "denied", "user:carol", "")
    # A forward may end when its user is denied.
    for name in "carol", "dave":
        fleet.processes[name].kill()
        fleet.processes[name].wait()
        fleet.start_process(name)
