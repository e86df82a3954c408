"""The Linux nodes that all tests share, and the base class of the tests."""

import functools
import itertools
import json
import re
import shutil
import unittest

import programs
import targets
from programs import DRIVE_C, LINUX, PUBLIC, WINDOWS, WORK, Process, eventually, run

PROXY_HOST = "203.0.113.10"
PROXY = "proxy.example.com:7443"
CA = WORK / "certs"
LOGINS = DRIVE_C / "users/root/AppData/Local/mesh"
ALLOW = ["127.0.0.1:*", "[::1]:*", "localhost:*", "udp:127.0.0.1:*", "udp:localhost:*"]
GRANTS = """
[[grant]]
who = ["user:*", "ingress:*"]
may = ["dial"]

[[grant]]
who = ["user:alice"]
may = ["admin"]
"""
PROXY_CONFIG = """
include = "proxy.d"

[[ingress]]
kind = "http"
listen = "0.0.0.0:8443"
auth = { users = true }

[[ingress]]
kind = "sites"
listen = "0.0.0.0:80"
open = true

[[site]]
name = "*.share.example.com"
agent = "{}"
target = "service:share"

[tls]
deny = "denied.txt"
"""
# Wine has no texts for the errors of sockets.
PORT_IN_USE = "(os error 10048)"
numbers = itertools.count(1)


def bundle(role, name, directory, proxy=PROXY, is_due=False):
    """Writes a join file. One that `is_due` has an hour left of its day, so its holder renews it at once."""
    file = directory / f"{name}.join"
    clock, days = (["faketime", "-23 hours"], 1) if is_due else ([], 30)
    proxies = [f"--proxy={proxy}"] if proxy else []
    # Without --until, a user could not renew.
    validity = [f"--days={days}", *(["--until=2999-01-01"] if role == "user" else [])]
    run(*clock, *LINUX, "certs", "bundle", role, name, *validity, *proxies, "--dir", CA, "--output", file)
    return file


def serial(join_file):
    return json.loads(run(*LINUX, "certs", "show", "--json", join_file).out)[0]["serial"]


def start_proxy(name, port, config="", peer=None):
    bundle("proxy", name, WORK, proxy=peer)
    quic = f'[quic]\nlisten = "{PROXY_HOST}:{port}"\n'
    (WORK / f"{name}.toml").write_text(f'join = "{name}.join"\n{config}\n{GRANTS}\n{quic}')
    proxy = Process(*PUBLIC, *LINUX, "--config", f"{name}.toml", f"--set=proxy.state_dir={WORK}/{name}.state")
    proxy.wait_for("proxy started")
    return proxy


@functools.cache
def start_fleet():
    """Starts a proxy, the signer, and the agent `linux` on the Windows machine. They end with the namespaces."""
    run("faketime", "-2 days", *LINUX, "certs", "init", "--cluster", "example.com", "--dir", CA)
    bundle("user", "alice", WORK)
    (WORK / "proxy.d").mkdir()
    (WORK / "signer.d").mkdir()
    (WORK / "denied.txt").touch()
    (WORK / "signer.toml").write_text(f'join = "{bundle("agent", "signer", WORK)}"\ninclude = "signer.d"\n')
    settings = [f"--allow={rule}" for rule in ALLOW] + ["--set=service=[{ name = 'discard', address = '127.0.0.1:9' }]"]
    nodes = [
        start_proxy("proxy-1", 7443, PROXY_CONFIG),
        Process(*PUBLIC, *LINUX, "certs", "serve", "--dir", CA, "--config", "signer.toml"),
        Process(*LINUX, "--join", bundle("agent", "linux", WORK), *settings),
    ]
    for agent in nodes[1:]:
        agent.wait_for("connected to a proxy")
    return nodes


def ask(*arguments, proxy=PROXY):
    """Returns the JSON of a command that the administrator runs on Linux."""
    return json.loads(run(*LINUX, *arguments, "--json", "--identity=alice.join", f"--proxy={proxy}").out)


def assert_agent(name, state="connected", proxy=PROXY):
    """Returns the sessions of the agent, which must be in this state."""
    agents = ask("agents", name, proxy=proxy)["agents"]
    assert [agent["state"] for agent in agents] == [state], f"{name} is not {state}: {agents}"
    return [session for holder in agents[0]["holders"] for session in holder.get("sessions", [])]


class Case(unittest.TestCase):
    """A test with a directory on drive C, a name for its agent, and no login. Its processes end with it."""

    def setUp(self):
        start_fleet()
        number = next(numbers)
        self.name = f"win-{number}"
        self.dir = DRIVE_C / f"José Müller 日本 {number}"
        self.dir.mkdir()
        shutil.copy(WORK / "alice.join", self.dir)
        self.addCleanup(shutil.rmtree, LOGINS, ignore_errors=True)

    def mesh(self, *arguments, **options):
        return programs.run_in_wine(programs.windows_path(programs.PROGRAM), *arguments, cwd=self.dir, **options)

    def start(self, *command, **options):
        process = Process(*command, cwd=self.dir, **options)
        self.addCleanup(process.kill)
        return process

    def serve(self, serve=targets.echo, **options):
        return self.closing(targets.Server(serve, **options))

    def closing(self, resource):
        self.addCleanup(resource.close)
        return resource

    def connect(self, port):
        """Returns a connection to an echo server that has already answered."""
        connection = self.closing(targets.connect(port))
        targets.assert_echoes(connection)
        return connection

    def write_config(self, config="", allow=ALLOW):
        """Writes agent.toml, in which `config` continues the section [agent]."""
        (self.dir / "agent.toml").write_text(
            f'join = "{self.name}.join"\n[agent]\nallow = {json.dumps(allow)}\n{config}\n'
        )

    def start_agent(self, config="", allow=ALLOW, **variables):
        """Starts an agent on Windows, and waits until it is connected. It gets a join file if it has none."""
        if not (self.dir / f"{self.name}.join").exists():
            bundle("agent", self.name, self.dir)
        self.write_config(config, allow)
        agent = self.start(*WINDOWS, "--config", "agent.toml", **variables)
        agent.wait_for("connected to a proxy")
        return agent

    def start_forward(self, program, *arguments, **variables):
        """Starts `mesh forward` as alice. The result has the `port` of the first forward."""
        forward = self.start(*program, "forward", "--identity=alice.join", *arguments, **variables)
        forward.wait_for("ready: ")
        forward.port = int(re.search(r"ready: .*?:(\d+)", forward.output())[1])
        return forward

    def port_to(self, target, agent=None):
        """Returns a port that leads from Linux to a target of this test's agent."""
        return self.start_forward(LINUX, f"0:{agent or self.name}/{target}").port

    def assert_agent_serves(self, agent=None):
        port = self.port_to(self.serve().address, agent)
        eventually(lambda: targets.assert_port_echoes(port))

    def assert_contains(self, text, *parts):
        for part in parts:
            self.assertIn(part, text)
