"""An agent and a forward, both on Windows, while their network or their proxy fails."""

import contextlib
import os
import signal
import threading

import fleet
import targets
from programs import LINUX, PUBLIC, WINDOWS, WINE, WORK, eventually, run

QUICK_TIMERS = '[quic]\nkeepalive = "500ms"\nidle_timeout = "3s"'
SQUID = f"""
http_port {fleet.PROXY_HOST}:3128
auth_param basic program /usr/lib/squid/basic_ncsa_auth {WORK}/squid/passwords
acl users proxy_auth REQUIRED
http_access allow CONNECT users
http_access deny all
hosts_file {WORK}/squid/hosts
dns_nameservers 127.0.0.1
visible_hostname squid.test
pid_filename none
access_log none
cache_log /dev/null
netdb_filename none
pinger_enable off
max_filedescriptors 256
"""


class Network(fleet.Case):
    def open_stream(self, *arguments, **variables):
        self.forward = self.start_forward(
            WINDOWS, "--resume=1m", f"0:{self.name}/{self.serve().address}", *arguments, **variables
        )
        stream = self.connect(self.forward.port)
        # The first bytes can travel with the dial. These follow the `Ack`, without which the agent keeps no stream.
        targets.assert_echoes(stream)
        return stream

    @contextlib.contextmanager
    def traffic(self, stream):
        """Keeps bytes in flight during the block. None may be lost or repeated."""
        is_over, failures = threading.Event(), []

        def exchange():
            try:
                while not is_over.wait(0.01):
                    targets.assert_echoes(stream, os.urandom(20_000))
            except (AssertionError, OSError) as error:
                failures.append(error)

        thread = threading.Thread(target=exchange)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()
        self.assertEqual(failures, [], self.forward.output())
        targets.assert_echoes(stream)

    def firewall(self, *rules):
        """Filters what arrives at the proxies' host, so that the sender gets no error from its own."""
        chain = "\n".join(["type filter hook input priority 0", "iifname lo accept", *rules])
        run(*PUBLIC, "nft", "--file", "-", stdin=f"table inet test {{\nchain input {{\n{chain}\n}}\n}}\n".encode())
        self.addCleanup(self.restore_fleet)

    def open_firewall(self):
        run(*PUBLIC, "nft", "flush", "ruleset")

    def restore_fleet(self):
        self.open_firewall()
        self.assert_agent_serves("linux")

    def assert_transport(self, transport):
        self.assertIn(transport, [session["transport"] for session in fleet.assert_agent(self.name)])

    def test_stream_survives_the_loss_of_a_proxy(self):
        first, second = (f"{fleet.PROXY_HOST}:{port}" for port in (7444, 7445))
        lost = fleet.start_proxy("lost", 7444)
        self.addCleanup(lost.kill)
        fleet.bundle("agent", self.name, self.dir, proxy=first)
        agent = self.start_agent()
        stream = self.open_stream(f"--proxy={first},{second}")
        self.addCleanup(fleet.start_proxy("remaining", 7445, peer=first).kill)
        agent.wait_for("connected to a proxy", count=2)
        with self.traffic(stream):
            lost.kill()
            self.forward.wait_for("remaining")
        self.assertIn("resumed", run(*LINUX, "streams", "--identity=alice.join", f"--proxy={second}").out)

    def test_blocked_udp_falls_back_to_websocket(self):
        self.firewall("udp dport 7443 drop")
        agent = self.start_agent()
        agent.wait_for("connected over WebSocket")
        self.assert_transport("websocket")
        with self.traffic(self.open_stream()):
            self.assertIn("WebSocket", self.forward.output())

    def test_stream_survives_when_udp_becomes_blocked(self):
        self.start_agent()
        with self.traffic(self.open_stream()):
            self.firewall("udp dport 7443 reject")
            eventually(lambda: self.assert_transport("websocket"))

    def test_http_proxy_is_the_only_way_out(self):
        files = WORK / "squid"
        files.mkdir()
        (files / "squid.conf").write_text(SQUID)
        (files / "passwords").write_text("mesh:" + run("openssl", "passwd", "-apr1", "s3cret@squid").out)
        (files / "hosts").write_text(f"{fleet.PROXY_HOST} only-squid-knows.test\n")
        run("chmod", "-R", "a+rX", files)
        self.start(*PUBLIC, "squid", "-N", "-d1", "-f", files / "squid.conf").wait_for("Accepting HTTP")
        self.firewall("tcp dport 7443 drop")

        proxy = "only-squid-knows.test:7443"
        squid = f"http://mesh:s3cret%40squid@{fleet.PROXY_HOST}:3128"
        fleet.bundle("agent", self.name, self.dir, proxy=proxy)
        agent = self.start_agent('[quic]\ntransport = "websocket"', HTTPS_PROXY=squid)
        self.assertEqual(
            [session["remote"].split(":")[0] for session in fleet.assert_agent(self.name)], [fleet.PROXY_HOST]
        )
        self.open_stream(f"--proxy={proxy}", https_proxy=squid)
        self.assertNotIn("s3cret", agent.output())

        settings = r"HKCU\Software\Microsoft\Windows\CurrentVersion\Internet Settings"
        add = [*WINE, "reg", "add", settings, "/f", "/v"]
        self.addCleanup(run, *add, "ProxyEnable", "/t", "REG_DWORD", "/d", "0")
        run(*add, "ProxyEnable", "/t", "REG_DWORD", "/d", "1")
        run(*add, "ProxyServer", "/d", f"http=127.0.0.1:9;https={squid}")
        self.open_stream(f"--proxy={proxy}")

        service = fleet.bundle("agent", f"{self.name}b", self.dir, proxy=proxy)
        self.addCleanup(self.mesh, "setup", "remove", service.stem)
        self.mesh("setup", "agent", service.name, "--allow=127.0.0.1:*", f"--http-proxy={squid}")
        self.assert_agent_serves(service.stem)

    def test_stream_survives_a_new_address(self):
        def change_address(address):
            run("ip", "-4", "address", "flush", "dev", "eth0")
            run("ip", "address", "add", f"{address}/24", "dev", "eth0")

        def assert_new_address():
            self.assertIn("203.0.113.51:", str(fleet.assert_agent(self.name)))

        self.start_agent()
        self.addCleanup(self.restore_fleet)
        self.addCleanup(change_address, "203.0.113.50")
        with self.traffic(self.open_stream()):
            change_address("203.0.113.51")
            eventually(assert_new_address)

    def test_stream_survives_a_time_without_network(self):
        agent = self.start_agent(QUICK_TIMERS)
        self.addCleanup(self.restore_fleet)
        with self.traffic(self.open_stream()):
            run("ip", "link", "set", "eth0", "down")
            try:
                agent.wait_for("lost")
            finally:
                run("ip", "link", "set", "eth0", "up")

    def test_stream_survives_stopped_processes(self):
        # This is as close to a sleep as Wine gets: the proxy forgets the agent, whose timers are overdue afterwards.
        agent = self.start_agent(QUICK_TIMERS)
        with self.traffic(self.open_stream()):
            for process in (agent, self.forward):
                process.child.send_signal(signal.SIGSTOP)
            eventually(lambda: fleet.assert_agent(self.name, "gone"))
            for process in (agent, self.forward):
                process.child.send_signal(signal.SIGCONT)
