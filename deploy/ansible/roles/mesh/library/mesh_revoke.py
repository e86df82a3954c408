"""Appends entries to the file `tls.deny` of a node, from which a proxy adds them to the cluster's list.

It never removes a line, because the file may have entries that no list has yet.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule  # type: ignore[import-not-found]

PROGRAM = Path("/usr/lib/mesh/node")
# A link in the node's directory must not lead root to another file.
AS_NODE = ["runuser", "-u", "mesh", "--"]


def check(module: AnsibleModule, entries: list[str]) -> None:
    """An invalid line would keep the node from starting."""
    trial = Path(module.tmpdir, "entries")
    trial.write_text("".join(f"{entry}\n" for entry in entries), encoding="utf-8")
    options = ["--skip-missing-files", "--role", "proxy", "--join", "/nonexistent/unused.join", "--set", f"tls.deny={trial}"]
    status, _, errors = module.run_command([str(PROGRAM), "config", "check", *options])
    if status:
        module.fail_json(msg=errors.replace(str(trial), "mesh_denied"))


def main() -> None:
    module = AnsibleModule(
        argument_spec={"name": {"required": True}, "entries": {"type": "list", "elements": "str", "required": True}},
        supports_check_mode=True,
    )
    if not PROGRAM.exists():
        module.exit_json(changed=False, has_program=False)

    file = Path("/var/lib/mesh", module.params["name"], "denied.txt")
    present = file.read_text(encoding="utf-8-sig", errors="replace").splitlines() if file.exists() else []
    missing = sorted({entry.strip() for entry in module.params["entries"]} - {line.strip() for line in present})
    is_changed = bool(missing) or not file.exists()
    if missing:
        check(module, missing)
    if is_changed and not module.check_mode:
        if not file.parent.exists():
            os.umask(0o022)
            file.parent.mkdir(mode=0o700, parents=True)
            shutil.chown(file.parent, "mesh", "mesh")
        # Half a line would deny someone else. The file may lack its last line break. Without any data, `cat` would
        # read the terminal of ssh.
        script = '{ touch "$0" && cat "$0" -; } >"$0.new" && sync "$0.new" && mv "$0.new" "$0"'
        module.run_command([*AS_NODE, "sh", "-c", script, str(file)], data="\n" + "\n".join(missing), check_rc=True)
    module.exit_json(changed=is_changed, has_program=True)


if __name__ == "__main__":
    main()
