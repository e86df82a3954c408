"""Logins by file and by single sign-on, and the commands that use them."""

import hashlib
import json
import re
import shutil
import ssl
import struct
from pathlib import Path

import fleet
import kubectl
import programs
from processes import free_port
from programs import LINUX, PUBLIC, TESTS, WINDOWS, WINE, WORK, eventually, run

STORED = fleet.LOGINS / "logins/example.com.join"
SIGNER_CONFIG = f"""
[sso]
issuer = "https://id.example.com"
client_id = "mesh"
domain = "example.com"
proxies = ["{fleet.PROXY}"]
ca = "{WORK}/web-ca.pem"
ssh_ca_file = "{WORK}/ssh-ca.key"

[[sso.group]]
name = "ops"
claims = {{ groups = "platform-ops" }}
"""
# The provider has port 443.
SITE = "proxy.example.com:4443"
PROXY_CONFIG = f"""
[[ingress]]
kind = "sites"
listen = "0.0.0.0:4443"
tls = {{ cert = "{WORK}/web.pem", key = "{WORK}/web.key" }}
open = true

[[site]]
name = "proxy.example.com"
path = "/.well-known/mesh"
agent = "signer"
target = "service:sso"
"""
NEW_CERTIFICATE = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]


class ByFile(fleet.Case):
    def test_login_and_logout(self):
        self.assert_contains(self.mesh("login", "alice.join").out, "as alice", programs.windows_path(STORED))
        (self.dir / "alice.join").unlink()
        self.assertEqual([login["user"] for login in json.loads(self.mesh("login", "--list", "--json").out)], ["alice"])
        forward = self.start(*WINDOWS, "forward", f"{(port := free_port())}:linux/{self.serve().address}")
        forward.wait_for("ready: ")
        self.connect(port)
        self.mesh("logout")
        self.assertFalse(STORED.exists())
        self.assertIn("login", self.mesh("forward", "0:linux/127.0.0.1:22", status=2).err)

    def test_missing_file_is_no_address(self):
        for path in (r"C:\missing\alice", r"keys\alice"):
            with self.subTest(path):
                self.assert_contains(self.mesh("login", path, status=2).err, path, "does not exist")

    def test_login_is_renewed(self):
        due = fleet.bundle("user", "bob", self.dir, is_due=True)
        self.mesh("login", due.name)

        def assert_renewed():
            self.mesh("agents")
            self.assertNotEqual(fleet.serial(STORED), fleet.serial(due))

        eventually(assert_renewed)
        renewed = fleet.serial(STORED)
        self.mesh("certs", "renew")
        self.assertNotEqual(fleet.serial(STORED), renewed)

    def test_commands_that_ask_a_proxy(self):
        self.mesh("login", programs.windows_path(self.dir / "alice.join"))
        server = self.serve()
        self.connect(self.port_to(server.address, "linux"))
        for command, expected in [
            ("status", "proxy proxy-1 of example.com"),
            ("agents", "linux"),
            ("services --agent linux", "discard"),
            ("peers", "no other proxy"),
            ("routes linux", "proxy-1"),
            ("streams", server.address),
            (f"explain linux {server.address}", "reachable"),
            ("certs deny user:mallory", "denied at proxy-1"),
        ]:
            with self.subTest(command):
                self.assertIn(expected, self.mesh(*command.split()).out)
        watch = self.start(*WINDOWS, "agents", "--watch")
        watch.wait_for("linux")
        watch.press_ctrl_c()
        watch.assert_exits()

    def test_kube_login(self):
        self.enterContext(kubectl.installed())
        self.start_agent_in_a_pod()
        self.mesh("login", "alice.join")
        printed = self.mesh("kube", "login", self.name).out
        file = programs.linux_path(re.search(r"stored in (C:.*?): ", printed)[1])
        self.assertEqual(file, programs.DRIVE_C / "users/root/.kube/config")

        # kubectl is a program for Linux, so it starts the plugin through Wine.
        config = json.loads(run("kubectl", "config", "view", "--raw", "--output=json", KUBECONFIG=str(file)).out)
        plugin = config["users"][0]["user"]["exec"]
        plugin.update(command=WINE[0], args=[*WINE[1:], plugin["command"], *plugin["args"]])
        (self.dir / "kubeconfig").write_text(json.dumps(config))
        path = f"/client/{self.name}/http/service:kube/api"
        answer = run("kubectl", "get", "--raw", path, KUBECONFIG=str(self.dir / "kubeconfig"))
        self.assertEqual(json.loads(answer.out)["Impersonate-User"], ["mesh:alice"])

        # Windows separates the files with semicolons.
        (self.dir / "second").write_bytes(file.read_bytes())
        files = ";".join(programs.windows_path(self.dir / name) for name in ("first", "second"))
        self.assertIn(
            programs.windows_path(self.dir / "second"), self.mesh("kube", "login", self.name, KUBECONFIG=files).out
        )

    def start_agent_in_a_pod(self):
        """Starts an agent on Linux beside a fake API server. /run belongs to the namespaces of the tests."""
        account = Path("/run/secrets/kubernetes.io/serviceaccount")
        account.mkdir(parents=True)
        extensions = ["-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1"]
        run(*NEW_CERTIFICATE, "-subj", "/CN=api", "-keyout", "api.key", "-out", "api.crt", *extensions, cwd=self.dir)
        (account / "ca.crt").write_bytes((self.dir / "api.crt").read_bytes())
        (account / "token").write_text("agent-token")
        (account / "namespace").write_text("mesh")
        self.start("python3", TESTS / "system/login/kube_api.py", 6443).wait_for("listening")
        fleet.bundle("agent", self.name, self.dir)
        self.write_config('[[kubernetes.access]]\nwho = ["user:alice"]\ngroups = ["admins"]')
        pod = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "6443"}
        self.start(*LINUX, "--config", "agent.toml", **pod).wait_for("connected to a proxy")


class SingleSignOn(fleet.Case):
    def test_login_with_the_browser_and_the_roots_of_the_system(self):
        self.start_provider()
        self.assertIn("certificate", self.mesh("login", SITE, status=1).err)
        self.add_root_certificate(WORK / "web-ca.pem")

        # Wine passes an address to xdg-open, but its mounts lack Chromium.
        opened = WORK / "opened"
        (WORK / "bin/xdg-open").write_text(f'#!/bin/sh\nprintf %s "$1" >{opened}.new && mv {opened}.new {opened}\n')
        (WORK / "bin/xdg-open").chmod(0o755)
        login = self.start(*WINDOWS, "login", SITE)
        login.wait_for("https://id.example.com/")
        url = eventually(opened.read_text)
        self.assertIn(url, login.output().split())
        run(TESTS / "sso/browser.py", url, PERSON="bob")
        self.assertIn("You are logged in", (WORK / "home/page.txt").read_text())
        login.assert_exits()
        self.assert_contains(login.output(), "as sso-bob", "groups: ops")
        self.assertIn("reachable", self.mesh("explain", "linux", self.serve().address).out)
        self.check_ssh_certificate()

    def check_ssh_certificate(self):
        key = STORED.with_suffix(".ssh")
        # The ssh of Windows refuses a key that others can read.
        self.assertEqual(key.stat().st_mode & 0o007, 0)
        self.assert_contains(run("ssh-keygen", "-L", "-f", f"{key}.pub").out, "user:sso-bob", "group:ops")
        command, certificate = (line.strip() for line in self.mesh("ssh-config").out.splitlines()[-2:])
        self.assertEqual(certificate, 'CertificateFile "' + programs.windows_path(key).replace("\\", "/") + '"')

        ssh = programs.PROGRAM.with_name("ssh.exe")
        shutil.copy(programs.compiled("arguments"), ssh)
        self.addCleanup(ssh.unlink)
        passed = self.mesh("ssh", "-t", "deploy@linux", "echo a b", status=7).out.splitlines()
        self.assertEqual(passed, ["-o", certificate, "-o", command, "-t", "deploy@linux.example.com", "echo a b"])
        self.mesh("logout")
        self.assertEqual(list(key.parent.glob("*.ssh*")), [])

    def start_provider(self):
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "ssh-ca.key")
        run(*NEW_CERTIFICATE, "-subj", "/CN=Web CA", "-keyout", "web-ca.key", "-out", "web-ca.pem")
        run(
            *(*NEW_CERTIFICATE, "-subj", "/CN=web", "-keyout", "web.key", "-out", "web.pem"),
            *("-CA", "web-ca.pem", "-CAkey", "web-ca.key", "-addext", "basicConstraints=CA:FALSE"),
            *("-addext", "subjectAltName=DNS:id.example.com,DNS:proxy.example.com"),
        )
        public_key = run("openssl", "x509", "-in", fleet.CA / "ca.pem", "-noout", "-pubkey").stdout
        pin = hashlib.sha256(run("openssl", "pkey", "-pubin", "-outform", "der", stdin=public_key).stdout).hexdigest()
        redirect = f"http://127.0.0.1:7446/mesh/{pin[:32]}"
        self.start(*PUBLIC, "nodejs", TESTS / "sso/provider.mjs", WORK / "web.pem", WORK / "web.key", redirect)
        curl = ["curl", "--fail", "--silent", "--show-error", "--cacert", "web-ca.pem"]
        eventually(lambda: run(*curl, "https://id.example.com/jwks"))
        (WORK / "signer.d/sso.toml").write_text(SIGNER_CONFIG)
        (WORK / "proxy.d/sso.toml").write_text(PROXY_CONFIG)
        eventually(lambda: run(*curl, f"https://{SITE}/.well-known/mesh"))

    def add_root_certificate(self, file):
        """Windows stores a certificate in the registry, as its property 32. Wine's certutil is a stub."""
        certificate = ssl.PEM_cert_to_DER_cert(file.read_text())
        blob = struct.pack("<III", 32, 1, len(certificate)) + certificate
        thumbprint = hashlib.sha1(certificate).hexdigest().upper()
        key = rf"HKCU\Software\Microsoft\SystemCertificates\Root\Certificates\{thumbprint}"
        run(*WINE, "reg", "add", key, "/v", "Blob", "/t", "REG_BINARY", "/d", blob.hex(), "/f")
