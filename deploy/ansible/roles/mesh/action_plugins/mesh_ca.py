"""Runs `mesh certs` on the controller, as the user of Ansible.

Unlike a task that is delegated to localhost, it is not affected by the inventory's variables for connections and `become`.
"""

from __future__ import annotations

import subprocess
from typing import Any

from ansible.plugins.action import ActionBase  # type: ignore[import-not-found]


class ActionModule(ActionBase):  # type: ignore[misc]
    _requires_connection = False

    def run(self, tmp: None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        program = str(self._task.args["program"])
        command = [program, "certs", *map(str, self._task.args["argv"])]
        text = str(self._task.args.get("stdin", ""))
        try:
            ended = subprocess.run(command, input=text, cwd=self._loader.get_basedir(), capture_output=True, encoding="utf-8", check=False)
        except OSError as error:
            return {"failed": True, "msg": f"cannot run {program} on the controller: {error.strerror}. Install it, or set mesh_command."}
        if ended.returncode:
            return {"failed": True, "msg": (ended.stdout + ended.stderr).strip()}
        return {"changed": False, "stdout": ended.stdout}
