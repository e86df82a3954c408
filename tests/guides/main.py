"""Runs the blocks of a page of the manual, and compares their output with the page's."""

import argparse
import os
import signal
import sys
import textwrap
import time
from pathlib import Path

import config
from hosts import ADDRESSES, PATIENCE, REPOSITORY, Host, NotYet, boot
from page import PageError, Step, read_steps
from processes import eventually

# The page that builds the installation of the guides.
FLEET = REPOSITORY / "tests/guides/fleet.md"
PEBBLE = '"https://203.0.113.1:14000/dir"'


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/guides/run", description=__doc__)
    parser.add_argument("page", type=Path)
    parser.add_argument("--work", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--check", action="store_true", help="only check that each block is marked")
    parser.add_argument("--keep-going", action="store_true", help="continue after a failure, and wait only 5 s")
    parser.add_argument("--timeout", type=int, default=20, help="the seconds to wait for expected output")
    arguments = parser.parse_args()

    steps = read_steps(arguments.page)
    for step in steps:
        if not set(step.hosts) <= ADDRESSES.keys():
            raise PageError(f"{step.location}: unknown host in {step.hosts}: use {', '.join(ADDRESSES)}")
    print(f"{arguments.page}: {len(steps)} steps")
    if arguments.check:
        return
    if not any(step.action == "run" for step in steps):
        raise PageError(f"{arguments.page}: no command runs, so the page would pass with any program")

    is_guide = arguments.page.resolve().parent.parts[-2:] in (("docs", "guides"), ("docs", "operate"))
    setup = read_steps(FLEET) if is_guide else []
    binary = Path(os.environ.get("MESH_TEST_NODE", REPOSITORY / "target/debug/mesh"))
    started = time.monotonic()
    names = sorted({name for step in setup + steps for name in step.hosts})
    hosts = boot(arguments.work, binary, names, installed=is_guide)

    failures = []
    for step in setup + steps:
        draft = arguments.keep_going and step not in setup
        try:
            for name in step.hosts:
                output = perform(step, hosts[name], max(step.timeout or 0, 5 if draft else arguments.timeout))
                if step not in setup:
                    print(f"ok {step.location} on {name}, at {time.monotonic() - started:.1f} s")
                    print(textwrap.indent(output, "    "), end="")
        except PageError as error:
            print(f"FAILED {step.location} on {name}\n{textwrap.indent(step.text, '  $ ')}{error}")
            failures.append(step.location)
            if not draft:
                break
    if not failures:
        failures += [f"the status on {name}" for name, host in hosts.items() if not ends_ok(host, arguments.timeout)]
    failures += [f"a panic on {name}" for name, host in hosts.items() if "panicked" in host.journal()]
    if failures:
        for name, host in hosts.items():
            print(f"--- logs of {name}\n{host.journal('--lines=15')}", *(job.output() for job in host.background))
        raise PageError(f"failed: {', '.join(failures)}")
    print(f"passed in {time.monotonic() - started:.1f} s")


def ends_ok(host: Host, timeout: int) -> bool:
    """Waits until no node on the host reports a problem."""
    command = ["bash", "/fixtures/repository/tests/guides/status.sh"]
    try:
        output = eventually(lambda: host.as_root(*command).must(), timeout, retry_on=(PageError,))
    except PageError as error:
        print(f"FAILED the status on {host.name}\n{error}")
        return False
    print(textwrap.indent(output, f"status on {host.name}: "), end="")
    return True


def perform(step: Step, host: Host, timeout: int) -> str:
    text = step.text.replace('"letsencrypt"', PEBBLE).replace(" --email ", f" --acme {PEBBLE} --email ")
    match step.action:
        case "write":
            host.write(step.path, text)
        case "add to":
            host.write(step.path, f"{host.read(step.path)}\n{text}")
        case "change in":
            host.write(step.path, config.change(host.read(step.path), text))
        case "stop":
            while host.background:
                job = host.background.pop()
                job.send(signal.SIGINT)
                job.wait()
        case _:
            return (start if "background" in step.options else run)(step, text, host, timeout)
    if step.path.startswith("/etc/mesh/"):
        # Each node notices the file at another moment, and the balancer may send the next request to any proxy.
        host.as_root("bash", "/fixtures/repository/tests/guides/reload.sh").must()
    return ""


def run(step: Step, script: str, host: Host, timeout: int) -> str:
    first_failure = ""

    def attempt() -> str:
        nonlocal first_failure
        process = host.shell(script, save_state=True)
        status, output = process.wait(max(timeout, PATIENCE)), process.output()
        if (status != 0) != ("fails" in step.options):
            failure = f"unexpected exit status {status}\n{output}"
        elif line := step.missing_line(output):
            failure = f"no line matches `{line}` in:\n{output}"
        else:
            return output
        first_failure = first_failure or failure
        raise NotYet(failure if failure == first_failure else f"{first_failure}\nlast attempt: {failure}")

    return eventually(attempt, timeout if "retry" in step.options else 0, retry_on=(NotYet,))


def start(step: Step, script: str, host: Host, timeout: int) -> str:
    job = host.shell(script)
    host.background.append(job)

    def check() -> str:
        status, output = job.child.poll(), job.output()
        if status and "fails" not in step.options:
            raise PageError(f"unexpected exit status {status}\n{output}")
        if line := step.missing_line(output):
            raise NotYet(f"no line matches `{line}` in:\n{output}")
        return output

    # Gives a block without expected output the time to fail.
    time.sleep(0.2)
    return eventually(check, timeout, retry_on=(NotYet,))


if __name__ == "__main__":
    try:
        main()
    except PageError as error:
        sys.exit(str(error))
