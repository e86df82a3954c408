"""An agent on Windows, in a console."""

import json
import socket
import tarfile

import fleet
import targets
from processes import free_port
from programs import WINDOWS, eventually, windows_path


class Identity(fleet.Case):
    def test_join_file_and_flags(self):
        join = fleet.bundle("agent", self.name, self.dir)
        server = self.serve()
        agent = self.start(*WINDOWS, "--join", windows_path(join), "--allow", server.address)
        agent.wait_for("connected to a proxy")
        self.assertEqual([session["transport"] for session in fleet.assert_agent(self.name)], ["udp"])
        self.connect(self.port_to(server.address))
        self.assertRaises(ConnectionResetError, targets.assert_port_echoes, self.port_to(self.serve().address))
        agent.wait_for("not_allowed")
        self.assertNotIn("\x1b", agent.output())

    def test_enrolment_survives_a_restart(self):
        file = fleet.bundle("enrol", self.name, self.dir)
        command = [*WINDOWS, "--join", file.name, "--state-dir", "saved état", "--allow", "127.0.0.1:*"]
        agent = self.start(*command)
        eventually(lambda: fleet.assert_agent(f"{self.name}-*"))
        name = fleet.ask("agents", f"{self.name}-*")["agents"][0]["name"]
        self.assertTrue((self.dir / "saved état" / f"enrolled-{self.name}.join").exists())
        agent.press_ctrl_c()
        agent.assert_exits()
        self.start(*command).wait_for(f"agent started agent={name}")
        self.assert_agent_serves(name)

    def test_renewal_replaces_the_file_and_keeps_streams(self):
        join = fleet.bundle("agent", self.name, self.dir)
        agent = self.start_agent()
        stream = self.connect(self.port_to(self.serve().address))
        (self.dir / "due").mkdir()
        due = fleet.bundle("agent", self.name, self.dir / "due", is_due=True)
        earlier = [fleet.serial(join), fleet.serial(due)]
        due.replace(join)
        eventually(lambda: self.assertNotIn(fleet.serial(join), earlier))
        agent.wait_for("renewed")
        targets.assert_echoes(stream)
        self.assertEqual([file.name for file in self.dir.glob("*.join*") if "alice" not in file.name], [join.name])
        agent.kill()
        self.start_agent()
        self.assert_agent_serves()

    def test_renewal_at_the_start(self):
        join = fleet.bundle("agent", self.name, self.dir, is_due=True)
        earlier = fleet.serial(join)
        self.start_agent()
        eventually(lambda: self.assertNotEqual(fleet.serial(join), earlier))
        self.assert_agent_serves()


class Targets(fleet.Case):
    def test_localhost_reaches_both_families(self):
        self.start_agent()
        for host in ("127.0.0.1", "::1"):
            with self.subTest(host):
                self.connect(self.port_to(f"localhost:{self.serve(host=host).port}"))
        self.connect(self.port_to(self.serve(host="::1").address))
        udp = self.closing(targets.UdpEcho()).address.replace("127.0.0.1", "localhost")
        port = self.port_to(f"udp:{udp}")
        client = self.closing(socket.socket(type=socket.SOCK_DGRAM))
        eventually(lambda: targets.assert_udp_echoes(client, port))

    def test_services_and_health_checks(self):
        web_port, echo_port = free_port(), free_port()
        agent = self.start_agent(f"""
            [[service]]
            name = "web"
            address = "localhost:{web_port}"
            protocol = "http"
            check = "/health"

            [[service]]
            name = "echo"
            address = "127.0.0.1:{echo_port}"
            check = "tcp"
        """)

        def assert_failing(*names):
            failing = fleet.ask("services", "--agent", self.name).get("failing", [])
            self.assertCountEqual([service["name"] for service in failing], names)

        eventually(lambda: assert_failing("web", "echo"))
        agent.wait_for("refused the agent's connection")
        self.serve(targets.hello, port=web_port)
        self.serve(port=echo_port)
        eventually(assert_failing)
        self.assertEqual(targets.get(f"http://127.0.0.1:{self.port_to('service:web')}/"), "hello")
        self.connect(self.port_to("service:echo"))


class Operation(fleet.Case):
    def start_with_admin(self, auth=""):
        self.admin, self.metrics = (f"127.0.0.1:{free_port()}" for _ in range(2))
        return self.start_agent(f'[admin]\nlisten = "{self.admin}"\n{auth}\n[metrics]\nlisten = "{self.metrics}"')

    def test_changed_file_is_reloaded(self):
        first, second = self.serve(), self.serve()
        agent = self.start_agent(allow=[first.address])
        stream = self.connect(self.port_to(first.address))
        port = self.port_to(second.address)
        self.assertRaises(ConnectionResetError, targets.assert_port_echoes, port)

        (self.dir / "agent.toml").write_text("[agent")
        agent.wait_for("agent.toml:1")
        targets.assert_echoes(stream)

        self.write_config(allow=[first.address, second.address])
        agent.wait_for("changed: agent.allow")
        targets.assert_port_echoes(port)
        targets.assert_echoes(stream)

    def test_several_shards(self):
        self.start_agent("[quic]\nshards = 2")
        self.assert_agent_serves()

    def test_metrics_and_status_page(self):
        self.start_with_admin()
        self.assert_agent_serves()
        metrics = targets.get(f"http://{self.metrics}/metrics")
        self.assert_contains(metrics, "mesh_agent_connected_proxies 1", 'mesh_agent_dials_total{result="ok"} 1')
        targets.get(f"http://{self.metrics}/readyz")
        self.assertIn("<title>", targets.get(f"http://{self.admin}/"))
        status = json.loads(self.mesh("status", "--json", f"--admin=http://{self.admin}").out)
        self.assertEqual((status["name"], status["state"], status["problems"]), (self.name, "connected", []))

    def test_changes_need_a_token(self):
        self.start_with_admin()
        refused = self.mesh("drain", f"--admin=http://{self.admin}", status=1)
        self.assertIn("admin.auth", refused.err)

    def test_commands_for_the_admin_listener(self):
        (self.dir / "tokens.txt").write_text("operator:0123456789abcdef0123\n")
        agent = self.start_with_admin('auth = { tokens_file = "tokens.txt" }')
        admin = (f"--admin=http://{self.admin}", "--token-file=tokens.txt")
        self.assertIn("debug", self.mesh("log-level", "debug", *admin).out)
        self.mesh("debug", "bundle", "--output", "débogage 1.tar.gz", *admin)
        with tarfile.open(self.dir / "débogage 1.tar.gz") as archive:
            self.assertNotIn("\\", "".join(archive.getnames()))
            contents = b"".join(archive.extractfile(entry).read() for entry in archive if entry.isfile())
        self.assertIn(b"mesh_agent_connected_proxies", contents)
        self.assertNotIn(b"PRIVATE KEY", contents)
        self.mesh("drain", "--wait", *admin)
        agent.assert_exits()

    def test_ctrl_c_drains(self):
        agent = self.start_agent()
        stream = self.connect(self.port_to(self.serve().address))
        agent.press_ctrl_c()
        eventually(lambda: fleet.assert_agent(self.name, "leaving"))
        targets.assert_echoes(stream)
        stream.close()
        agent.assert_exits()

    def test_admin_port_in_use_is_refused(self):
        self.start_with_admin()
        self.assert_contains(self.mesh("--config", "agent.toml", status=1).err, "127.0.0.1:", fleet.PORT_IN_USE)

    def test_doctor(self):
        fleet.bundle("agent", self.name, self.dir)
        self.write_config()
        findings = json.loads(self.mesh("doctor", "--json", "--config", "agent.toml").out)["findings"]
        passed = {finding["check"] for finding in findings if finding["state"] == "ok"}
        self.assertLessEqual({"certificate", "proxy", "transport", "clock"}, passed, findings)
