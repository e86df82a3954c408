"""Files as Windows' programs write them, and the files of `mesh certs`."""

import codecs
import json

import fleet
from processes import free_port
from programs import LINUX, WINDOWS, eventually, run, windows_path

# The redirection of PowerShell 5 writes the first, its `-Encoding utf8` the second, and Notepad all.
ENCODINGS = {
    "UTF-16": (codecs.BOM_UTF16_LE, "utf-16-le"),
    "UTF-8 with BOM": (codecs.BOM_UTF8, "utf-8"),
    "UTF-16 BE": (codecs.BOM_UTF16_BE, "utf-16-be"),
    "UTF-8": (b"", "utf-8"),
}


def encoded(text, encoding):
    mark, codec = ENCODINGS[encoding]
    return mark + text.replace("\n", "\r\n").encode(codec)


class Encodings(fleet.Case):
    def save(self, name, text, encoding):
        (self.dir / name).write_bytes(encoded(text, encoding))

    def test_config_and_join_file(self):
        for number, encoding in enumerate(ENCODINGS):
            with self.subTest(encoding):
                join = fleet.bundle("agent", f"{self.name}-{number}", self.dir, is_due=True)
                earlier = fleet.serial(join)
                self.save(join.name, join.read_text(), encoding)
                config = f"# Größe\njoin = '{windows_path(join)}'\n[agent]\nallow = ['127.0.0.1:*']\n"
                self.save(f"{number}.toml", config, encoding)
                self.start(*WINDOWS, "--config", f"{number}.toml").wait_for("connected to a proxy")
                self.assert_agent_serves(join.stem)
                eventually(lambda join=join, earlier=earlier: self.assertNotEqual(fleet.serial(join), earlier))

    def test_files_and_input_of_users(self):
        identity = (self.dir / "alice.join").read_text()
        for encoding in ENCODINGS:
            with self.subTest(encoding):
                self.save("alice.join", identity, encoding)
                self.save("forwards", f"# Größe\n0:linux/{self.serve().address}\n", encoding)
                self.connect(self.start_forward(WINDOWS, "--file", "forwards").port)
                self.assertIn("alice", self.mesh("certs", "show", "alice.join").out)
                self.mesh("login", "-", stdin=encoded(identity, encoding))
                self.mesh("logout")

    def test_setup_from_standard_input(self):
        join = encoded(fleet.bundle("agent", self.name, self.dir).read_text(), "UTF-16")
        self.mesh("setup", "agent", "-", "--allow=127.0.0.1:22", "--dir=files", stdin=join)
        self.mesh("config", "check", "--config", rf"files\{self.name}.toml")

    def test_certificates_deny_list_and_tokens(self):
        run(*LINUX, "certs", "issue", "agent", self.name, "--dir", fleet.CA)
        texts = {name: (fleet.CA / name).read_text() for name in ("ca.pem", f"{self.name}.pem", f"{self.name}.key")}
        texts |= {"denied.txt": "proxy:stolen\n", "tokens.txt": "ops:0123456789abcdef\n"}
        for encoding in ("UTF-16", "UTF-8 with BOM"):
            with self.subTest(encoding):
                admin = f"127.0.0.1:{free_port()}"
                texts["agent.toml"] = f"""
                    role = "agent"
                    tls = {{ ca = "ca.pem", cert = "{self.name}.pem", key = "{self.name}.key", deny = "denied.txt" }}
                    agent = {{ proxies = "{fleet.PROXY}", allow = "127.0.0.1:22" }}
                    admin = {{ listen = "{admin}", auth = {{ tokens_file = "tokens.txt" }} }}
                """
                for name, text in texts.items():
                    self.save(name, text, encoding)
                agent = self.start(*WINDOWS, "--config", "agent.toml")
                agent.wait_for("connected to a proxy")
                self.mesh("status", f"--admin=http://{admin}", "--token-file=tokens.txt")
                agent.kill()

    def test_backslash_in_double_quotes_is_an_error(self):
        (self.dir / "agent.toml").write_text('join = "C:\\Users\\me\\a1.join"\n')
        refusal = self.mesh("config", "check", "--config", "agent.toml", status=2).err
        self.assert_contains(refusal, "agent.toml:1", "not valid TOML")


class Log(fleet.Case):
    def test_directory_in_place_of_the_file_is_named(self):
        fleet.bundle("agent", self.name, self.dir)
        (self.dir / "logs").mkdir()
        self.write_config("[log]\nfile = 'logs'")
        self.start(*WINDOWS, "--config", "agent.toml").wait_for("(log.file): is a directory")
        self.assert_agent_serves()


class Certs(fleet.Case):
    def test_authority_on_windows_issues_for_linux(self):
        directory = ["--dir", r"clés\my CA"]
        self.mesh("certs", "init", "--cluster", "example.org", *directory)
        self.assertIn("exists", self.mesh("certs", "init", "--cluster", "example.org", *directory, status=1).err)
        self.mesh("certs", "issue", "user", "carol", *directory)
        self.mesh("certs", "csr", "agent", "a1", "--cluster", "example.org", "--dir", "request")
        self.mesh("certs", "sign", r"request\a1.csr", *directory)
        for name in ("carol", "a1"):
            run("openssl", "verify", "-CAfile", "ca.pem", f"{name}.pem", cwd=self.dir / "clés/my CA")

        self.mesh("certs", "bundle", "proxy", "p1", "--output", "p 1.join", *directory)
        (self.dir / "printed.join").write_bytes(self.mesh("certs", "bundle", "proxy", "p2", *directory).stdout)
        for file in ("p 1.join", "printed.join"):
            run(*LINUX, "config", "check", "--join", file, cwd=self.dir)
        shown = json.loads(self.mesh("certs", "show", "--json", "p 1.join").out)
        self.assertEqual([certificate["kind"] for certificate in shown], ["proxy", "authority"])

        # Wine keeps a part of an access list as the mode of the file.
        for key in ("clés/my CA/ca.key", "clés/my CA/carol.key", "request/a1.key", "p 1.join"):
            self.assertEqual((self.dir / key).stat().st_mode & 0o007, 0, key)

    def test_config_init_writes_a_valid_config(self):
        join = fleet.bundle("agent", self.name, self.dir)
        (self.dir / "my config").mkdir()
        config = windows_path(self.dir / "my config/agent.toml")
        self.mesh("config", "init", "agent", "--join", join.name, "--allow=127.0.0.1:*", "--output", config)
        (self.dir / "shown.toml").write_text(self.mesh("config", "show", "--config", config).out)
        self.mesh("config", "check", "--config", "shown.toml")
        self.start(*WINDOWS, "--config", config).wait_for("connected to a proxy")
