"""Appends entries to the file `tls.deny` of a node, from which a proxy adds them to the cluster's list.

It never removes a line, because the file may have entries that no list has yet. With `state_dir`, it also appends the
copy of the cluster's list in that directory, which version 0.6.0 does not read.
"""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule  # type: ignore[import-not-found]

PROGRAM = Path("/usr/lib/mesh/node")
ARGUMENTS = {
    "directory": {"required": True},
    "user": {"default": "mesh"},
    "entries": {"type": "list", "elements": "str", "default": []},
    "state_dir": {},
}
# A signed record is a certificate that contains its statement as JSON. A node saves only records that it has verified.
SIGNED_DENIAL = re.compile(rb'\{"deny":\{"entry":"([^"]+)"')


def check(module: AnsibleModule, entries: list[str]) -> None:
    """An invalid line would keep the node from starting."""
    trial = Path(module.tmpdir, "entries")
    trial.write_text("".join(f"{entry}\n" for entry in entries), encoding="utf-8")
    options = ["--skip-missing-files", "--role", "proxy", "--join", "/nonexistent/unused.join", "--set", f"tls.deny={trial}"]
    status, _, errors = module.run_command([str(PROGRAM), "config", "check", *options])
    if status:
        module.fail_json(msg=errors.replace(str(trial), "mesh_denied"))


def saved_denials(module: AnsibleModule, present: list[str]) -> list[str]:
    """Reads the file itself, because a stopped node and the signer answer no `mesh certs deny --list`."""
    file = Path(module.params["state_dir"], "denials.json")
    if not file.exists():
        return []
    try:
        saved = json.loads(file.read_bytes())
        own_identity = rf"^spiffe://{re.escape(saved['cluster'])}/(\w+)/"
        unsigned = {denial["entry"] for denial in saved["unsigned"]}
        signed = {entry.decode() for record in saved["signed"] for entry in SIGNED_DENIAL.findall(base64.b64decode(record))}
    except (ValueError, KeyError, TypeError):
        module.fail_json(msg=f"{file} is damaged, so the rollback would lose denials: move it away, and restart the node")
    # As a line, such an entry would also count against a proxy. A stolen proxy may have added it for that purpose.
    unclear = sorted(entry for entry in unsigned - signed - set(present) if entry.startswith("serial "))
    if unclear:
        module.fail_json(
            msg=f"version 0.6.0 would apply these entries of the deny list to proxies too: {', '.join(unclear)}. Lift each that is "
            "the number of a proxy with `mesh certs deny --remove ENTRY`. Confirm the others with `mesh certs deny ENTRY --dir certs`, "
            f"or add them to {module.params['directory']}/denied.txt."
        )
    return sorted(re.sub(own_identity, r"\1:", entry) for entry in unsigned | signed)


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    if not PROGRAM.exists():
        module.exit_json(changed=False, has_program=False)

    file = Path(module.params["directory"], "denied.txt")
    user = module.params["user"]
    present = file.read_text(encoding="utf-8-sig", errors="replace").splitlines() if file.exists() else []
    listed = saved_denials(module, present) if module.params["state_dir"] else []
    missing = sorted({entry.strip() for entry in module.params["entries"] + listed} - {line.strip() for line in present})
    is_changed = bool(missing) or not file.exists()
    if missing:
        check(module, missing)
    if is_changed and not module.check_mode:
        if not file.parent.exists():
            os.umask(0o022)
            file.parent.mkdir(mode=0o700, parents=True)
            shutil.chown(file.parent, user, user)
        # Half a line would deny someone else. The file may lack its last line break. Without any data, `cat` would
        # read the terminal of ssh.
        script = '{ touch "$0" && cat "$0" -; } >"$0.new" && sync "$0.new" && mv "$0.new" "$0"'
        # A link in the node's directory must not lead root to another file.
        module.run_command(["runuser", "-u", user, "--", "sh", "-c", script, str(file)], data="\n" + "\n".join(missing), check_rc=True)
    module.exit_json(changed=is_changed, has_program=True, listed=listed)


if __name__ == "__main__":
    main()
