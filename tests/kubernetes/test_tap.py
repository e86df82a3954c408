"""Sessions intercept the unmodified Deployment of store.yaml, and mount its volume."""

import contextlib
import os
import re
import shlex
import signal
import unittest
from types import SimpleNamespace

import installation
import store
import traffic
from installation import operator
from programs import PATIENCE_SECONDS, eventually
from store import KUBECTL

APPLICATION = {"application"}
TOKEN = "/var/run/secrets/kubernetes.io/serviceaccount/token"


def caller(flag=None, keep_alive=False):
    return traffic.Caller(store.application(), store.PORT, flag, keep_alive)


def pods():
    return operator.json(f"{KUBECTL} get pods -l app=web -o json")["items"]


def tap_counts():
    names = {pod["metadata"]["name"]: [it["name"] for it in pod["spec"]["ephemeralContainers"]] for pod in pods()}
    return {pod: sum(name.startswith("mesh-tap-") for name in own) for pod, own in names.items()}


def run_in(pod, script):
    return operator.run(f"{KUBECTL} exec {pod} -- sh -c {shlex.quote(script)}")


def objects():
    """All objects of the namespace, without events, ephemeral containers and the fields that change with those."""
    kinds = operator.run("kubectl api-resources --namespaced --verbs list,watch -o name").split()
    kinds = ",".join(kind for kind in kinds if not kind.startswith("events"))
    items = operator.json(f"{KUBECTL} get {kinds} -o json")["items"]
    for item in items:
        del item["metadata"]["resourceVersion"]
        if item["kind"] == "Pod":
            item["metadata"].pop("generation", None)
            item["spec"].pop("ephemeralContainers", None)
            item["status"] = [status["containerID"] for status in item["status"].get("containerStatuses", [])]
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in items}


def signal_command(name, statuses):
    """A command for the pod `box`, which signals all processes of these containers."""
    ids = [status["containerID"].partition("://")[2] for status in statuses if "running" in status["state"]]
    assert ids, f"no container runs: {statuses}"
    find = f"grep -lsE '{'|'.join(ids)}' /proc/[0-9]*/cgroup | cut -d/ -f3"
    # The others may already have ended with the first one.
    return f'pids=$({find}) && test "$pids" && {{ kill -{name} $pids || true; }}'


def agent_statuses():
    items = operator.json("kubectl -n mesh-reader get pods -o json")["items"]
    (pod,) = (pod for pod in items if "deletionTimestamp" not in pod["metadata"])
    return pod["status"]["containerStatuses"]


class Case(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        store.agents()
        self.wait_for_answers(None, APPLICATION)

    def wait_for_answers(self, flag, expected):
        eventually(lambda: self.assertEqual(caller(flag).answers(), expected))

    @contextlib.contextmanager
    def developer(self, name, service="web", options=""):
        """A session with an intercept, which ends in order with the block."""
        with traffic.program(name) as (port, paths):
            command = f"exec mesh session exec reader/web --intercept {service}={port} {options} -- cat"
            with installation.user(f"dev-{name}").start(command) as session:
                session.wait_for("intercept: ")
                flag = re.search(r"X-Mesh-Session: ([\w-]+)", session.output())
                try:
                    yield SimpleNamespace(name=name, flag=flag and flag[1], session=session, paths=paths)
                finally:
                    session.child.stdin.close()
                    session.child.wait(PATIENCE_SECONDS)

    def wait_for_taps(self, *developers):
        for developer in developers:
            self.wait_for_answers(developer.flag, {developer.name})


class Attachment(Case):
    """Runs first, by its name, because it needs pods without a tap."""

    def test_two_developers_come_and_go_unnoticed(self):
        self.assertEqual([pod["spec"].get("ephemeralContainers") for pod in pods()], [None] * 3)
        before = objects()
        with caller().steadily() as new, caller(keep_alive=True).steadily() as earlier, contextlib.ExitStack() as stack:
            with self.developer("carol") as carol:
                self.wait_for_taps(carol)
                self.assertRegex(carol.session.output(), "earlier connections: [1-9]")
                split = stack.enter_context(caller(keep_alive=True).steadily())
                with caller(carol.flag).steadily() as of_carol, self.developer("dave") as dave:
                    self.wait_for_taps(dave)
                    with caller(dave.flag, keep_alive=True).steadily() as of_dave:
                        self.assertEqual(caller(dave.flag).answers(), {"dave"})
                        self.assertEqual(caller("dave-unknown").answers(), APPLICATION)
                self.assertEqual((of_carol, of_dave), ({"carol"}, {"dave"}))
                self.wait_for_answers(dave.flag, APPLICATION)
            self.wait_for_answers(carol.flag, APPLICATION)
        self.assertEqual([new, earlier, split], [APPLICATION] * 3)
        self.assertEqual(objects(), before)
        for pod in pods():
            names = {container["name"] for container in pod["spec"]["ephemeralContainers"]}
            self.assertEqual(names - {"mesh-files-1"}, {"mesh-tap-1"})


class Intercepts(Case):
    def test_earlier_connection_is_closed_on_request(self):
        refused = installation.user("dev-carol").attempt("mesh session exec writer/web --intercept 8080 --close-earlier -- true")
        self.assertIn("needs the option --close-earlier of `mesh kube install`", refused.stderr)
        earlier = caller(keep_alive=True)
        self.addCleanup(earlier.connection.close)
        self.assertEqual(earlier.call(), "application")
        with self.developer("carol", options="--close-earlier") as carol:
            self.wait_for_taps(carol)
            earlier.headers = {"X-Mesh-Session": carol.flag}
            eventually(lambda: self.assertEqual(earlier.call(), "carol"))

    def test_service_without_a_ready_pod_is_reported(self):
        self.addCleanup(operator.run, f"{KUBECTL} delete pod,service broken --now")
        operator.run(f"""
            {KUBECTL} run broken --image busybox:stable --port 8080 --expose --command -- false
            {KUBECTL} wait pod/broken --for jsonpath={{.status.phase}}=Running --timeout 2m
        """)
        with self.developer("carol", "broken") as carol:
            carol.session.wait_for("until a pod is ready")

    def test_tap_that_never_starts_is_not_reported_as_active(self):
        restart = "; ".join(f"kubectl -n mesh-writer rollout {verb} deployment/mesh-agent" for verb in ("restart", "status"))
        self.addCleanup(operator.run, f"{KUBECTL} delete pod,service stuck --now; kubectl apply -f writer.yaml; {restart}")
        operator.run(f"""
            sed '/ image: /!s|{installation.IMAGE}|&-missing|' writer.yaml | kubectl apply -f -
            {KUBECTL} run stuck --image busybox:stable --port 8080 --expose --command -- httpd -f -p 8080
            {restart}
            {KUBECTL} wait pod/stuck --for condition=Ready --timeout 2m
        """)
        result = installation.user("dev-carol").attempt("mesh session exec writer/web --intercept stuck=8080 -- sleep 20")
        self.assertIn("-missing", result.stderr)
        self.assertNotIn("covers all pods", result.stderr)

    def test_new_pods_get_a_tap(self):
        self.addCleanup(self.change, "scale --replicas 3")
        with self.developer("carol") as carol, self.developer("dave") as dave:
            for change in "rollout restart", "scale --replicas 4":
                with caller().steadily() as others:
                    self.change(change)
                    self.wait_for_taps(carol, dave)
                # The application itself fails requests when its pods stop.
                self.assertFalse(others & {"carol", "dave"})
                for flag, expected in (carol.flag, {"carol"}), (dave.flag, {"dave"}), (None, APPLICATION):
                    self.assertEqual(caller(flag).answers(), expected, change)

    def change(self, command):
        operator.run(f"{KUBECTL} {command} deployment/web && {KUBECTL} rollout status deployment/web")

    def test_application_sees_the_address_of_the_client(self):
        address = operator.run(f"{KUBECTL} get pod box -o jsonpath={{.status.podIP}}")

        def answers(options):
            script = f"for _ in $(seq 40); do wget -q -O- {options} http://site/cgi-bin/client; echo; done"
            return set(run_in("box", script).split())

        with self.developer("carol", "site") as carol:
            eventually(lambda: self.assertEqual(answers(f"--header 'X-Mesh-Session: {carol.flag}'"), {"carol"}))
            self.assertEqual(answers(""), {address})

    def test_probes_reach_the_application_despite_all(self):
        script = f"for _ in $(seq 40); do wget -q -O- http://web:{store.PORT}/; echo; done"
        with self.developer("carol", options="--all") as carol:
            eventually(lambda: self.assertEqual(set(run_in("box", script).split()), {"carol"}))
            run_in("deployment/web", "rm /tmp/probes; until [ $(cat /tmp/probes | wc -l) -ge 2 ]; do sleep 1; done")
        self.assertEqual(set(carol.paths), {"/"})

    def test_pod_security_names_the_fallback(self):
        label = "kubectl label namespace store pod-security.kubernetes.io/enforce"
        operator.run(f"{label}=baseline")
        self.addCleanup(operator.run, f"{label}-")
        result = installation.user("dev-carol").attempt("mesh session exec reader/strict --intercept 8080 -- true")
        self.assertNotEqual(result.returncode, 0, result.stderr)
        self.assertIn("Pod Security", result.stderr)
        self.assertIn("service.listen", result.stderr)


class Kills(Case):
    def test_agent(self):
        scale = "kubectl -n mesh-reader scale deployment/mesh-agent --replicas"
        with self.developer("carol") as carol:
            self.wait_for_taps(carol)
            run_in("box", signal_command("KILL", agent_statuses()))
            # A restarted agent would repair what the dead one has left.
            operator.run(f"{scale} 0")
            try:
                self.wait_for_answers(carol.flag, APPLICATION)
                self.assertEqual(caller().answers(), APPLICATION)
            finally:
                operator.run(f"{scale} 1")
            self.wait_for_taps(carol)

    def test_session(self):
        with self.developer("carol") as carol, self.developer("dave") as dave:
            self.wait_for_taps(carol, dave)
            # The session is a process of its own, apart from `exec`.
            sessions = installation.user("dev-dave").json("mesh session list --json")["sessions"]
            (pid,) = (session["pid"] for session in sessions if session["flag"] == dave.flag)
            with (
                caller().steadily() as new,
                caller(keep_alive=True).steadily() as split,
                caller(carol.flag).steadily() as of_carol,
            ):
                os.kill(pid, signal.SIGKILL)
                self.wait_for_answers(dave.flag, APPLICATION)
            self.assertEqual([new, split, of_carol], [APPLICATION, APPLICATION, {"carol"}])

    def test_tap(self):
        with self.developer("carol") as carol:
            self.wait_for_taps(carol)
            statuses = [status for pod in pods() for status in pod["status"]["ephemeralContainerStatuses"]]
            taps = [status for status in statuses if status["name"].startswith("mesh-tap-")]
            agent, before = agent_statuses(), tap_counts()
            # The agent is paused, so that no new tap repairs what the dead ones have left.
            try:
                run_in("box", f"{signal_command('STOP', agent)} && {signal_command('KILL', taps)}")
                self.wait_for_answers(carol.flag, APPLICATION)
                self.assertEqual(caller().answers(), APPLICATION)
            finally:
                run_in("box", signal_command("CONT", agent))
            self.wait_for_taps(carol)
        self.assertEqual(tap_counts(), {pod: count + 1 for pod, count in before.items()})


class Volumes(Case):
    def in_session(self, agent, script):
        return installation.user("dev-carol").attempt(self.command(agent, script))

    def command(self, agent, script):
        option = "--write" if agent == "writer" else ""
        return f"mesh session exec {agent}/web {option} -- sh -c {shlex.quote(script)}"

    def restore_writer(self):
        store.install("writer", store.AGENTS["writer"])
        installation.refresh_files("mesh-writer")
        eventually(lambda: self.assertEqual(self.in_session("writer", "cat /srv/data/file").stdout, "stored\n"))

    def test_removed_right_ends_a_mount(self):
        script = "exec 3>/srv/data/open && echo before >&3 && echo is-open && read -r _ && ! echo after >&3"
        self.addCleanup(self.restore_writer)
        with installation.user("dev-dave").start(self.command("writer", script)) as session:
            session.wait_for("is-open\n")
            store.install("writer", "")
            installation.refresh_files("mesh-writer")
            eventually(lambda: self.assertIn("needs the option --volumes read", self.in_session("writer", "true").stderr))
            session.child.communicate(b"\n", PATIENCE_SECONDS)
            self.assertEqual(session.child.returncode, 0, session.output())
        self.assertEqual(run_in("deployment/web", "cat /srv/data/open && rm /srv/data/open"), "before\n")

    def test_volume_is_read_only_unless_permitted(self):
        script = "cat /srv/data/file && echo written >/srv/data/new"
        result = self.in_session("reader", script)
        self.assertEqual(result.stdout, "stored\n", result.stderr)
        self.assertNotEqual(result.returncode, 0)
        run_in("deployment/web", "test ! -e /srv/data/new")
        result = self.in_session("writer", script)
        self.assertEqual((result.returncode, result.stdout), (0, "stored\n"), result.stderr)
        self.assertEqual(run_in("deployment/web", "cat /srv/data/new && rm /srv/data/new"), "written\n")

    def test_token_is_not_reachable(self):
        links = {"absolute": TOKEN, "relative": f"../..{TOKEN}", "process": f"/proc/1/root{TOKEN}"}
        for name, target in links.items():
            run_in("deployment/web", f"cd /srv/data && ln -sf {target} {name} && test -s {name}")
        result = self.in_session("writer", f"cd /srv/data && cat file {' '.join(links)} {TOKEN}")
        self.assertEqual(result.stdout, "stored\n", result.stderr)
        containers = [container for pod in pods() for container in pod["spec"].get("ephemeralContainers", [])]
        self.assertEqual({mount["name"] for it in containers for mount in it.get("volumeMounts", [])}, {"data"})
