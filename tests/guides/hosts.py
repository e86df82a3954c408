"""The hosts of the manual. The network namespace of this process connects them, and has no other interface."""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from page import PageError
from processes import ProcessGroup, eventually

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[1]
ADDRESSES = {
    "laptop": "198.51.100.7",
    "bob-laptop": "198.51.100.8",
    "proxy-1": "203.0.113.10",
    "proxy-2": "203.0.113.11",
    "proxy-b": "203.0.113.20",
    "provider": "203.0.113.30",
    "signer": "10.0.0.5",
    "monitor": "10.0.0.9",
    "a1": "10.0.0.11",
    "a2": "10.0.0.12",
    "b1": "10.0.0.21",
    "balancer": "10.0.1.10",
    "p1": "10.0.1.11",
    "p2": "10.0.1.12",
    "p3": "10.0.1.13",
    "p4": "10.0.1.14",
}
USERS = {"laptop": "alice", "bob-laptop": "bob"}
ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C.UTF-8"}
# Seconds. This only ends runs that hang. Beside the other tests, a command can take over ten times as long as alone.
PATIENCE = 300


class NotYet(PageError):
    """A failure that a later attempt may not have."""


class Process(ProcessGroup):
    def __init__(self, work: Path, command: list[str]) -> None:
        super().__init__(command, work, PATIENCE, env=ENVIRONMENT)

    def wait(self, seconds: float = PATIENCE) -> int:
        try:
            return self.child.wait(seconds)
        except subprocess.TimeoutExpired:
            self.send(signal.SIGKILL)
            raise PageError(f"still running after {seconds} s\n{self.output()}") from None

    def must(self) -> str:
        if status := self.wait():
            raise PageError(f"exit status {status}\n{self.output()}")
        return self.output()


class Host:
    """A system with its own systemd. It ends with the PID namespace of this process."""

    def __init__(self, work: Path, name: str, package: Path | None) -> None:
        self.work = work
        self.name = name
        self.user = USERS.get(name, "root")
        self.background: list[Process] = []
        (work / name).mkdir()
        script = (REPOSITORY / "tests/harness/src/machine/boot.sh").read_text()
        arguments = [str(work / name), f"{work.name}-{name}", str(work / "fixtures"), str(package or "")]
        init = Process(work, ["env", f"BOOT={script}", "unshare", "--mount", "sh", "-c", script, "outside", *arguments])
        self.pid = eventually(lambda: systemd_pid(init), PATIENCE, pause_seconds=0.02, retry_on=(NotYet,))

    def connect(self) -> None:
        link = f"ip link add name {self.name} up master hosts type veth peer name eth0 netns {self.pid}"
        Process(self.work, link.split()).must()
        arguments = [self.name, ADDRESSES[self.name], self.user]
        self.as_root("bash", "-c", (HERE / "host.sh").read_text(), "host.sh", *arguments).must()

    def as_root(self, *command: str) -> Process:
        # nsenter must outlast a Ctrl-C, to report the end of the command.
        enter = f"env --ignore-signal=INT nsenter --target {self.pid} --all env --default-signal"
        return Process(self.work, [*enter.split(), *command])

    def shell(self, script: str, *, save_state: bool = False) -> Process:
        """Runs a script as the host's user, with the directory and the exported variables that were last saved."""
        user = self.user
        prelude = '. /run/shell-state; cd "$PWD"; '
        if save_state:
            prelude += "trap 'export -p >/run/shell-state' EXIT; "
        become = f"setpriv --reuid {user} --regid {user} --init-groups env USER={user} LOGNAME={user}"
        # In a file, so that `pgrep -f` does not find the shell.
        with tempfile.NamedTemporaryFile(dir=self.work / "fixtures/scripts", delete=False) as file:
            file.write((prelude + script).encode())
            os.fchmod(file.fileno(), 0o644)
        return self.as_root(*become.split(), "bash", "-eo", "pipefail", f"/fixtures/scripts/{Path(file.name).name}")

    def read(self, path: str) -> str:
        return self.shell(f"cat {path}").must()

    def write(self, path: str, text: str) -> None:
        self.shell(f"printf %s {shlex.quote(text)} >{path}").must()

    def journal(self, *options: str) -> str:
        journal = self.as_root("journalctl", "--quiet", "--output=cat", "--unit=mesh*", *options)
        # It fails on a host without such units.
        return "" if journal.wait() else journal.output()


def boot(work: Path, binary: Path, names: list[str], *, installed: bool) -> dict[str, Host]:
    """If `installed` is set, the hosts have the package of the mesh from their start."""
    if os.getpid() != 1:
        raise PageError("not in namespaces of its own: start this with tests/guides/run")
    os.umask(0o022)
    fixtures = work / "fixtures"
    for directory in ("deploy", "tests"):
        shutil.copytree(REPOSITORY / directory, fixtures / "repository" / directory)
    shutil.copy(binary, fixtures / "mesh")
    (fixtures / "scripts").mkdir()
    (fixtures / "hosts").write_text("".join(f"{address} {name}\n" for name, address in ADDRESSES.items()))
    public_address = ADDRESSES["balancer" if "balancer" in names else "proxy-1"]
    network = Process(work, ["bash", str(HERE / "network.sh"), str(fixtures), public_address])
    package = unpack(work, binary) if installed else None
    with ThreadPoolExecutor() as pool:
        hosts = list(pool.map(lambda name: Host(work, name, package), names))
        network.must()
        list(pool.map(Host.connect, hosts))
    if installed:
        for process in [host.as_root("sh", "/fixtures/repository/deploy/debian/postinst", "configure") for host in hosts]:
            process.must()
    return {host.name: host for host in hosts}


def unpack(work: Path, binary: Path) -> Path:
    """Installs the files of the package once, in a directory that all hosts share."""
    package = work / "package"
    package.mkdir()
    # The layers of an overlay must not contain each other, and the other layer is the root.
    Process(work, ["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", str(package)]).must()
    Process(work, ["env", f"DESTDIR={package}", str(REPOSITORY / "deploy/install"), str(binary.resolve())]).must()
    return package


def systemd_pid(init: Process) -> int:
    """Raises NotYet until systemd accepts commands."""
    if not init.is_running():
        raise PageError(f"a host ended while it booted\n{init.output()}")
    for child in Path(f"/proc/{init.child.pid}/task/{init.child.pid}/children").read_text().split():
        process = Path("/proc", child)
        # The earlier children are short commands of the script.
        with contextlib.suppress(OSError):
            if (process / "comm").read_text() == "systemd\n" and (process / "root/run/systemd/private").exists():
                return int(child)
    raise NotYet(f"a host does not boot\n{init.output()}")
