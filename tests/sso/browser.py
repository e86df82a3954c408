#!/usr/bin/python3
"""A person at Chromium, for $BROWSER: browser.py URL [USER_CODE]

Submits each form with $PERSON as name and password, and saves the text of the first page without a form as ~/page.txt.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PATIENCE_SECONDS = 240
# The DevTools protocol uses the descriptors 3 and 4. The profile does not know the tests' authority.
CHROMIUM = """exec chromium --headless --no-sandbox --disable-gpu --no-first-run --disable-background-networking \
    --disable-component-update --ignore-certificate-errors --remote-debugging-pipe --user-data-dir="$TMPDIR" \
    3<&0 4>&1 </dev/null >"$HOME/chromium.log" 2>&1"""
# Returns the text of the last page, and nothing before that.
STEP = """(person, code) => {
    if (document.readyState != 'complete' || location.href == 'about:blank' || window.isSubmitted) return;
    if (!document.forms.length) return document.body.innerText;
    for (const input of document.querySelectorAll('input[type=text], input[type=password]')) {
        input.value = input.name == 'user_code' ? code : person;
    }
    window.isSubmitted = true;
    document.querySelector('button[type=submit]')?.click();
}"""


class Chromium:
    def __init__(self, process):
        self.process = process
        self.calls = 0

    def call(self, method, session=None, **params):
        """Returns the result, which is empty if a navigation has interrupted the call."""
        self.calls += 1
        call = {"id": self.calls, "method": method, "params": params} | ({"sessionId": session} if session else {})
        self.process.stdin.write(json.dumps(call).encode() + b"\0")
        self.process.stdin.flush()
        while (message := self.receive()).get("id") != self.calls:
            pass
        return message.get("result", {})

    def receive(self):
        message = bytearray()
        while (byte := self.process.stdout.read(1)) != b"\0":
            if not byte:
                sys.exit("Chromium has ended: see ~/chromium.log")
            message += byte
        return json.loads(message)


def visit(chromium, url, code=""):
    target = chromium.call("Target.createTarget", url=url)["targetId"]
    session = chromium.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]

    def evaluate(expression):
        return chromium.call("Runtime.evaluate", session, expression=expression).get("result", {}).get("value")

    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (text := evaluate(f"({STEP})(...{json.dumps([os.environ['PERSON'], code])})")):
        if time.monotonic() > deadline:
            return f"stuck at {evaluate('location.href')}: {evaluate('document.body.innerText')}"
        time.sleep(0.05)
    return text


def main():
    page = Path.home() / "page.txt"
    page.unlink(missing_ok=True)
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile,
        subprocess.Popen(
            ["sh", "-c", CHROMIUM], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | {"TMPDIR": profile}
        ) as process,
    ):
        page.write_text(visit(Chromium(process), *sys.argv[1:]) + "\n")


if __name__ == "__main__":
    main()
