"""Upgrades from 0.6.0, rollbacks, and changes of the public ports. The releases have namespaces of their own."""

import contextlib
import json
import os
import re
import unittest

import installation
import traffic
from installation import IMAGE, REPOSITORY, released_chart
from processes import free_port
from programs import WORK, Person, eventually

DIRECTORY = WORK / "upgrade"
DIRECTORY.mkdir()
CHART = REPOSITORY / "deploy/helm"
APPLICATION = {"application"}
TARGET = "web.mesh-upgrade.svc.cluster.local:80"
RELEASED_IMAGE = os.environ["MESH_TEST_RELEASED_IMAGE"]
PORT, NEW_PORT, SITE_PORT = 7444, 7445, 8091
SITE = f"""
[[ingress]]
kind = "sites"
listen = "0.0.0.0:8080"

[[site]]
name = "shop.example.com"
agent = "prod"
target = "{TARGET}"
open = true
"""

operator = Person("upgrade", DIRECTORY, KUBECONFIG=os.environ["KUBECONFIG"])


def is_helm_3():
    return operator.run("helm version --short").startswith("v3.")


def client_side():
    """The option with which Helm 4 installs a release as Helm 3 does."""
    return "" if is_helm_3() else "--server-side=false"


def image_options(image):
    repository, _, tag = image.rpartition(":")
    return f"--set image.repository={repository} --set-string image.tag={tag}"


def services(namespace):
    items = operator.json(f"kubectl -n {namespace} get services -o json")["items"]
    return {it["metadata"]["name"]: it for it in items if it["metadata"]["name"].startswith("agents")}


def ports(namespace):
    return {name: {f"{it['port']}/{it['protocol']}" for it in own["spec"]["ports"]} for name, own in services(namespace).items()}


def identity(namespace):
    """What clients and load balancers depend on."""
    service = services(namespace)["agents"]
    node_ports = {it["nodePort"] for it in service["spec"]["ports"] if it["name"] in ("quic", "websocket")}
    return service["metadata"]["uid"], service["spec"]["clusterIP"], node_ports


def upgrade(command, values=None):
    """Follows the advice of a refusal. Returns whether there was one."""
    result = operator.attempt(command, json.dumps(values))
    if result.returncode == 0:
        return False
    advice = re.search(r"(?s)Nothing has changed.*?\n\n  ([^\n]+)", result.stderr)
    assert advice, result.stderr
    operator.run(f"{advice[1]}; {command}" if advice[1].startswith("kubectl") else f"{command} {advice[1]}", json.dumps(values))
    return True


class WithoutPods(unittest.TestCase):
    """These releases have no pods that run, because their Secrets do not exist."""

    HELM = "helm -n mesh-ports"
    # Each step changes the values of the previous one.
    STEPS = (
        ({}, {"agents": {"7443/UDP", "7443/TCP"}}),
        ({"service": {"port": 443}}, {"agents": {"443/UDP", "443/TCP"}}),
        (
            {"service": {"port": 443, "extraPorts": [{"name": "a", "port": 53}, {"name": "b", "port": 53, "protocol": "UDP"}]}},
            {"agents": {"443/UDP", "443/TCP", "53/UDP", "53/TCP"}},
        ),
        ({"service": {"port": 443}, "udpService": {"enabled": True}}, {"agents": {"443/TCP"}, "agents-udp": {"443/UDP"}}),
        ({"udpService": {"enabled": True}}, {"agents": {"7443/TCP"}, "agents-udp": {"7443/UDP"}}),
    )

    @classmethod
    def setUpClass(cls):
        installation.claim_namespaces()
        operator.run("kubectl create namespace mesh-ports")

    def install(self, options):
        operator.run(f"{self.HELM} install mesh {released_chart()} {options}")
        self.addCleanup(operator.run, f"{self.HELM} uninstall mesh")
        return identity("mesh-ports")

    def change_with_helm(self, options, refusals):
        before = self.install(options)
        for (proxy, expected), is_refused in zip(self.STEPS, refusals, strict=True):
            self.assertEqual(upgrade(f"{self.HELM} upgrade mesh {CHART} -f -", {"proxy": proxy}), is_refused, proxy)
            self.assertEqual((ports("mesh-ports"), identity("mesh-ports")), (expected, before))

    def test_client_side_helm_prints_what_keeps_the_ports(self):
        self.change_with_helm(client_side(), (False, True, True, True, False))

    def test_server_side_helm_needs_no_help(self):
        if is_helm_3():
            self.skipTest("needs Helm 4")
        self.change_with_helm("", [False] * len(self.STEPS))

    def test_advice_works_for_a_subchart(self):
        parent = {"apiVersion": "v2", "name": "parent", "version": "1.0.0"}
        parent["dependencies"] = [{"name": "mesh", "version": "*", "alias": "tunnel"}]
        operator.run(f"mkdir -p parent/charts; cp -r {CHART} parent/charts/mesh; cat >parent/Chart.yaml", json.dumps(parent))
        operator.run(f"{self.HELM} install mesh ./parent {client_side()}")
        self.addCleanup(operator.run, f"{self.HELM} uninstall mesh")
        self.assertTrue(upgrade(f"{self.HELM} upgrade mesh ./parent --set tunnel.proxy.udpService.enabled=true"))
        self.assertEqual(ports("mesh-ports"), {"agents": {"7443/TCP"}, "agents-udp": {"7443/UDP"}})

    def test_protocols_are_removed_and_added(self):
        before = self.install(client_side())
        for protocols in ["TCP"], ["UDP", "TCP"], ["UDP"], ["UDP", "TCP"]:
            upgrade(f"{self.HELM} upgrade mesh {CHART} -f -", {"proxy": {"service": {"protocols": protocols}}})
            self.assertEqual(ports("mesh-ports"), {"agents": {f"7443/{it}" for it in protocols}})
            self.assertEqual(identity("mesh-ports")[:2], before[:2])

    def test_notes_report_an_empty_key_that_removes_a_protection(self):
        command = f"{self.HELM} install mesh {CHART} --dry-run=client --set"
        for key in "podSecurityContext", "networkPolicy.enabled", "agent.resources":
            self.assertIn(f"{key} is empty", operator.run(f"{command} {key}=null"))
        self.assertNotIn("is empty", operator.run(f"{command} networkPolicy=null,agent=null"))

    def lose_tcp(self):
        before = self.install(client_side())
        operator.run(f"{self.HELM} upgrade mesh {released_chart()} --set proxy.service.port=443,proxy.service.uncheckedRevision=-1")
        self.assertEqual(ports("mesh-ports"), {"agents": {"443/UDP"}})
        return before

    def test_lost_port_is_restored(self):
        before = self.lose_tcp()
        command = f"{self.HELM} upgrade mesh {CHART} --set proxy.service.port=443"
        self.assertTrue(upgrade(command))
        self.assertEqual((ports("mesh-ports"), identity("mesh-ports")), ({"agents": {"443/UDP", "443/TCP"}}, before))
        self.assertIn("agents must have 443/UDP 443/TCP.", operator.run(command))

    def test_service_with_a_lost_port_is_split(self):
        self.lose_tcp()
        self.assertTrue(upgrade(f"{self.HELM} upgrade mesh {CHART} --set proxy.service.port=443,proxy.udpService.enabled=true"))
        self.assertEqual(ports("mesh-ports"), {"agents": {"443/TCP"}, "agents-udp": {"443/UDP"}})

    def test_server_side_kubectl_takes_over_and_restores_a_lost_port(self):
        template = "helm template mesh --namespace mesh-ports"
        self.addCleanup(operator.run, f"{template} {CHART} --set proxy.udpService.enabled=true | kubectl delete --ignore-not-found -f -")
        for port in 8000, 7443:
            operator.run(f"{template} {released_chart()} --set proxy.service.port={port} | kubectl apply -f -")
        self.assertEqual(ports("mesh-ports"), {"agents": {"7443/UDP"}})
        before = identity("mesh-ports")[:2]
        for proxy, expected in self.STEPS:
            operator.run(f"{template} {CHART} -f - | kubectl apply --server-side --force-conflicts -f -", json.dumps({"proxy": proxy}))
            self.assertEqual((ports("mesh-ports"), identity("mesh-ports")[:2]), (expected, before))


class UnderLoad(unittest.TestCase):
    """The node's address stands in for that of a load balancer."""

    KUBECTL = "kubectl -n mesh-upgrade"
    UPGRADE = f"helm -n mesh-upgrade upgrade mesh {CHART} --wait --reuse-values"

    def test_upgrade_and_rollback_then_another_port_and_two_services(self):
        self.install()
        before = identity("mesh-upgrade")
        self.upgrade_from_release()
        self.assert_admin_listener_is_forwarded()
        # The earlier values have no grant, so a new proxy that reloads them refuses users until it is replaced.
        with self.visitor():
            operator.run("helm -n mesh-upgrade rollback mesh 1 --wait")
        self.upgrade_from_release()
        self.assert_both_transports_work(PORT)

        pods = self.pods()
        with self.visitor():
            self.assertTrue(upgrade(f"{self.UPGRADE} --set proxy.service.port={NEW_PORT}"))
            self.assert_both_transports_work(NEW_PORT)
            with self.user(NEW_PORT):
                self.assertTrue(upgrade(f"{self.UPGRADE} --set proxy.udpService.enabled=true"))
                self.assert_both_transports_work(NEW_PORT)
        self.assertEqual(ports("mesh-upgrade"), {"agents": {f"{NEW_PORT}/TCP", f"{SITE_PORT}/TCP"}, "agents-udp": {f"{NEW_PORT}/UDP"}})
        self.assertEqual((identity("mesh-upgrade"), self.pods()), (before, pods))

    def upgrade_from_release(self):
        self.assertEqual(self.images(), {RELEASED_IMAGE})
        eventually(lambda: self.assertIn("200 OK", self.request_of_bob().stdout))
        command = f"{self.UPGRADE} {image_options(IMAGE)}"
        self.assertIn("proxy.dialers is not set", operator.attempt(command).stderr)
        with self.visitor(), self.user(PORT):
            self.assertFalse(upgrade(f"{command} --set 'proxy.dialers={{user:alice}}'"))
        self.assertEqual(self.images(), {IMAGE})
        self.assertIn("user:bob may not dial", self.request_of_bob().stderr)

    def request_of_bob(self):
        forward = f"mesh forward --identity bob.join --proxy {self.node}:{PORT} --stdio prod/{TARGET}"
        return operator.attempt(forward, "GET / HTTP/1.0\r\n\r\n")

    def assert_admin_listener_is_forwarded(self):
        for pod in "proxy-0", "deployment/mesh-agent":
            port = free_port()
            with operator.start(f"{self.KUBECTL} port-forward {pod} {port}:7480") as forward:
                forward.wait_for("Forwarding from")
                operator.run(f"mesh status --admin 127.0.0.1:{port}; mesh log-level info --admin 127.0.0.1:{port}")
            operator.run(f"{self.KUBECTL} exec {pod} -- mesh status")

    def install(self):
        installation.claim_namespaces()
        operator.run(f"""
            kubectl create namespace mesh-upgrade
            {self.KUBECTL} create deployment web --image busybox:stable -- \
                sh -c 'hostname >/tmp/index.html; exec httpd -f -p 8080 -h /tmp'
            {self.KUBECTL} expose deployment web --port 80 --target-port 8080
            {self.KUBECTL} rollout status deployment/web
        """)
        self.node = operator.run(f"{self.KUBECTL} get pods -o jsonpath={{.items[0].status.hostIP}}")
        site = {"name": "sites", "port": SITE_PORT, "targetPort": 8080}
        service = {"type": "NodePort", "port": PORT, "externalIPs": [self.node], "extraPorts": [site]}
        values = {
            "agent": {"allow": [TARGET]},
            "proxy": {"replicas": 2, "service": service, "tokensSecret": "tokens", "config": f"[proxy]\nend_revoked = false\n{SITE}"},
        }
        operator.run(f"""
            mesh certs init --cluster example.com
            for name in proxy-0 proxy-1; do mesh certs issue proxy $name; done
            mesh certs bundle agent prod --proxy proxies --output agent.join
            mesh certs bundle agent outside --proxy {self.node} --output outside.join
            for name in alice bob; do mesh certs bundle user $name --proxy {self.node} --output $name.join; done
            {self.KUBECTL} create secret generic proxy-certs --from-file=certs/{{ca.pem,proxy-{{0,1}}.{{pem,key}}}}
            {self.KUBECTL} create secret generic tokens --from-literal=tokens=ci:$(openssl rand -hex 24)
            {self.KUBECTL} create secret generic mesh-agent --from-file=agent.join
            helm -n mesh-upgrade install mesh {released_chart()} {client_side()} {image_options(RELEASED_IMAGE)} --wait -f -
        """, json.dumps(values))

    def running(self):
        items = operator.json(f"{self.KUBECTL} get pods -l app.kubernetes.io/name=mesh -o json")["items"]
        return [it for it in items if "deletionTimestamp" not in it["metadata"]]

    def pods(self):
        return {it["metadata"]["uid"] for it in self.running()}

    def images(self):
        return {it["spec"]["containers"][0]["image"] for it in self.running()}

    @contextlib.contextmanager
    def without_failures(self, caller):
        eventually(lambda: self.assertEqual(caller.answers(), APPLICATION))
        with caller.steadily() as answers:
            yield
        self.assertEqual(answers, APPLICATION)

    def visitor(self):
        caller = traffic.Caller(self.node, SITE_PORT)
        caller.headers["Host"] = "shop.example.com"
        return self.without_failures(caller)

    @contextlib.contextmanager
    def user(self, port):
        local = free_port()
        forward = f"mesh forward --identity alice.join --proxy {self.node}:{port} {local}:prod/{TARGET}"
        with operator.start(forward), self.without_failures(traffic.Caller("127.0.0.1", local)):
            yield

    def assert_both_transports_work(self, port):
        for transport in "udp", "websocket":
            config = f'join = "outside.join"\n[agent]\nproxies = ["{self.node}:{port}"]\n[quic]\ntransport = "{transport}"\n'
            (DIRECTORY / "outside.toml").write_text(config)
            with operator.start("exec mesh --config outside.toml") as agent:
                agent.wait_for("connected to")
