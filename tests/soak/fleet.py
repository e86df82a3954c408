"""The processes of three proxies, three agents, a signer, the users' forwards, and the applications."""

import json
import os
import signal
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import configs
import network
from configs import AGENTS, ALL_PROXIES, PERSON, PERSON_PORT, PROXIES, USERS
from network import ADDRESSES
from programs import PATIENCE_S, replace, run, spawn, until


def mount_disk(name):
    for directory in "backing", "disk":
        os.mkdir(f"{name}/{directory}")
    server = spawn("laptop", f"{name}/disk", "bindfs", "-f", f"{name}/backing", f"{name}/disk")
    until(f"{name} has its disk", lambda: os.path.ismount(f"{name}/disk"))
    return server


def drain(name, process):
    process.terminate()
    if process.wait(PATIENCE_S) != 0:
        raise RuntimeError(f"{name} exited with {process.returncode} after SIGTERM")


class Fleet:
    """Works in the current directory, in which each node and user has a directory."""

    def __init__(self, released):
        self.released = released
        # By the name of a node or user.
        self.binaries = dict.fromkeys([*ALL_PROXIES, *AGENTS, *USERS, PERSON], released)
        self.processes = {}
        # The generation with which each proxy starts.
        self.generations = dict.fromkeys(ALL_PROXIES, 0)
        # By host and name.
        self.applications = {}
        # The admin port of each node, which changes so that two processes of an agent can overlap.
        self.admin_ports = dict.fromkeys([*ALL_PROXIES, *AGENTS], 7480)
        self.write_files()
        # The server of the file system under each proxy's state directory.
        self.disks = {name: mount_disk(name) for name in ALL_PROXIES}
        # The proxy whose disk hangs.
        self.hung = None

    def write_files(self):
        run("faketime", "-f", "-2d", self.released, "certs", "init", "--cluster", "example.com")
        for name in self.binaries:
            os.mkdir(name)
        for name in *ALL_PROXIES, *AGENTS, *USERS:
            self.issue(name, days=30)
        configs.write_nodes()
        configs.write_applications()
        configs.write_https()

    def issue(self, name, days, age_s=0):
        """Replaces a join file with one that was issued `age_s` ago."""
        role = "proxy" if name in ALL_PROXIES else "agent" if name in AGENTS else "user"
        proxies = [f"--proxy={ADDRESSES[proxy]}" for proxy in PROXIES]
        bundle = [self.released, "certs", "bundle", role, name, f"--days={days}", *proxies]
        replace(f"{name}/{name}.join", run("faketime", "-f", f"-{age_s}", *bundle))

    def start(self):
        """The person has to log in first, and is not started."""
        for name in *PROXIES, *AGENTS, *USERS:
            self.boot(name)

    def boot(self, name):
        """Starts all programs of a host, or a user's forward."""
        here = os.getcwd()
        commands = {}
        if name.startswith("web"):
            for site in "web", "fragile":
                commands[site] = ["nginx", "-e", "stderr", "-p", f"{here}/{name}", "-c", f"{site}.conf"]
        if name == "db":
            commands["echo"] = [sys.executable, Path(__file__).with_name("echo.py")]
            options = ["-oStrictModes=no", "-oPidFile=none", f"-oAuthorizedKeysFile={here}/ssh-key.pub"]
            commands["sshd"] = ["/usr/sbin/sshd", "-De", "-f/dev/null", f"-h{here}/ssh-key", *options]
        for application, command in commands.items():
            self.applications[name, application] = spawn(name, f"{name}/{application}", *command)
        self.start_process(name)

    def start_process(self, name):
        if name in USERS:
            port = USERS[name]
            forwards = [f"{port}:db/service:echo", f"{port + 1}:db/service:ssh"]
            host, arguments = "laptop", ["forward", "--identity", f"{name}/{name}.join", *forwards]
        elif name == PERSON:
            host, arguments = "laptop", ["forward", f"{PERSON_PORT}:db/service:echo"]
        else:
            self.admin_ports[name] += 1
            host, arguments = name, self.config_options(name)
        if name in ALL_PROXIES:
            arguments += ["--set", f"proxy.generation={self.generations[name]}"]
        if name == "signer":
            arguments = ["certs", "serve", *arguments]
        self.processes[name] = spawn(host, f"{name}/mesh", self.binaries[name], *arguments)

    def config_options(self, name):
        return ["--config", f"{name}/node.toml", "--set", f"admin.listen=127.0.0.1:{self.admin_ports[name]}"]

    def switch(self, name, binary):
        """Replaces a process as the manual describes: an agent's successor starts first."""
        self.binaries[name], previous = binary, self.processes[name]
        if name in AGENTS:
            self.start_process(name)
            self.until_connected()
        drain(name, previous)
        if name not in AGENTS:
            self.start_process(name)

    def stop(self, name):
        drain(name, self.processes.pop(name))

    def power_off(self, host):
        network.set_connected(host, False)
        for pid in run("ip", "netns", "pids", host).split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        self.processes[host].wait()

    def power_on(self, host):
        network.set_connected(host, True)
        self.boot(host)

    @contextmanager
    def hung_disk(self, name):
        self.disks[name].send_signal(signal.SIGSTOP)
        self.hung = name
        try:
            yield
        finally:
            self.disks[name].send_signal(signal.SIGCONT)
            self.hung = None

    def rewrite(self, name, file, old, new):
        """Changes a file of a node, and waits until the node has applied it."""
        log, path = Path(name, "mesh.log"), Path(name, file)
        start, text = log.stat().st_size, path.read_text()
        if old not in text:
            raise RuntimeError(f"{path} lacks {old!r}")
        replace(path, text.replace(old, new, 1))
        until(f"{name} reloads {file}", lambda: b"reloaded the config" in log.read_bytes()[start:])

    def pid(self, name):
        process = self.processes[name]
        if process.poll() is not None:
            raise RuntimeError(f"{name} exited with {process.returncode}")
        return process.pid

    def admin(self, name, path):
        """Returns the body of a route of a node, or None."""
        self.pid(name)
        url = f"http://127.0.0.1:{self.admin_ports[name]}{path}"
        try:
            return run(*network.on(name), "curl", "--noproxy", "*", "--silent", "--fail", "--max-time", "5", url)
        except RuntimeError:
            return None

    def metric(self, name, metric):
        lines = (self.admin(name, "/metrics") or "").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith((metric + " ", metric + "{")))

    def running_proxies(self):
        return {name for name in ALL_PROXIES if name in self.processes}

    def newest_proxies(self):
        """Returns the running proxies of the highest generation."""
        running = self.running_proxies()
        highest = max(self.generations[name] for name in running)
        return {name for name in running if self.generations[name] == highest}

    def until_connected(self):
        proxies = self.running_proxies()
        peers = len(proxies) - 1
        for name in proxies:
            until(f"{name} has its peers", lambda name=name: self.metric(name, "mesh_proxy_connected_peers") == peers)
        for name, configured in AGENTS.items():
            # The metric counts only the connections to the highest generation.
            count = min(configured, len(self.newest_proxies()))
            until(
                f"{name} has {count} proxies",
                lambda name=name, count=count: self.metric(name, "mesh_agent_connected_proxies") == count,
            )

    def proxies_of(self, agent):
        holders = json.loads(self.admin("p1", f"/api/v1/routes/{agent}"))["holders"]
        return {holder["proxy"] for holder in holders if holder["reachable"]}

    def usage(self):
        """Returns each process's own memory in KiB, and the number of its descriptors."""
        usage = {}
        for name in self.processes:
            directory = Path("/proc", str(self.pid(name)))
            status = (directory / "status").read_text()
            usage[name] = int(status.split("RssAnon:")[1].split()[0]), len(os.listdir(directory / "fd"))
        return usage
