"""Runs programs, writes their files, and waits for them."""

import os
import subprocess
from pathlib import Path

import network
from processes import ProcessGroup, eventually

PATIENCE_S = 120


def until(what, condition):
    def check():
        if not condition():
            raise TimeoutError(f"waited {PATIENCE_S} s until {what() if callable(what) else what}")

    eventually(check, PATIENCE_S, pause_seconds=0.5, retry_on=(TimeoutError,))


def replace(path, text):
    """Writes a file in one step."""
    Path(f"{path}.next").write_text(text)
    os.chmod(f"{path}.next", 0o600)
    os.rename(f"{path}.next", path)


def run(*command, **options):
    finished = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False, **options)
    if finished.returncode:
        raise RuntimeError(f"{command} failed: {finished.stdout}{finished.stderr}")
    return finished.stdout


def spawn(host, log, *command):
    return ProcessGroup([*network.on(host), *command], Path(f"{log}.log"), PATIENCE_S).child
