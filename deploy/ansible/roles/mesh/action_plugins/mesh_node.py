"""Runs the module of the same name, and waits for the change that it has begun.

The change may break the connection, because that can lead through the very agent that restarts. Each query therefore uses a
new connection. That also shows `mesh-upgrade` that the host is still reachable, and lets the agent drain at once.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from ansible.errors import AnsibleError  # type: ignore[import-not-found]
from ansible.plugins.action import ActionBase  # type: ignore[import-not-found]

SCRIPT = Path(__file__).resolve().parents[1] / "files/mesh-upgrade"
# The unit's state comes first, because it records its result before it ends.
QUERY = """cd /var/lib/mesh-upgrade && { touch contact; sleep 0.5
echo "mesh-upgrade: $(systemctl is-active mesh-upgrade) $(cat result)"; cat output errors; }"""
SEE = "see `journalctl --identifier mesh-upgrade` on the host"


class ActionModule(ActionBase):  # type: ignore[misc]
    def run(self, tmp: None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        arguments = dict(self._task.args)
        if not self._task.check_mode:
            arguments["script"] = SCRIPT.read_text(encoding="utf-8")
        # The host may try a change, wait for contact, and then undo it, and restart each time.
        silence_seconds = 3 * int(arguments["wait_seconds"]) + 120

        result = self.run_module(arguments, task_vars)
        if result.get("is_busy"):
            # An interrupted run has left a change, during which the files and the binary say nothing.
            _, report = self.wait_for_outcome(silence_seconds)
            result = self.run_module(arguments, task_vars)
            if result.get("is_busy"):
                return {"failed": True, "msg": f"an earlier change has not ended: `systemctl stop mesh-upgrade` on the host undoes it\n{report}"}
        if self._task.check_mode or result.get("failed"):
            return result
        # The change has begun, so the connection may be lost already, and Ansible's own cleanup would fail later.
        with suppress(AnsibleError):
            self._remove_tmp_path(self._connection._shell.tmpdir)
        self._connection._shell.tmpdir = None

        outcome, report = self.wait_for_outcome(silence_seconds)
        del result["diff"]
        if outcome in ("succeeded", "postponed"):
            return {**result, "outcome": outcome, "msg": report}
        if outcome != "failed" and result["returning_access"]:
            report += "\nthis access has returned, or may have:\n  " + "\n  ".join(result["returning_access"])
        return {"failed": True, "changed": outcome != "undone", "msg": report}

    def run_module(self, arguments: dict[str, Any], task_vars: dict[str, Any] | None) -> dict[str, Any]:
        return dict(self._execute_module(module_name="mesh_node", module_args=dict(arguments), task_vars=task_vars))

    def wait_for_outcome(self, silence_seconds: int) -> tuple[str, str]:
        """Returns the result of `mesh-upgrade`, and its output."""
        last_contact = time.monotonic()
        while True:
            try:
                self._connection.reset()
                answer = self._low_level_execute_command(QUERY)
                _, has_answered, text = answer["stdout"].replace("\r", "").partition("mesh-upgrade: ")
                error = answer["stderr"]
            except AnsibleError as failure:
                has_answered, text, error = "", "", str(failure)
            head, _, report = text.partition("\n")
            if has_answered and len(head.split()) == 2:
                unit_state, outcome = head.split()
                if outcome == "waiting" or (outcome != "none" and unit_state == "inactive"):
                    return outcome, report.strip()
                if unit_state == "failed":
                    return "failed", f"{report}mesh-upgrade has failed: {SEE}"
                if unit_state != "inactive":
                    last_contact = time.monotonic()
            if time.monotonic() - last_contact > silence_seconds:
                return "lost", f"mesh-upgrade has not answered for {silence_seconds} s, and completes or undoes the change by itself: {SEE}\n{error}"
            time.sleep(0.5)
