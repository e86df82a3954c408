"""Compares a node with what the inventory says, and begins the change.

In check mode, it only checks the config and reports what differs. Otherwise it installs a new identity, and hands the
files and the binary to `mesh-upgrade`, which applies them or undoes them. The action of the same name waits for that.

The result names files and keys, but no values, because they may come from a vault.
"""

from __future__ import annotations

import filecmp
import json
import shutil
import tarfile
import tempfile
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule  # type: ignore[import-not-found]

CONFIG_DIR = Path("/etc/mesh")
PROGRAM = Path("/usr/lib/mesh/node")
TIME_FORMAT = "%Y-%m-%dT%H:%M:%SZ"
# A signer renews after 30 days, or after two thirds of a short life. The role replaces only what no signer has renewed.
RENEWAL_AGE = timedelta(days=60)
RENEWAL_SHARE = 0.75
# A certificate counts as issued this long after its validity starts.
BACKDATING = timedelta(hours=1)
UNFINISHED_PROBLEMS = {"config", "deny_list", "restart_pending", "proxy_addresses"}
KEYS_FROM_THE_INVENTORY = {"proxy.peers", "proxy.expected_agents_file", "quic.peer_advertise"}
LOW_PORTS = """# Ansible writes this file while the node has a port below 1024.
[Service]
AmbientCapabilities=CAP_NET_BIND_SERVICE
CapabilityBoundingSet=CAP_NET_BIND_SERVICE
PrivateUsers=no
"""
ARGUMENTS = {
    "name": {"required": True},
    "role": {"required": True, "choices": ["proxy", "agent"]},
    "settings": {"required": True, "no_log": True},
    "files": {"type": "dict", "required": True, "no_log": True},
    "expected_agents": {"type": "list", "elements": "str", "required": True},
    "has_low_port": {"type": "bool", "required": True},
    "wait_seconds": {"type": "int", "required": True},
    "package": {},
    "authorities": {"type": "list", "elements": "str", "default": []},
    "removes_package": {"type": "bool", "default": False},
    # The rest matters only outside check mode.
    "identity": {"no_log": True},
    "other_proxies": {"type": "int", "default": 0},
    "has_running_peer": {"type": "bool", "default": False},
    "script": {},
}


class Node:
    """The node on this host. `work` is a temporary directory."""

    def __init__(self, module: AnsibleModule, work: Path) -> None:
        self.module = module
        self.params = module.params
        self.work = work
        self.name: str = self.params["name"]
        self.unit = f"mesh@{self.name}.service"
        self.main_file = CONFIG_DIR / f"{self.name}.toml"
        self.settings_file = CONFIG_DIR / f"{self.name}.yaml"
        self.include_line = f'include = ["{self.settings_file.name}"]'
        self.join_file = Path("/var/lib/mesh", self.name, f"{self.name}.join")
        # Exists from the issue of the node's first key on this disk until the role has denied its earlier keys.
        self.new_key_file = CONFIG_DIR / f"{self.name}.new-key"
        # The future contents of CONFIG_DIR.
        self.stage = work / "stage"
        self.touches_ssh = False
        self.binary = self.unpack_binary()

    def unpack_binary(self) -> Path:
        """The package itself is installed only after its binary has proved itself."""
        package = self.params["package"]
        if not package:
            if not PROGRAM.exists():
                self.module.fail_json(msg=f"there is no {PROGRAM}: set mesh_package, or install the package")
            return PROGRAM
        # Through a file, because Ansible is slow to collect a large output.
        archive = self.work / "archive"
        command = 'rpm2archive - <"$0" >"$1"' if package.endswith(".rpm") else 'dpkg-deb --fsys-tarfile "$0" >"$1"'
        status, _, errors = self.module.run_command(["sh", "-c", command, package, str(archive)])
        if self.params["removes_package"]:
            Path(package).unlink()
        if status:
            self.module.fail_json(msg=f"cannot unpack mesh_package: {errors}")
        binary = self.work / "mesh"
        with tarfile.open(archive) as files, binary.open("wb") as copy:
            content = files.extractfile(f".{PROGRAM}") if f".{PROGRAM}" in files.getnames() else None
            if content is None:
                self.module.fail_json(msg=f"mesh_package has no {PROGRAM}")
            else:
                shutil.copyfileobj(content, copy)
        archive.unlink()
        binary.chmod(0o755)
        return binary

    def run(self, *arguments: str | Path) -> tuple[int, str, str]:
        """Runs the new binary. Its output names the staged files by their final paths."""
        try:
            status, *texts = self.module.run_command([str(self.binary), *map(str, arguments)], handle_exceptions=False)
        except OSError as error:
            self.module.fail_json(msg=f"the new binary does not run on this host: {error.strerror}")
        output, errors = (text.replace(str(self.stage), str(CONFIG_DIR)) for text in texts)
        return status, output, errors

    def must(self, *arguments: str | Path) -> str:
        status, output, errors = self.run(*arguments)
        if status:
            self.module.fail_json(msg=errors.strip() or f"the new binary exits with {status} for `{arguments[0]}`")
        return output

    def query(self, *arguments: str | Path) -> Any:
        """Returns the JSON that a command prints, or None."""
        output = self.run(*arguments, "--json")[1]
        return json.loads(output) if output else None

    def certificates(self) -> list[dict[str, Any]]:
        """The node's own comes first. A damaged file counts as a missing one."""
        return self.query("certs", "show", self.join_file) or []

    def install_identity(self, text: str) -> None:
        trial = self.work / "new.join"
        write(trial, text)
        if not self.query("certs", "show", trial)[0]["valid_now"]:
            self.module.fail_json(msg="the new certificate is not valid at this host's time: correct its clock, or that of the controller")
        if not self.certificates():
            self.new_key_file.touch()
        # As the node's user, so that a link in its directory cannot lead root to another file.
        script = 'umask 077 && cat >"$0.new" && sync "$0.new" && mv "$0.new" "$0"'
        self.module.run_command(["runuser", "-u", "mesh", "--", "sh", "-c", script, str(self.join_file)], data=text, check_rc=True)

    def wanted_files(self) -> dict[Path, str | None]:
        """Returns each file of the role with its text, or with None if it must not exist."""
        own_files = {name: with_line_end(str(text)) for name, text in self.params["files"].items()}
        listing = CONFIG_DIR / f"{self.name}.files"
        wanted: dict[Path, str | None] = {CONFIG_DIR / name: None for name in (read(listing) or "").splitlines()}
        wanted.update({CONFIG_DIR / name: text for name, text in own_files.items()})
        wanted[listing] = lines(sorted(own_files)) or None
        if self.params["role"] == "proxy":
            wanted[CONFIG_DIR / f"{self.name}.agents"] = lines(self.params["expected_agents"])
        wanted[self.settings_file] = "# Ansible writes this file from its inventory.\n" + with_line_end(self.params["settings"])
        wanted[self.main_file] = self.must(
            "config", "init", self.params["role"], "--production", "--name", self.name, "--include", self.settings_file.name
        )
        wanted[Path(f"/etc/systemd/system/{self.unit}.d/low-ports.conf")] = LOW_PORTS if self.params["has_low_port"] else None
        return wanted

    def fill_stage(self, wanted: dict[Path, str | None]) -> None:
        self.stage.mkdir()
        for path in CONFIG_DIR.glob("*"):
            if path not in wanted:
                (self.stage / path.name).symlink_to(path)
        for path, text in wanted.items():
            if path == self.main_file and text:
                text = text.replace(self.include_line, f'include = ["{self.stage / self.settings_file.name}"]')
            elif path == self.settings_file and text:
                text = text.replace(f"{CONFIG_DIR}/", f"{self.stage}/")
            if path.parent == CONFIG_DIR and text is not None:
                write(self.stage / path.name, text)

    def check_without_identity(self) -> None:
        options = ["--skip-missing-files", "--join", "/nonexistent/unused.join", "--json"]
        report = json.loads(self.must("config", "check", "--config", self.stage / self.main_file.name, *options))
        missing = [line for line in report["unchecked"] if "/nonexistent/" not in line and str(self.join_file.parent) not in line]
        if missing:
            self.module.fail_json(msg="add these files to mesh_files:\n" + "\n".join(missing))

    def check(self) -> tuple[list[str], list[str]]:
        """Returns the keys that change, and the access that an undo would give back."""
        staged = self.stage / self.main_file.name
        plan = json.loads(self.must("config", "check", "--config", self.main_file, "--staged", staged, "--json"))["plan"]
        new = flatten(self.query("config", "show", "--config", staged)["config"])
        shown = self.query("config", "show", "--config", self.main_file) if self.main_file.exists() else None
        if self.is_foreign():
            self.check_takeover(shown, new)
        if not plan or not shown:
            return [], ["unknown, because the new binary does not accept the former config"] * self.main_file.exists()
        old = flatten(shown["config"])
        self.touches_ssh = not ways_to_ssh(old) <= ways_to_ssh(new)
        access = plan["at_once"]["access"] + plan["needs_restart"]["access"]
        return (
            sorted(key for key in old.keys() | new.keys() if old.get(key) != new.get(key)),
            [f"{change['who']}: {change['what']}" for change in access if change["effect"] != "gains"],
        )

    def is_foreign(self) -> bool:
        text = read(self.main_file)
        return text is not None and self.include_line not in text

    def check_takeover(self, shown: dict[str, Any] | None, new: dict[str, Any]) -> None:
        """A config from files is replaced only by one that keeps all of its settings."""
        if not shown:
            self.module.fail_json(msg=f"the role cannot take over {self.main_file}: `mesh config check` rejects it")
            return
        lost = []
        for key, value in flatten(shown["config"]).items():
            if value and isinstance(value, list) and isinstance(value[0], dict):
                kept = {label(entry): flatten(entry) for entry in new.get(key, [])}
                for entry in value:
                    lost += [f"{key} {label(entry)}{field}" for field in self.lost_fields(entry, kept.get(label(entry)))]
            elif shown["origins"].get(key, {}).get("from") == "file" and key not in KEYS_FROM_THE_INVENTORY:
                lost += [] if self.is_kept(value, new.get(key)) else [key]
        if lost:
            self.module.fail_json(
                msg=f"the inventory lacks these settings of {self.main_file} and its includes, or has other values: "
                f"{'; '.join(lost)}. Add them to mesh_config, or delete them on the host."
            )

    def lost_fields(self, old: dict[str, Any], new: dict[str, Any] | None) -> list[str]:
        if new is None:
            return [""]
        return [f": {field}" for field, value in flatten(old).items() if not self.is_kept(value, new.get(field))]

    def is_kept(self, old: Any, new: Any) -> bool:
        """A file may move to mesh_files."""
        if old != new and isinstance(old, str) and isinstance(new, str) and Path(new).parent == CONFIG_DIR:
            return Path(old).is_file() and (read(Path(old)) or "").strip() == (read(self.stage / Path(new).name) or "").strip()
        return bool(old == new)

    def unit_properties(self) -> dict[str, str]:
        output = self.module.run_command(["systemctl", "show", "--property=MainPID,StatusText,UnitFileState", self.unit])[1]
        return {key: value for key, _, value in (line.partition("=") for line in output.splitlines())}

    def begin_change(self, files: dict[Path, str | None], status: dict[str, Any] | None) -> None:
        """`mesh-upgrade` describes this directory."""
        request = self.work / "request"
        (request / "files").mkdir(parents=True)
        for path, text in files.items():
            copy = request / "files" / path.relative_to("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            if text is None:
                copy.symlink_to("/dev/null")
            else:
                write(copy, text)
                shutil.chown(copy, group="mesh")
                copy.chmod(0o640 if path.parent == CONFIG_DIR else 0o644)
        (request / "binary").symlink_to(self.binary)
        values = {"node": self.name, "wait": self.params["wait_seconds"]}
        if self.params["role"] == "proxy":
            others = self.params["other_proxies"]
            values["peers_before"] = others
            values["peers"] = min(status["proxy"]["peers_connected"], others) if status else int(self.params["has_running_peer"])
        # Only a new process shows that the new key works.
        if self.new_key_file.exists():
            values["restart"] = ""
        if self.touches_ssh:
            values["touches_ssh"] = ""
        for name, value in values.items():
            write(request / name, f"{value}\n")
        write(self.work / "mesh-upgrade", self.params["script"])
        failure, _, errors = self.module.run_command(["sh", str(self.work / "mesh-upgrade"), "--change", str(request)])
        if failure:
            self.module.fail_json(msg=errors.strip())


def read(path: Path) -> str | None:
    return path.read_bytes().decode(errors="replace") if path.exists() else None


def write(path: Path, text: str) -> None:
    path.touch(0o600)
    path.write_bytes(text.encode())


def lines(items: list[str]) -> str:
    return "".join(f"{item}\n" for item in items)


def with_line_end(text: str) -> str:
    """Ansible's lookup of a file removes it."""
    return text if text.endswith("\n") else f"{text}\n"


def flatten(table: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Returns the values of nested tables by their dotted keys."""
    values = {}
    for key, value in table.items():
        values.update(flatten(value, f"{prefix}{key}.") if isinstance(value, dict) else {f"{prefix}{key}": value})
    return values


def ways_to_ssh(config: dict[str, Any]) -> set[str]:
    """Returns the services and rules of an agent through which `mesh ssh-config` may reach the host."""
    services = {f"ssh at {service['address']}" for service in config.get("service", []) if service["name"] == "ssh"}
    return services | {rule for rule in config.get("agent.allow", []) if rule.endswith((":22", "*"))}


def label(entry: dict[str, Any]) -> str:
    """Identifies an entry of a repeated section, such as a site or a grant."""
    name = entry.get("name") or entry.get("listen") or entry.get("cluster")
    return f"{name}{entry.get('path', '')}" if name else json.dumps(entry, sort_keys=True)


def time_of(text: str) -> datetime:
    return datetime.strptime(text, "%Y-%m-%dT%H:%M:%S%z")


def is_due(certificate: dict[str, Any]) -> bool:
    start = time_of(certificate["not_before"])
    lifetime = time_of(certificate["not_after"]) - start
    return not certificate["valid_now"] or datetime.now(start.tzinfo) - start > min(RENEWAL_AGE, lifetime * RENEWAL_SHARE)


def is_same(first: Path, second: Path) -> bool:
    return first.exists() and filecmp.cmp(first, second, shallow=False)


def converge(node: Node) -> dict[str, Any]:
    if node.params["identity"] and not node.module.check_mode:
        node.install_identity(node.params["identity"])
    certificates = node.certificates()
    wanted = node.wanted_files()
    node.fill_stage(wanted)
    keys: list[str] = []
    returning_access: list[str] = []
    if certificates and certificates[0]["valid_now"] or not node.module.check_mode:
        keys, returning_access = node.check()
    else:
        node.check_without_identity()

    files = {path: text for path, text in wanted.items() if read(path) != text}
    unit = node.unit_properties()
    status = node.query("status", "--admin", f"unix:/run/mesh/{node.name}/admin.sock")
    replaces_binary = PROGRAM.exists() and not is_same(PROGRAM, node.binary)
    runs_binary = is_same(Path("/proc", unit.get("MainPID", "0"), "exe"), node.binary)
    digests = [certificate["sha256"] for certificate in certificates]
    # The order matters, because the second round of a rotation changes only which authority comes first, and thus issues.
    # An intermediate appears twice, because it is also in the node's chain.
    has_other_authorities = node.params["authorities"] not in ([], list(dict.fromkeys(digests[1:])))
    needs_identity = not certificates or is_due(certificates[0]) or has_other_authorities or node.new_key_file.exists()

    changes = [f"{'removes' if text is None else 'writes'} {path}" for path, text in files.items()]
    changes += [f"changes the key {key}" for key in keys]
    if needs_identity:
        changes.append("issues an identity")
    if not status or unit.get("UnitFileState") != "enabled":
        changes.append("starts the node")
    elif replaces_binary or not runs_binary:
        changes.append("restarts the node with another binary")
    elif unit["StatusText"] != "ready":
        changes.append("waits until the node is connected")
    problems = {problem["kind"] for problem in status["problems"]} if status else set()
    changes += [f"ends the problem {kind}" for kind in sorted(problems & UNFINISHED_PROBLEMS)]

    if not node.module.check_mode:
        if node.is_foreign():
            node.module.warn(f"the node no longer reads the files that {node.main_file} included; they stay on the disk")
        node.begin_change(files, status)
    issued = time_of(certificates[0]["not_before"]) + BACKDATING if certificates else None
    return {
        "changed": bool(changes) or not node.module.check_mode,
        "diff": {"prepared": lines(changes)},
        "is_running": bool(status),
        "replaces_binary": replaces_binary,
        "drops_deny_list": not runs_binary and node.run("certs", "deny", "--list", "--help")[0] != 0,
        "needs_identity": needs_identity,
        "only_renews": changes == ["issues an identity"],
        "certificates": digests,
        "new_key_time": issued.strftime(TIME_FORMAT) if issued and node.new_key_file.exists() else "",
        "returning_access": returning_access,
    }


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    if module.run_command(["systemctl", "--quiet", "is-active", "mesh-upgrade"])[0] == 0:
        module.exit_json(changed=False, is_busy=True)
    try:
        # Not in /tmp, where hardened hosts run no program.
        with tempfile.TemporaryDirectory(prefix="mesh-", dir="/var/cache") as work:
            result = converge(Node(module, Path(work)))
    except OSError as error:
        module.fail_json(msg=f"nothing was changed: {error}")
    module.exit_json(**result)


if __name__ == "__main__":
    main()
