"""Gives the program for Windows a kubectl.exe, whose work the kubectl of Linux does. See kubectl.c."""

import contextlib
import re
import shutil
import threading

from programs import DRIVE_C, PROGRAM, compiled, linux_path, run

EXCHANGE = DRIVE_C / "kubectl"


@contextlib.contextmanager
def installed():
    EXCHANGE.mkdir(exist_ok=True)
    program = PROGRAM.with_name("kubectl.exe")
    shutil.copy(compiled("kubectl"), program)
    stopped = threading.Event()
    thread = threading.Thread(target=serve, args=[stopped])
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
        program.unlink()


def serve(stopped):
    request = EXCHANGE / "request"
    while not stopped.wait(0.01):
        if not request.exists():
            continue
        arguments = request.read_bytes().decode("utf-16-le").split("\0")[:-1]
        request.unlink()
        result = run("kubectl", *map(with_linux_path, arguments), status=None)
        response = EXCHANGE / "response.new"
        response.write_bytes(bytes([result.returncode]) + (result.stderr if result.returncode else result.stdout))
        response.rename(EXCHANGE / "response")


def with_linux_path(argument):
    """Translates only the files that kubectl opens. It stores other paths as they are."""
    file = re.fullmatch(r"(--kubeconfig|--certificate-authority)=(.*)", argument)
    return f"{file[1]}={linux_path(file[2])}" if file else argument
