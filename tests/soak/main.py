"""Upgrades a fleet under load, and then damages it in rounds until the time is up. tests/soak/run starts this."""

import argparse
import itertools
import os
import shutil
import signal
import sys
import threading
import time
import traceback
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from time import monotonic

import login
import network
import traffic
from fleet import (
    AGENTS,
    BOBS_GRANT,
    LEGACY_SERVICE,
    PROXIES,
    TOKEN,
    USERS,
    Fleet,
    run,
    until,
)
from verdict import Fault, growth, judge_attempt

# Longer than quic.idle_timeout, and than a stream waits for a new path.
OUTAGE_S = 30
HUNG_REQUESTS = 300
NEAR_REQUESTS = 10
# A proxy's memory rises during its first three or four peaks of requests, and no further during the next eight.
WARM_UP_PEAKS = 4
PEAK_S = 6
REPLACEMENT_S = 14
# The remaining life of the certificates that the nodes must renew.
EXPIRY_S = 90
# The life of the logins that end during the run, and the time for which the person then has none.
LOGIN_S = 40
LOGGED_OUT_S = 15
# The time without traffic in which the nodes close idle connections and UDP flows.
QUIET_S = 80
COMPLAINTS_MAX = 50

NEAR_SITE = '{ name = "near.test", agent = "web-*", target = "service:web", prefer = "near" }'


class Soak:
    def __init__(self, released):
        self.began, self.began_utc = monotonic(), time.time()
        self.fleet = Fleet(released)
        self.clients = []
        self.faults = []
        self.has_traffic = threading.Event()

    def clock(self, moment):
        """Returns a time as the logs of the nodes show it."""
        return time.strftime("%T", time.gmtime(self.began_utc + moment - self.began))

    def start(self):
        login.start_provider()
        self.fleet.start()
        self.fleet.until_connected()
        with self.fault("the fleet starts", *PROXIES, *USERS):
            self.has_traffic.set()
            self.add_clients(traffic.clients())

    def add_clients(self, clients):
        for client in clients:
            self.clients.append(client)
            threading.Thread(target=client.run, args=(self.has_traffic,), daemon=True).start()

    def use_new_keys(self):
        """Adds what the released version rejects."""
        with self.fault("single sign-on and a near site are added", "the login"):
            self.fleet.add_site(NEAR_SITE)
            login.set_up(self.fleet)
            self.add_clients(traffic.login_clients())

    @contextmanager
    def fault(self, name, *victims, **kind):
        """Records a fault, which lasts until the block has ended and all clients work again."""
        fault = Fault(name, set(victims), monotonic(), **kind)
        print(self.clock(fault.began), name)
        self.faults.append(fault)
        yield fault
        self.fleet.until_connected()
        missing = {victim for it in self.faults if it is not fault and it.ended > monotonic() for victim in it.victims}
        since, waiting = monotonic(), [client for client in self.clients if not client.needs & missing]

        def all_work():
            waiting[:] = [client for client in waiting if not client.has_succeeded_since(since)]
            return not waiting

        until(lambda: f"these work: {[(client.name, client.attempts[-1:]) for client in waiting]}", all_work)
        fault.ended = monotonic()

    def roll_out(self, verb, binary):
        for name in *PROXIES, *AGENTS, *USERS:
            # An agent stays reachable, and loses only its open streams.
            victim = f"the process of {name}" if name in AGENTS else name
            with self.fault(f"{name} is {verb}", victim, is_graceful=name in PROXIES):
                self.fleet.switch(name, binary)

    def kill_host(self, host):
        with self.fault(f"{host} dies", host, cuts={host}):
            self.fleet.power_off(host)
            time.sleep(OUTAGE_S)
            self.fleet.power_on(host)

    def kill_proxy(self, survivor):
        """Kills the proxy that carries the resumable streams, unless that is `survivor`."""
        proxy = min(self.fleet.proxies_of("db"))
        if proxy == survivor:
            self.kill_host(min(set(PROXIES) - {survivor}))
            return
        resumptions = partial(self.fleet.metric, "db", 'mesh_agent_resumptions_total{result="ok"}')
        before = resumptions()
        self.kill_host(proxy)
        if resumptions() == before:
            raise RuntimeError(f"no stream resumed when {proxy} died")

    def fail_one_direction(self, agent, is_towards_agent):
        """The agent has another proxy, or can connect to one, so nothing is missing."""
        proxy = min(self.fleet.proxies_of(agent))
        path = (proxy, agent) if is_towards_agent else (agent, proxy)
        with self.fault("{} cannot send to {}".format(*path), cuts={agent}), network.dropping(*path):
            time.sleep(OUTAGE_S)

    def check_zones(self):
        """Waits until the agents have returned to their zones, and each proxy prefers the agent of its own."""
        for agent, count in AGENTS.items():
            zones = [True, False][:count]
            until(
                lambda agent=agent: f"{agent} leaves {self.fleet.proxies_of(agent)}",
                lambda agent=agent, zones=zones: (
                    {network.share_zone(agent, proxy) for proxy in self.fleet.proxies_of(agent)} == set(zones)
                ),
            )
        for proxy in PROXIES:
            hosts = {traffic.request(proxy, "near.test", "GET", "/host").decode() for _ in range(NEAR_REQUESTS)}
            if not all(network.share_zone(proxy, host) for host in hosts):
                raise RuntimeError(f"{proxy} sends requests for a near site to {hosts}")

    def expire_login(self):
        """The second login replaces the first in time, which no client may notice. Then it expires itself."""
        short = f'sso.lifetime = "{LOGIN_S}s"'
        self.fleet.rewrite("signer", "node.toml", login.LIFETIME, short)
        login.log_in(self.fleet)
        time.sleep(LOGIN_S / 2)
        # Certificates count whole seconds.
        earliest = monotonic() + LOGIN_S - 1
        login.log_in(self.fleet)
        latest = monotonic() + LOGIN_S + 1
        self.fleet.rewrite("signer", "node.toml", short, login.LIFETIME)
        time.sleep(max(0, earliest - monotonic()))
        with self.fault("a login expires", "the login") as fault:
            time.sleep(max(0, latest + LOGGED_OUT_S - monotonic()))
            fault.forbidden = latest, monotonic()
            login.log_in(self.fleet)

    def hang_application(self, seconds=OUTAGE_S):
        application = self.fleet.applications["web-1", "fragile"]
        with self.fault("an application hangs", "the fragile site"), ExitStack() as connections:
            application.send_signal(signal.SIGSTOP)
            for _, proxy in zip(range(HUNG_REQUESTS), itertools.cycle(PROXIES)):
                connection = connections.enter_context(traffic.connect(proxy, 80))
                connection.sendall(b"GET /small HTTP/1.1\r\nHost: fragile.test\r\n\r\n")
            time.sleep(seconds)
            application.send_signal(signal.SIGCONT)

    @contextmanager
    def without_rights(self):
        """Removes a grant, a token and a service, and denies a user."""
        fleet, removed = self.fleet, "# removed\n"
        edits = [(name, "node.toml", BOBS_GRANT) for name in PROXIES]
        edits += [(name, "tokens", f"ci:{TOKEN}\n") for name in PROXIES]
        edits += [("db", "node.toml", LEGACY_SERVICE)]
        rights = "the right of bob", "the right of carol", "the token", "the legacy service"
        with self.fault("rights are removed", *rights) as fault:
            for name, file, text in edits:
                fleet.rewrite(name, file, text, removed)
            run(fleet.binaries["alice"], "certs", "deny", "user:carol", "--identity", "alice/alice.join")
            confirmed = monotonic()
            try:
                yield
            finally:
                fault.forbidden = confirmed, monotonic()
            for name, file, text in edits:
                fleet.rewrite(name, file, removed, text)
            for name in *PROXIES, "signer":
                fleet.rewrite(name, "denied", "user:carol", "")
            # A forward may end when its user is denied.
            fleet.processes["carol"].kill()
            fleet.processes["carol"].wait()
            fleet.start_process("carol")

    def renew_certificates(self):
        with self.fault("certificates renew"):
            expiry, files = monotonic() + EXPIRY_S, {}
            for name in *PROXIES, *AGENTS:
                self.fleet.issue(name, days=1, age_s=24 * 3600 - EXPIRY_S)
                file = Path(name, f"{name}.join")
                files[file] = file.read_text()
            for file, issued in files.items():
                until(f"{file} is renewed", lambda file=file, issued=issued: file.read_text() != issued)
            time.sleep(max(0, expiry + 5 - monotonic()))

    def warm_up(self):
        """Brings the memory to its level: the allocator of each thread keeps a part of the peaks that it has seen."""
        for _ in range(WARM_UP_PEAKS):
            self.hang_application(PEAK_S)
            # New certificates replace the connections, which then belong to other threads.
            for name in *PROXIES, *AGENTS:
                self.fleet.issue(name, days=30)
            time.sleep(REPLACEMENT_S)

    def idle_usage(self):
        self.has_traffic.clear()
        time.sleep(QUIET_S)
        return self.fleet.usage()

    def run(self, current, seconds):
        """Returns complaints about the use of memory and descriptors."""
        self.start()
        self.roll_out("upgraded", current)
        self.roll_out("rolled back", self.fleet.released)
        self.roll_out("upgraded again", current)
        self.use_new_keys()
        self.warm_up()
        before = self.idle_usage()
        self.has_traffic.set()
        # One proxy and web-2 never die, so that a slow leak has the whole run to show.
        survivor = max(set(PROXIES) - self.fleet.proxies_of("db"))
        for agent in itertools.cycle(["web-1", "db"]):
            with self.fleet.hung_disk(survivor), self.without_rights():
                self.kill_proxy(survivor)
                self.kill_host(agent)
            self.hang_application()
            self.expire_login()
            self.renew_certificates()
            self.fail_one_direction("web-1", is_towards_agent=agent == "web-1")
            self.fail_one_direction("db", is_towards_agent=agent == "db")
            self.check_zones()
            if monotonic() - self.began > seconds:
                break
        after = self.idle_usage()
        for name, (memory_kib, descriptors) in after.items():
            print(f"{name}: {before[name][0]} to {memory_kib} KiB, {before[name][1]} to {descriptors} descriptors")
        return growth(before, after)

    def judge_attempts(self):
        """Prints the failures by their cause, and returns complaints."""
        complaints, causes = [], Counter()
        for client in self.clients:
            for attempt in client.attempts:
                cause, complaint = judge_attempt(client, attempt, self.faults)
                if cause:
                    kind = "needed what was missing" if cause.victims & client.needs else "were under way"
                    causes[cause.name, kind] += 1
                if complaint:
                    complaints.append(f"{self.clock(attempt.began)} to {self.clock(attempt.ended)}: {client.name} {complaint}")
        for (name, kind), count in causes.items():
            print(f"{name}: {count} failed attempts {kind}")
        print(f"{sum(len(client.attempts) for client in self.clients)} attempts in {monotonic() - self.began:.0f} s")
        return sorted(complaints)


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
    # A build beside the run must not change its binary.
    current = shutil.copy(options.current, f"{options.directory}/mesh")

    network.start(options.seed)
    soak = Soak(options.released)
    try:
        complaints = soak.run(current, options.minutes * 60)
    except (OSError, RuntimeError):
        complaints = [traceback.format_exc()]
    complaints += soak.judge_attempts()
    for complaint in complaints[:COMPLAINTS_MAX]:
        print(complaint)
    print(f"{len(complaints)} complaints; the logs are in {options.directory}")
    sys.exit(1 if complaints else 0)


if __name__ == "__main__":
    main()
