"""Upgrades a fleet under load, and then damages it in rounds until the time is up. tests/soak/run starts this."""

import argparse
import itertools
import os
import shutil
import sys
import time
import traceback

import generations
import login
import network
import outages
import renewal
import rights
import source
import traffic
import wiki
from configs import AGENTS, PERSON, PROXIES, USERS
from fleet import Fleet
from soak import Soak
from verdict import growth

# A proxy's memory rises during its first three or four peaks of requests, and no further during the next eight.
WARM_UP_PEAKS = 4
PEAK_S = 6
REPLACEMENT_S = 14
# The time without traffic in which the nodes close idle connections and UDP flows.
QUIET_S = 80
COMPLAINTS_MAX = 50


def run(soak, current, seconds):
    """Returns complaints about the use of memory and descriptors."""
    start(soak)
    roll_out(soak, "upgraded", current)
    roll_out(soak, "rolled back", soak.fleet.released)
    roll_out(soak, "upgraded again", current)
    generations.roll_out(soak, current)
    use_new_features(soak)
    source.back_up()
    with rights.removed(soak):
        source.lose_and_restore(soak)
    warm_up(soak)
    before = idle_usage(soak)
    soak.has_traffic.set()
    # One proxy and web-2 never die, so that a slow leak has the whole run to show.
    survivor = max(set(source.FOLLOWERS) - soak.fleet.proxies_of("db"))
    for agent in itertools.cycle(["web-1", "db"]):
        run_round(soak, survivor, agent)
        if time.monotonic() - soak.began > seconds:
            break
    after = idle_usage(soak)
    for name, (memory_kib, descriptors) in after.items():
        print(f"{name}: {before[name][0]} to {memory_kib} KiB, {before[name][1]} to {descriptors} descriptors")
    return growth(before, after)


def start(soak):
    login.start_provider()
    soak.fleet.start()
    soak.fleet.until_connected()
    login.start_person(soak.fleet)
    with soak.fault("the fleet starts", *PROXIES, *USERS, PERSON):
        soak.has_traffic.set()
        soak.add_clients(traffic.clients())


def roll_out(soak, verb, binary):
    for name in *PROXIES, *AGENTS, *USERS, PERSON:
        # An agent stays reachable, and loses only its open streams.
        victim = f"the process of {name}" if name in AGENTS else name
        with soak.fault(f"{name} is {verb}", victim, is_graceful=name in PROXIES):
            soak.fleet.switch(name, binary)


def use_new_features(soak):
    """Turns on following, long lifetimes and a site with a login."""
    source.start_following(soak)
    with soak.fault("long lifetimes and a site with a login are added"):
        renewal.set_lifetimes(soak.fleet)
        wiki.publish(soak.fleet)
        soak.add_clients([*wiki.clients(), *rights.clients(soak.fleet)])


def run_round(soak, survivor, agent):
    with soak.fleet.hung_disk(survivor), rights.removed(soak):
        outages.kill_proxy(soak, survivor)
        outages.kill_host(soak, agent)
    outages.hang_application(soak)
    login.expire(soak)
    renewal.renew_certificates(soak)
    wiki.log_in()
    outages.fail_one_direction(soak, "web-1", is_towards_agent=agent == "web-1")
    outages.fail_one_direction(soak, "db", is_towards_agent=agent == "db")
    outages.check_zones(soak)


def warm_up(soak):
    """Brings the memory to its level: the allocator of each thread keeps a part of the peaks that it has seen."""
    for _ in range(WARM_UP_PEAKS):
        outages.hang_application(soak, PEAK_S)
        # New certificates replace the connections, which then belong to other threads.
        for name in *PROXIES, *AGENTS:
            soak.fleet.issue(name, days=30)
        time.sleep(REPLACEMENT_S)


def idle_usage(soak):
    soak.has_traffic.clear()
    time.sleep(QUIET_S)
    return soak.fleet.usage()


def main():
    parser = argparse.ArgumentParser(prog="tests/soak/run", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="no round begins later, except the first")
    parser.add_argument("--seed", type=int, default=1, help="of the links' jitter and loss")
    for option in "--current", "--released", "--directory":
        parser.add_argument(option, required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()
    shutil.rmtree(options.directory, ignore_errors=True)
    os.makedirs(options.directory)
    os.chdir(options.directory)
    for name in [name for name in os.environ if name.startswith("MESH_") or name.lower().endswith("_proxy")]:
        del os.environ[name]
    # Hides the account's logins.
    os.environ["XDG_CONFIG_HOME"] = f"{options.directory}/config"
    # The nodes keep their default state directories there, and not in the account's home.
    os.environ["XDG_STATE_HOME"] = f"{options.directory}/state-home"
    os.environ.pop("STATE_DIRECTORY", None)
    # A build beside the run must not change its binary.
    current = shutil.copy(options.current, f"{options.directory}/mesh")

    network.start(options.seed)
    soak = Soak(Fleet(options.released))
    try:
        complaints = run(soak, current, options.minutes * 60)
    except Exception:  # noqa: BLE001 - the attempts so far are judged after any failure
        complaints = [traceback.format_exc()]
    complaints += soak.judge_attempts()
    for complaint in complaints[:COMPLAINTS_MAX]:
        print(complaint)
    print(f"{len(complaints)} complaints; the logs are in {options.directory}")
    sys.exit(1 if complaints else 0)


if __name__ == "__main__":
    main()
