"""Tests the site of `deploy/manual/build` below a path, as GitHub Pages serves it."""

import json
import os
import re
import subprocess
import threading
import unittest
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from browser import CHROMIUM, PATIENCE_SECONDS, Chromium
from links import Page, broken_links
from processes import eventually

ROOT = Path(__file__).resolve().parents[2]
BASE = "/mesh/"
REPOSITORY = "https://git.example.com/owner/mesh"
# A query, and a section that must be among its first ten results.
SEARCHES = {
    "quic.stream_window": "reference/config.html#quic",
    "share_acme_keys": "reference/config.html#proxy",
    "copy_headers": "reference/config.html#site",
    "502": "operate/troubleshooting.html#what-does-this-error-mean",
    "MeshShardBusy": "ALERTS.html#meshshardbusy",
    "revoke certificate": "guides/certificates.html#revoke-a-certificate",
}


class BuildError(Exception):
    pass


def build(work: Path, *options: str | Path) -> Path:
    site = work / BASE.strip("/")
    command = [ROOT / "deploy/manual/build", "--output", site, "--base", BASE, "--ref", "v1", *options]
    environment = os.environ | {"MESH_REPOSITORY_URL": REPOSITORY}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if result.returncode:
        raise BuildError(result.stderr)
    return site


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


class Tab:
    def __init__(self, chromium: Chromium, url: str) -> None:
        target = chromium.call("Target.createTarget", url=url)["targetId"]
        session = chromium.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        self.call = partial(chromium.call, session=session)
        self.wait_for(f"location.href == '{url}' && document.readyState == 'complete'")

    def evaluate(self, expression: str) -> Any:
        return self.call("Runtime.evaluate", expression=expression, returnByValue=True).get("result", {}).get("value")

    def wait_for(self, expression: str) -> None:
        def check() -> None:
            assert self.evaluate(expression), expression

        eventually(check, PATIENCE_SECONDS, 0.05)

    def press(self, key: str) -> None:
        for event in ("keyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=event, key=key)

    def search(self, query: str) -> list[str]:
        self.press("Escape")
        self.press("/")
        self.call("Input.insertText", text=query)
        # The search starts when a key is released.
        self.press("End")
        self.wait_for(f"document.querySelector('#mdbook-searchresults-header').innerText.includes({json.dumps(query)})")
        return self.evaluate("[...document.querySelectorAll('#mdbook-searchresults a')].map(a => a.pathname + a.hash)")


class Manual(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls) -> None:
        cls.work = Path(cls.enterClassContext(TemporaryDirectory(ignore_cleanup_errors=True)))
        cls.site = build(cls.work)

    def open(self, page: str) -> Tab:
        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), partial(QuietHandler, directory=self.work)))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        environment = os.environ | {"HOME": str(self.work), "TMPDIR": str(self.work)}
        process = subprocess.Popen(["sh", "-c", CHROMIUM], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
        return Tab(Chromium(self.enterContext(process)), f"http://127.0.0.1:{server.server_port}{BASE}{page}")

    def test_links_have_targets(self) -> None:
        self.assertEqual(broken_links(self.site, BASE), [])

    def test_alert_rules_have_their_anchors(self) -> None:
        anchors = set(re.findall(r"docs/ALERTS\.md#([\w-]+)", (ROOT / "deploy/prometheus/alerts.yml").read_text()))
        self.assertTrue(anchors)
        self.assertEqual(anchors - Page(self.site / "ALERTS.html").anchors, set())

    def test_search_leads_to_the_page(self) -> None:
        tab = self.open("start/demo.html")
        for query, section in SEARCHES.items():
            with self.subTest(query):
                self.assertIn(BASE + section, tab.search(query)[:10])
        # This word is only in the hidden tests of a guide.
        self.assertIn("pgrep", (ROOT / "docs/guides/sso.md").read_text())
        self.assertNotIn("guides/sso.html", " ".join(tab.search("pgrep")))
        tab.search("agent offline")
        tab.press("Enter")
        tab.wait_for("document.querySelector(':target')?.innerText == 'An agent is offline'")


class PackagedManual(unittest.TestCase):
    def test_links_lead_to_the_package_or_the_repository(self) -> None:
        package = Path(self.enterContext(TemporaryDirectory()))
        build(package, "--markdown", package)
        checked = set()
        for page in package.rglob("*.md"):
            for link in re.findall(r"""(?:\]\(|src(?:set)?=")([^)"#\s]+)""", page.read_text()):
                if link.startswith(f"{REPOSITORY}/blob/v1/"):
                    checked.add(ROOT / link.removeprefix(f"{REPOSITORY}/blob/v1/"))
                elif "://" not in link:
                    checked.add((page.parent / link).resolve())
        self.assertEqual([file for file in checked if not file.exists()], [])
        self.assertLessEqual({ROOT / "CONTRIBUTING.md", package.resolve() / "CHANGELOG.md"}, checked)
        self.assertIn(f'git = "{REPOSITORY}.git"', (package / "docs/reference/library.md").read_text())


class SmallManual(unittest.TestCase):
    def setUp(self) -> None:
        self.work = Path(self.enterContext(TemporaryDirectory()))
        self.docs = self.work / "docs"
        self.docs.mkdir()
        pages = ["page.md", "other.md"]
        (self.docs / "README.md").write_text("## Part\n\n" + "".join(f"| [Page]({page}) |\n" for page in pages))
        for page in pages:
            (self.docs / page).touch()

    def build(self, text: str, *options: str | Path) -> Path:
        (self.docs / "page.md").write_text(text)
        return build(self.work, "--docs", self.docs, *options)

    def test_unlisted_page_fails(self) -> None:
        (self.docs / "new.md").touch()
        self.assertRaisesRegex(BuildError, "no row for new.md", self.build, "")

    def test_missing_page_fails(self) -> None:
        (self.docs / "other.md").unlink()
        self.assertRaisesRegex(BuildError, "other.md", self.build, "")

    def test_placeholder_outside_code_fails(self) -> None:
        self.assertRaisesRegex(BuildError, "<name>", self.build, "Write user:<name> here.")

    def test_broken_links_are_found(self) -> None:
        site = self.build('[a](README.md#part) [b](README.md#no) [c](no.md) ![d](no.png) <a href="/page.html">e</a>')
        expected = ["/page.html", "index.html#no", "no.html", "no.png"]
        self.assertEqual(broken_links(site, BASE), [f"page.html: {link}" for link in expected])

    def test_links_outside_code_lead_to_the_repository(self) -> None:
        page = self.build("[`a`](../README.md#limits) `[b](../b)`") / "page.html"
        self.assertIn(f"{REPOSITORY}/blob/v1/README.md#limits", Page(page).links)
        self.assertIn("[b](../b)", page.read_text())

    def test_api_documentation_is_included(self) -> None:
        api = self.work / "doc"
        self.assertRaisesRegex(BuildError, "run `cargo doc`", self.build, "", "--api", api)
        subprocess.run(["rustdoc", "-", "--crate-name", "node", "--out-dir", api], input=b"pub struct A;", check=True)
        site = self.build("", "--api", api)
        self.assertIn("api.html", Page(site / "toc.html").links)
        self.assertIn("api/node/index.html", Page(site / "api.html").links)
        self.assertTrue((site / "api/node/struct.A.html").is_file())
