"""Takes rights away, and gives them back."""

import json
import re
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from time import gmtime, monotonic, strftime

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
CAROLS_ENTRY = "user:carol"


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
        # A line that was lifted once does not spread again, so each round has its own.
        daves_entry = strftime("user:dave issued-before %Y-%m-%dT%H:%M:%SZ", gmtime())
        remove(fleet, daves_entry)
        confirmed = monotonic()
        try:
            yield
            until_tried(soak)
        finally:
            fault.forbidden = confirmed, monotonic()
        give_back(fleet, daves_entry)


def remove(fleet, daves_entry):
    for file, granted, withdrawn in EDITS:
        source.change(fleet, file, granted, withdrawn)
    fleet.rewrite(source.SOURCE, "denied", "", daves_entry)
    fleet.rewrite("db", "node.toml", LEGACY_SERVICE, REMOVED)
    certs_deny(fleet, CAROLS_ENTRY)
    until_denied(fleet, 2)


def until_tried(soak):
    """Waits until each removed right has been tried again, now that no other fault can cause the refusal."""
    since, affected = monotonic(), [client for client in soak.clients if client.needs & RIGHTS]
    until("all removed rights are tried", lambda: all(client.attempts[-1].began > since for client in affected))


def give_back(fleet, daves_entry):
    for file, granted, withdrawn in EDITS:
        source.change(fleet, file, withdrawn, granted)
    fleet.rewrite("db", "node.toml", REMOVED, LEGACY_SERVICE)
    # The backup of the source lacks the line. Neither its loss nor its deletion lifts the denial.
    if Path(source.SOURCE, "denied").read_text():
        fleet.rewrite(source.SOURCE, "denied", daves_entry, "")
    until_denied(fleet, 2)
    certs_deny(fleet, "--remove", "-", "--dir", "certs", input=f"{CAROLS_ENTRY}\n{daves_entry}\n")
    until_denied(fleet, 0)
    # A forward may end when its user is denied.
    for name in "carol", "dave":
        fleet.processes[name].kill()
        fleet.processes[name].wait()
        fleet.start_process(name)


def certs_deny(fleet, *arguments, **options):
    """Runs `mesh certs deny`, which may fail only because a proxy with a hung disk cannot save the change."""
    try:
        run(fleet.binaries["alice"], "certs", "deny", *arguments, "--identity", "alice/alice.join", **options)
    except RuntimeError as error:
        if set(re.findall(r"not (?:saved|confirmed) at (\w+):", str(error))) != {fleet.hung}:
            raise


def until_denied(fleet, count):
    """Waits until the deny list of each proxy has `count` entries."""

    def has_count(proxy):
        body = fleet.admin(proxy, "/api/v1/deny/list")
        return body and len(json.loads(body)["denials"]) == count

    until(f"each proxy denies {count} users", lambda: all(map(has_count, PROXIES)))
