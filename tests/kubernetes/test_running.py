"""Sessions of running pods: with webhooks, sidecars, changing Services, unusual names and another cluster domain."""

import json
import shlex
import time

import installation
import owners
import test_owners
from installation import once, operator
from owners import KUBECTL
from programs import eventually
from webhook import encoded, webhook

OPTIONS = "--tap --other-containers cache"


@once
def agent():
    owners.kube_install("running", f"{OPTIONS} --pod-ports 6432,6433")
    installation.wait_for_agents("running", 1)


class Running(test_owners.Case):
    def setUp(self):
        agent()

    def deploy(self, app, name=None, sidecars=()):
        deployment = owners.controller("Deployment", name or app, app=app)
        deployment["spec"]["template"]["spec"]["containers"] += sidecars
        owners.apply(deployment, owners.service(app, app))
        self.addCleanup(operator.run, f"{KUBECTL} delete deployment/{name or app} service/{app}")
        operator.run(f"{KUBECTL} rollout status deployment/{name or app}")

    def test_each_kind_has_the_injected_settings_of_its_own_container(self):
        patch = [
            {"op": "replace", "path": "/spec/containers/0/env/0/value", "value": "patched"},
            {"op": "add", "path": "/spec/containers/0", "value": sidecar("proxy", "sleep 9999")},
        ]
        answer = {"patchType": "JSONPatch", "patch": encoded(json.dumps(patch))}
        items = [owners.controller(it, it.lower(), app="injected") for it in ("Deployment", "StatefulSet", "DaemonSet")]
        job = {"template": owners.template("injected")}
        job["template"]["spec"]["restartPolicy"] = "Never"
        cron = {"schedule": "* * * * *", "concurrencyPolicy": "Forbid", "jobTemplate": {"spec": job}}
        for kind, spec in ("Job", job), ("CronJob", cron):
            items.append({"apiVersion": "batch/v1", "kind": kind, "metadata": {"name": kind.lower()}, "spec": spec})
        with webhook("injected", "pods", "CREATE", lambda: answer):
            probe = json.dumps(owners.pod("injected", {}))
            eventually(lambda: operator.run(f"{KUBECTL} create -f - --dry-run=server -o json | grep patched", probe))
            owners.apply(*items)
            for name in (item["metadata"]["name"] for item in items):
                self.addCleanup(operator.run, f"{KUBECTL} delete {name}/{name}")
                eventually(lambda name=name: self.assert_prints(f"running/{name}", "printenv WORKLOAD", "patched"))

    def test_a_deployment_does_not_offer_the_pod_of_a_rollout(self):
        deployment = owners.controller("Deployment", "canary", variables=[{"name": "COLOUR", "value": "template"}])
        deployment["spec"]["replicas"] = 0
        owners.apply(deployment)
        self.addCleanup(operator.run, f"{KUBECTL} delete deployment canary")
        self.assert_prints("running/canary", "printenv COLOUR", "template")

    def test_a_webhook_can_refuse_or_delay_a_tap(self):
        refusal = {"allowed": False, "status": {"message": "\n\nblocked by\n\nno-capabilities"}}
        with webhook("guarded", "pods/ephemeralcontainers", "UPDATE", lambda: refusal or time.sleep(12) or {}):
            self.deploy("guarded")
            self.assert_refused("running/guarded --intercept 9", "blocked by no-capabilities")
            refusal.clear()
            with self.intercept("running/guarded", "guarded"):
                pass

    def test_only_listed_ports_lead_to_the_pod(self):
        serve = "seq 500000 >/tmp/index.html; httpd -p 127.0.0.1:6434 -h /tmp; exec httpd -f -p 127.0.0.1:6432 -h /tmp"
        self.deploy("ledger", sidecars=[sidecar("cache", serve)])
        digest = operator.run("seq 500000 | md5sum").strip()
        eventually(lambda: self.assert_prints("running/ledger", "curl -sSf localhost:6432 | md5sum", digest))
        # Nothing listens on the first, which gets a reset. curl would report an early reset as a refusal.
        for port, error in (6433, "Connection reset"), (6434, "Connection refused"):
            result = test_owners.attempt(f"running/ledger -- bash -c 'LC_ALL=C; cat </dev/tcp/127.0.0.1/{port}'")
            self.assertIn(error, result.stderr)
        self.assert_prints("running/ledger --container cache", "printenv WORKLOAD", "cache")

    def test_a_removed_port_ends_its_connections(self):
        self.deploy("ticker", sidecars=[sidecar("cache", "nc -ll -p 6432 -e sh -c 'echo connected; cat'")])
        self.addCleanup(agent.__wrapped__)
        script = shlex.quote("until cat </dev/tcp/127.0.0.1/6432 | tee /dev/stderr | grep -c .; do sleep 1; done; echo cut")
        with installation.user("dev-carol").start(f"mesh session exec running/ticker -- bash -c {script}") as session:
            session.wait_for("connected\n")
            owners.kube_install("running", f"{OPTIONS} --pod-ports 6433")
            session.wait_for("cut\n")
        # The new pod of the agent would have cut any connection, so the port must also be closed now. That is curl's 7.
        eventually(lambda: self.assertEqual(test_owners.attempt("running/ticker -- curl localhost:6432").returncode, 7))

    def test_any_name_has_sessions_and_intercepts(self):
        name = f"review-{'long-' * 12}v1.2"
        self.deploy("review", name)
        eventually(lambda: self.assert_prints(f"running/{name}.owners", "curl -sSf review", "review"))
        with self.intercept(f"running/{name}", "review"):
            pass

    def test_an_intercept_outlasts_changes_of_its_service(self):
        def prints(command, expected):
            eventually(lambda: self.assert_prints("running/catalog", command, expected))

        self.deploy("catalog")
        service = owners.service("catalog", "catalog")
        with self.intercept("running/catalog", "catalog"):
            for name, port in ("metrics", 9090), ("admin", 9091):
                service["spec"]["ports"].append({"name": name, "port": port})
                owners.apply(service)
                prints(f"printenv CATALOG_SERVICE_PORT_{name.upper()}", str(port))
                prints("curl -sSf catalog", "carol")
            refused = installation.user("dev-carol").attempt("mesh forward --stdio running/service:catalog")
            self.assertIn("catalog-80, catalog-9090, catalog-9091", refused.stderr)
            operator.run(f"{KUBECTL} delete service catalog")
            prints("sh -c 'echo ${CATALOG_PORT-gone}'", "gone")
            owners.apply(service)
            prints("curl -sSf catalog", "carol")

    def test_another_cluster_domain_needs_no_setting(self):
        owners.kube_install("domain", "")
        address = operator.run(f"{KUBECTL} get service billing -o jsonpath={{.spec.clusterIP}}")
        spec = {
            "dnsPolicy": "None",
            "dnsConfig": {"nameservers": ["127.0.0.1"], "searches": ["mesh-domain.svc.corp.test", "svc.corp.test"]},
            "hostAliases": [{"ip": address, "hostnames": ["billing.owners.svc.corp.test"]}],
        }
        installation.patch("mesh-domain", "deployment/mesh-agent", {"spec": {"template": {"spec": spec}}})
        command = "curl -sSf billing billing.owners.svc billing.owners.svc.corp.test billing.owners.svc.corp.test."
        eventually(lambda: self.assert_prints("domain/billing", command, "billing" * 4))


def sidecar(name, script):
    variables = [{"name": "WORKLOAD", "value": name}]
    return {"name": name, "image": "busybox:stable", "command": ["sh", "-c", script], "env": variables}
