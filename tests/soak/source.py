"""The proxy whose config the others follow, as in docs/reference/follow.md."""

import json
import shutil
import time

import network
from configs import PROXIES
from outages import OUTAGE_S
from programs import run, until

SOURCE, *FOLLOWERS = PROXIES
INCLUDE = 'include = "shared"'
DIRECTORIES = "shared", "disk/state"
# Longer than proxy.join_deadline, which must not open a source that is behind.
BEHIND_S = 20


def start_following(soak):
    with soak.fault(f"{SOURCE} becomes the source"):
        soak.fleet.rewrite(SOURCE, "node.toml", INCLUDE, f'{INCLUDE}\nproxy.serve_config = "shared"')
    for name in FOLLOWERS:
        # A follower admits no one until it has its first snapshot.
        with soak.fault(f"{name} begins to follow", name):
            soak.fleet.rewrite(name, "node.toml", INCLUDE, f'proxy.follow = "{SOURCE}"')
            shutil.rmtree(f"{name}/shared")
    until_followers(soak.fleet, "applied")


def change(fleet, file, old, new):
    """Changes a shared file at the source alone, and waits until all proxies have applied it."""
    number = state(fleet)["number"]
    fleet.rewrite(SOURCE, file, old, new)
    until(f"{SOURCE} publishes {file}", lambda: state(fleet)["number"] > number)
    until_followers(fleet, "applied")


def back_up():
    copy_files(SOURCE, "backup")


def lose_and_restore(soak):
    """The followers must have changes that the backup lacks."""
    fleet = soak.fleet
    with soak.fault("the source is lost and restored", SOURCE, cuts={SOURCE}) as fault:
        fleet.power_off(SOURCE)
        lost = time.monotonic()
        for directory in DIRECTORIES:
            shutil.rmtree(f"{SOURCE}/{directory}")
        time.sleep(OUTAGE_S)
        copy_files("backup", SOURCE)
        fleet.power_on(SOURCE)
        until(f"{SOURCE} starts", lambda: fleet.admin(SOURCE, "/metrics"))
        until_followers(fleet, "ahead")
        time.sleep(BEHIND_S)
        fault.forbidden = lost, time.monotonic()
        recover = ["config", "recover", "--from", FOLLOWERS[0], *fleet.config_options(SOURCE)]
        run(*network.on(SOURCE), fleet.binaries[SOURCE], *recover)
        until_followers(fleet, "applied")


def copy_files(origin, destination):
    for directory in DIRECTORIES:
        shutil.copytree(f"{origin}/{directory}", f"{destination}/{directory}")
    shutil.copy(f"{origin}/denied", destination)


def state(fleet):
    body = fleet.admin(SOURCE, "/api/v1/shared-config")
    if not body:
        raise RuntimeError(f"{SOURCE} does not report its shared config")
    return json.loads(body)


def until_followers(fleet, wanted):
    until(
        lambda: f"all followers are in the state {wanted}: {state(fleet)}",
        lambda: [it["name"] for it in state(fleet)["followers"] if it["state"] == wanted] == FOLLOWERS,
    )
