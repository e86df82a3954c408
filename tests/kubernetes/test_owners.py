"""Sessions and intercepts of workloads that belong to custom resources."""

import contextlib
import unittest

import installation
import owners
import traffic
from installation import once, operator
from owners import KUBECTL
from processes import free_port
from programs import PATIENCE_SECONDS, eventually

TABLES = """
[[workload]]
name = "pg"
who = ["user:dev-carol"]
intercept = ["*"]

[[workload]]
name = "blue"
who = ["user:dev-carol"]
intercept = ["*"]

[[workload]]
name = "billing"
who = ["user:dev-carol"]
intercept = ["*"]
intercept_all = true
"""


def attempt(arguments, user="dev-carol"):
    return installation.user(user).attempt(f"mesh session exec {arguments}")


@once
def agent():
    owners.kube_install("owners", "--tap --extra-kinds Rollout,Revision", TABLES)

    def has_tables():
        result = attempt("owners/pg -- true")
        assert result.returncode == 0, result.stderr

    eventually(has_tables)


class Case(unittest.TestCase):
    def assert_prints(self, workload, command, expected):
        result = attempt(f"{workload} -- {command}")
        self.assertEqual(result.stdout.strip(), expected, result.stderr)

    def assert_refused(self, arguments, message, user="dev-carol"):
        result = attempt(f"{arguments} -- true", user)
        self.assertEqual(result.returncode, 125, result.stderr)
        self.assertIn(message, result.stderr)

    @contextlib.contextmanager
    def intercept(self, workload, service, options=""):
        """Intercepts by the port alone, and waits until the developer's program answers at `service`."""
        with traffic.program("carol") as (port, _):
            command = f"exec mesh session exec {workload} --intercept {port} {options} -- cat"
            with installation.user("dev-carol").start(command) as session:
                session.wait_for("inspector: ")
                eventually(lambda: self.assert_prints(workload, f"curl -sSf {service}", "carol"))
                yield session
                session.child.stdin.close()
                session.child.wait(PATIENCE_SECONDS)


class Owners(Case):
    def setUp(self):
        agent()

    def test_each_owner_is_a_workload(self):
        for name, expected in [("canary", "canary"), ("hello-00001", "hello-00001-deployment"), ("blue", "server")]:
            with self.subTest(name):
                self.assert_prints(f"owners/{name}", "printenv WORKLOAD", expected)

    def test_owner_with_a_table_can_be_intercepted(self):
        for name, service in [("pg", "pg-rw"), ("blue", "server")]:
            with self.subTest(name), self.intercept(f"owners/{name}", service):
                pass

    def test_session_and_intercept_follow_a_rollout(self):
        with self.intercept("owners/canary", "canary-stable") as session:
            self.assert_prints("owners/canary", "printenv COLOUR", "blue")
            green = owners.revision_of_rollout("77c4", "green")
            for labels in green["spec"]["selector"]["matchLabels"], green["spec"]["template"]["metadata"]["labels"]:
                labels["revision"] = "green"
            owners.apply(green)
            operator.run(f"""
                {KUBECTL} wait replicaset/canary-77c4 --for jsonpath={{.status.readyReplicas}}=1 --timeout 2m
                {KUBECTL} delete replicaset canary-6b9f
            """)
            eventually(lambda: self.assert_prints("owners/canary", "printenv COLOUR", "green"))
            eventually(lambda: self.assert_prints("owners/canary", "curl -sSf canary-stable", "carol"))
            session.wait_for("updated owners/canary")
            self.assertEqual(session.output().count("withheld: "), 1, session.output())

    def test_star_does_not_bypass_the_table_of_an_owner(self):
        for arguments, message in [
            ("owners/pg-1", "pg-1 belongs to the Cluster pg: use that name"),
            ("owners/server", "server belongs to the Widget blue: use that name"),
            ("owners/canary --intercept pg-rw=9", "for the Cluster pg"),
        ]:
            with self.subTest(arguments):
                self.assert_refused(arguments, message, "dev-dave")

    def test_built_in_workload_keeps_its_name(self):
        self.assert_prints("owners/billing", "printenv WORKLOAD", "billing")
        self.assert_refused("owners/billing --intercept billing-rw=9 --all", "no table covers the Cluster billing")
        self.assert_refused("owners/billing-1", "the Cluster billing is not offered")

    def test_several_services_are_listed(self):
        self.assert_refused("owners/hello-00001 --intercept 9", "with one of hello-metrics, hello-private")

    def test_session_says_that_port_forward_bypasses_it(self):
        port = free_port()
        with (
            self.intercept("owners/billing", "billing", "--all") as session,
            operator.start(f"exec {KUBECTL} port-forward service/billing {port}:80") as forward,
        ):
            forward.wait_for("Forwarding")
            self.assertEqual(traffic.Caller("127.0.0.1", port).call(), "billing")
            self.assertIn("kubectl port-forward and the pod's own containers bypass it", session.output())


class EarlierRole(Case):
    def test_named_owners_and_pods_need_no_right_on_replica_sets(self):
        owners.application()
        pod = operator.run(f"{KUBECTL} get pods -l app=billing -o jsonpath={{.items[0].metadata.name}}")
        table = '[[workload]]\nname = "{}"\nwho = ["user:dev-carol"]\nintercept = ["*"]\nintercept_all = true\n'
        owners.kube_install("earlier", "--tap", "".join(map(table.format, ["canary", "hello-00001", pod])))
        operator.run(f"""
            {KUBECTL} get role mesh-earlier-develop -o json | sed s/replicasets/deployments/ | {KUBECTL} replace -f -
            kubectl -n mesh-earlier rollout restart deployment/mesh-agent
            kubectl -n mesh-earlier rollout status deployment/mesh-agent
        """)
        eventually(lambda: self.assert_prints("earlier/hello-00001", "printenv WORKLOAD", "hello-00001-deployment"))
        for workload, service in [("canary", "canary-stable"), (pod, "billing")]:
            with self.subTest(workload), self.intercept(f"earlier/{workload}", service, "--all"):
                pass
