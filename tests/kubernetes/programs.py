"""Runs programs in a temporary directory, each as a person with a home directory of their own."""

import atexit
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import processes

PATIENCE_SECONDS = 150
SHELL = ["bash", "-e", "-o", "pipefail", "-c"]

WORK = Path(tempfile.mkdtemp(prefix="mesh-kubernetes-"))
atexit.register(shutil.rmtree, WORK)
(WORK / "bin").mkdir()
(WORK / "bin/mesh").symlink_to(os.environ["MESH_TEST_NODE"])


def eventually(check):
    return processes.eventually(check, PATIENCE_SECONDS, pause_seconds=0.5)


class Process(processes.ProcessGroup):
    """A shell command in the background, with an open standard input. Leaving a `with` block kills it."""

    def __init__(self, script, env, directory):
        super().__init__([*SHELL, script], WORK, PATIENCE_SECONDS, cwd=directory, env=env, stdin=subprocess.PIPE)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()


class Person:
    """Runs commands without the logins, kubeconfig and variables of the account that runs the tests."""

    def __init__(self, name, directory=WORK, **variables):
        self.directory = directory
        home = WORK / "home" / name
        home.mkdir(parents=True)
        self.env = {"HOME": str(home), "PATH": f"{WORK}/bin:{os.environ['PATH']}", **variables}
        # Nodes of the same name in different tests must not share their state.
        self.env.setdefault("STATE_DIRECTORY", "/dev/null/state")

    def attempt(self, script, stdin=""):
        return subprocess.run(
            ["timeout", str(PATIENCE_SECONDS), *SHELL, script],
            cwd=self.directory,
            env=self.env,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
        )

    def run(self, script, stdin=""):
        """Returns the standard output of a command that must succeed."""
        result = self.attempt(script, stdin)
        assert result.returncode == 0, f"`{script}` exited with {result.returncode}:\n{result.stdout}{result.stderr}"
        return result.stdout

    def json(self, script):
        return json.loads(self.run(script))

    def start(self, script):
        return Process(script, self.env, self.directory)
