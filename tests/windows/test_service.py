"""The life of an agent as a service. Wine neither restarts a service nor runs it under its account."""

import json
import os
import re
import shutil
import signal

import fleet
import programs
import targets
from programs import DRIVE_C, PROGRAM, WINDOWS, WINE, eventually, run, windows_path

INSTALLED = DRIVE_C / "Program Files/mesh/mesh.exe"
DATA = DRIVE_C / "ProgramData/mesh"


class ServiceCase(fleet.Case):
    def setUp(self):
        super().setUp()
        self.service = f"mesh-{self.name}"
        self.config = DATA / self.name / f"{self.name}.toml"
        self.key = DATA / self.name / f"state/{self.name}.join"
        self.log = DATA / self.name / "log/mesh.log"
        self.addCleanup(self.mesh, "setup", "remove", self.name, status=None)

    def set_up_service(self, *arguments, role="agent", **options):
        if not (join := self.dir / f"{self.name}.join").exists():
            fleet.bundle(role, self.name, self.dir, **options)
        return self.mesh("setup", "agent", join.name, "--allow", "127.0.0.1:*", *arguments)

    def sc(self, verb, **options):
        return run(*WINE, "sc", verb, self.service, **options).out

    def assert_state(self, state):
        self.assertRegex(self.sc("query"), rf"STATE +: \d +{state}")

    def process_id(self):
        return int(run("pgrep", "--full", rf"mesh\.exe.*{self.name}\.toml").out)

    def assert_logged(self, text):
        eventually(lambda: self.assertIn(text, self.log.read_text()))


class Service(ServiceCase):
    def test_setup_repeat_and_remove(self):
        web = self.serve(targets.hello)
        arguments = ["--service", f"web=http://{web.address}"]
        printed = self.set_up_service(*arguments).out
        self.assert_contains(printed, f"{self.service} is running", windows_path(self.log))
        self.assert_state("RUNNING")
        self.assertTrue(INSTALLED.read_bytes() == PROGRAM.read_bytes())
        settings = run(*WINE, "reg", "query", rf"HKLM\System\CurrentControlSet\Services\{self.service}").out
        self.assert_contains(settings, rf"NT SERVICE\{self.service}", f'"{windows_path(INSTALLED)}" --config')
        self.assertRegex(settings, r"Start +REG_DWORD +0x2")
        self.assert_agent_serves()
        self.assertEqual(targets.get(f"http://127.0.0.1:{self.port_to('service:web')}/"), "hello")
        self.assert_logged("connected to a proxy")
        self.assertEqual(json.loads(self.mesh("status", "--json").out)["name"], self.name)

        process = self.process_id()
        self.set_up_service(*arguments)
        self.assertEqual(self.process_id(), process)

        self.mesh("setup", "remove")
        self.assertNotIn("STATE", self.sc("query", status=None))
        self.assertEqual([path for path in (DATA, INSTALLED.parent) if path.exists()], [])
        eventually(lambda: fleet.assert_agent(self.name, "gone"))
        self.assertIn("no service", self.mesh("setup", "remove", status=1).err)

    def test_stop_drains_an_open_stream(self):
        self.set_up_service()
        self.assert_agent_serves()
        stream = self.connect(self.port_to(self.serve().address))
        self.sc("stop")
        eventually(lambda: fleet.assert_agent(self.name, "leaving"))
        self.assert_state("STOP_PENDING")
        targets.assert_echoes(stream)
        stream.close()
        eventually(lambda: self.assert_state("STOPPED"))
        self.assertRegex(self.sc("query"), r"WIN32_EXIT_CODE +: 0 ")
        self.sc("start")
        self.assert_agent_serves()

    def test_service_starts_with_wine(self):
        self.set_up_service(role="enrol")
        eventually(lambda: fleet.assert_agent(f"{self.name}-*"))
        name, process = fleet.ask("agents", f"{self.name}-*")["agents"][0]["name"], self.process_id()
        programs.power_off()
        programs.boot()
        self.assertNotEqual(eventually(self.process_id), process)
        self.assert_agent_serves(name)

    def test_service_starts_again_after_a_crash(self):
        self.set_up_service()
        os.kill(self.process_id(), signal.SIGKILL)
        eventually(lambda: self.assert_state("STOPPED"))
        self.sc("start")
        self.assert_agent_serves()

    def test_renewal(self):
        self.set_up_service(is_due=True)
        eventually(lambda: self.assertNotEqual(fleet.serial(self.key), fleet.serial(self.dir / self.key.name)))
        renewed = fleet.serial(self.key)
        self.set_up_service()
        self.assertEqual(fleet.serial(self.key), renewed)
        self.assert_agent_serves()

    def test_another_program_upgrades_the_service(self):
        self.set_up_service()
        process, newer = self.process_id(), self.dir / "mesh.exe"
        newer.write_bytes(PROGRAM.read_bytes() + b"newer")
        programs.run_in_wine(windows_path(newer), "setup", "agent", f"{self.name}.join", "--keep-config", cwd=self.dir)
        self.assertTrue(INSTALLED.read_bytes() == newer.read_bytes())
        self.assertNotEqual(self.process_id(), process)
        self.assert_agent_serves()

    def test_failed_upgrade_returns_to_the_previous_program(self):
        self.set_up_service()
        # This copy works as a command, but ends as a service, because its parser lacks the option for that.
        broken = self.dir / "mesh.exe"
        broken.write_bytes(re.sub(rb"(?<!--)windows-service", b"unknown-service", PROGRAM.read_bytes()))
        installed = INSTALLED.read_bytes()
        command = [windows_path(broken), "setup", "agent", f"{self.name}.join", "--keep-config"]
        result = programs.run_in_wine(*command, cwd=self.dir, status=1)
        self.assertIn("is running again, with the previous program", result.err)
        self.assertTrue(INSTALLED.read_bytes() == installed)
        self.assert_agent_serves()

    def test_hung_service_ends_with_an_error(self):
        self.set_up_service()
        programs.run_in_wine(programs.compiled("suspend"), "node")
        self.assert_logged("has stopped responding")
        eventually(lambda: self.assert_state("STOPPED"))
        self.assertRegex(self.sc("query"), r"SERVICE_EXIT_CODE +: 102 ")
        self.sc("start")
        self.assert_agent_serves()

    def test_allow_adds_and_removes_a_service(self):
        self.set_up_service()
        web = self.serve(targets.hello)
        self.assertIn("checks: ok", self.mesh("setup", "allow", f"web=http://{web.address}").out)
        self.assertEqual(targets.get(f"http://127.0.0.1:{self.port_to('service:web')}/"), "hello")
        # The rule 127.0.0.1:* also covers its address.
        self.assertIn("still allows", self.mesh("setup", "allow", "web", "--remove", status=1).out)
        self.assertEqual(json.loads(self.mesh("status", "--json").out)["agent"]["services"], [])

    def test_two_services(self):
        self.set_up_service()
        other = fleet.bundle("agent", f"{self.name}b", self.dir)
        self.addCleanup(self.mesh, "setup", "remove", other.stem, status=None)
        self.mesh("setup", "agent", other.name, "--allow=127.0.0.1:*", "--admin-port=7490", "--metrics-port=7491")
        self.assert_contains(self.mesh("setup", "remove", status=2).err, self.name, other.stem)
        self.mesh("setup", "remove", self.name)
        self.assertTrue(INSTALLED.exists())
        self.assert_agent_serves(other.stem)

    def test_remove_finds_a_service_whose_directory_was_deleted(self):
        self.set_up_service()
        self.sc("stop")
        eventually(lambda: self.assert_state("STOPPED"))
        shutil.rmtree(DATA)
        other = fleet.bundle("agent", f"{self.name}b", self.dir)
        self.addCleanup(self.mesh, "setup", "remove", other.stem, status=None)
        self.mesh("setup", "agent", other.name, "--allow=127.0.0.1:*")
        self.mesh("setup", "remove", other.stem)
        self.assertTrue(INSTALLED.exists())
        self.assertIn(f"removed the service {self.service}\n", self.mesh("setup", "remove").out)
        self.assertNotIn("STATE", self.sc("query", status=None))
        self.assertFalse(INSTALLED.exists())

    def test_broken_config_is_in_the_log(self):
        self.set_up_service()
        valid = self.config.read_text()
        self.config.write_text(f"nmae = 1\n{valid}")
        self.assert_logged(f"{self.config.name}:1: nmae")
        self.assert_agent_serves()

        self.sc("stop")
        eventually(lambda: self.assert_state("STOPPED"))
        self.config.write_text(f"rloe = 1\n{valid}")
        self.sc("start", status=None)
        self.assert_logged(f"{self.config.name}:1: rloe")
        eventually(lambda: self.assert_state("STOPPED"))
        self.assertRegex(self.sc("query"), r"SERVICE_EXIT_CODE +: 2 ")

    def test_log_is_bounded(self):
        self.set_up_service()
        self.sc("stop")
        eventually(lambda: self.assert_state("STOPPED"))
        self.config.write_text(self.config.read_text().replace("[log]\n", '[log]\nfile_size_max = "64KiB"\n'))
        self.sc("start")
        self.assert_agent_serves()
        port = self.port_to(self.serve().address)
        # The access log has over 200 bytes for each connection.
        for _ in range(1000):
            targets.assert_port_echoes(port)
        last = self.serve().address
        targets.assert_port_echoes(self.port_to(last))
        self.assert_logged(last)
        files = sorted(self.log.parent.iterdir())
        self.assertEqual([file.name for file in files], ["mesh.log", "mesh.log.overflow"])
        self.assertLessEqual(max(file.stat().st_size for file in files), 64 << 10)
        self.assertNotIn("agent started", "".join(file.read_text() for file in files))

    def test_doctor_finds_a_readable_key(self):
        # Wine keeps a part of an access list as the mode of the file.

        def findings_about_the_key():
            printed = self.mesh("doctor", "--json", "--config", windows_path(self.config), status=None).out
            return [it for it in json.loads(printed)["findings"] if it["state"] != "ok" and self.key.name in str(it)]

        self.set_up_service()
        self.assertEqual(findings_about_the_key(), [])
        self.key.chmod(0o644)
        self.assert_contains(str(findings_about_the_key()), "Everyone", "icacls")

    def test_doctor_finds_what_others_can_change(self):
        self.set_up_service()
        doctor = ["doctor", "--config", windows_path(self.config)]
        self.assertNotIn("can change", self.mesh(*doctor).out)
        for path in (self.key.parent, INSTALLED):
            path.chmod(0o777)
            self.assertIn(f"Everyone can change {windows_path(path)}\n", self.mesh(*doctor).out)

    def test_directory_alone_installs_nothing(self):
        self.set_up_service("--dir", "only files")
        self.assertEqual([path for path in (DATA, INSTALLED) if path.exists()], [])
        self.start(*WINDOWS, "--config", rf"only files\{self.name}.toml").wait_for("connected to a proxy")
        self.assert_agent_serves()
