"""Service accounts log in to a Helm release, which has its own authority and namespaces."""

import json
import os
import re
import unittest

import installation
from installation import IMAGE, REPOSITORY
from processes import free_port
from programs import WORK, Person, eventually

DIRECTORY = WORK / "sso"
DIRECTORY.mkdir()
KUBECTL = "kubectl -n sso-jobs"
HOST = "agents.mesh-sso.svc.cluster.local"
TARGET = "web.sso-jobs.svc.cluster.local:80"
# The chart's site has a name that only pods resolve. The second one is for this host.
PROXY_CONFIG = """
[[ingress]]
kind = "sites"
listen = "0.0.0.0:8080"

[[site]]
name = "localhost"
path = "/.well-known/mesh"
agent = "signer"
target = "service:sso"
open = true
"""

operator = Person("sso", DIRECTORY, KUBECONFIG=os.environ["KUBECONFIG"])


def values():
    issuer = operator.json("kubectl get --raw /.well-known/openid-configuration")["issuer"]
    rule = {
        "name": "deploy",
        "issuer": issuer,
        "claims": {"sub": "system:serviceaccount:sso-jobs:deploy"},
        "groups": ["deployers"],
        "jwks": {"text": operator.run("kubectl get --raw /openid/v1/jwks")},
    }
    repository, _, tag = IMAGE.rpartition(":")
    return {
        "image": {"repository": repository, "tag": tag},
        "signer": {"enabled": True, "namespace": "mesh-sso-signer"},
        "sso": {"host": HOST, "dialGroups": ["deployers"], "workloads": [rule]},
        "agent": {"allow": [TARGET], "who": ["group:deployers"], "access": {"enabled": True, "group": "jobs"}},
        "proxy": {
            "dialers": [],
            "service": {"type": "NodePort", "extraPorts": [{"name": "sites", "port": 80, "targetPort": 8080}]},
            "config": PROXY_CONFIG,
        },
    }


@installation.once
def pin():
    """Installs the release and an application, and returns the pin of the authority."""
    installation.claim_namespaces()
    (DIRECTORY / "values.json").write_text(json.dumps(values()))
    (DIRECTORY / "deploy").symlink_to(REPOSITORY / "deploy")
    installation.remove_at_exit("clusterrolebindings,clusterroles --selector app.kubernetes.io/instance=mesh-sso")
    operator.run(f"""
        for name in mesh-sso mesh-sso-signer sso-jobs; do kubectl create namespace $name; done
        for name in deploy other; do {KUBECTL} create serviceaccount $name; done
        {KUBECTL} create deployment web --image busybox:stable -- \
            sh -c 'echo hello >/tmp/index.html; exec httpd -f -p 8080 -h /tmp'
        {KUBECTL} expose deployment web --port 80 --target-port 8080
        mesh certs init --cluster example.com
        mesh certs issue proxy proxy-0
        mesh certs bundle agent prod --proxy proxies --output agent.join
        mesh certs bundle agent signer --proxy proxies.mesh-sso --output signer.join
        kubectl -n mesh-sso create secret generic proxy-certs --from-file=certs/{{ca.pem,proxy-0.pem,proxy-0.key}}
        kubectl -n mesh-sso create secret generic mesh-agent --from-file=agent.join
        kubectl -n mesh-sso-signer create secret generic mesh-signer --from-file={{certs/ca.pem,certs/ca.key,signer.join}}
        helm install mesh deploy/helm -n mesh-sso --wait --values values.json
    """)
    eventually(assert_agents_are_connected)
    return re.search(r"sha256:\w{64}", signer_log())[0]


def assert_agents_are_connected():
    table = operator.run("kubectl -n mesh-sso exec proxy-0 -- mesh agents")
    assert len(re.findall(r"(?m)^(prod|signer) +connected", table)) == 2, table


def signer_log():
    return operator.run("kubectl -n mesh-sso-signer logs deployment/mesh-signer")


def run_job(name, changes=None):
    """Runs the Job of the manual. Returns whether it has succeeded, and its output."""
    page = (REPOSITORY / "docs/reference/sso-providers.md").read_text()
    job = re.search(r"(?s)\n## Kubernetes\n.*?```yaml\n(.*?)```", page)[1]
    replacements = {
        "{ name: deploy }": f"{{ name: {name} }}",
        "registry.example.com/mesh:VERSION": IMAGE,
        "proxy.example.com": f'"http://{HOST}"',
        "sha256:HEX": pin(),
        "a1/service:web": f"prod/{TARGET}",
    }
    for old, new in (replacements | (changes or {})).items():
        assert old in job, f"the manual's Job has no {old}"
        job = job.replace(old, new)
    operator.run(f"{KUBECTL} apply -f -", job)

    def logs():
        command = f"{KUBECTL} logs job/{name} --container"
        return operator.attempt(f"for name in login forward work; do {command} $name || true; done").stdout

    def has_succeeded():
        status = operator.json(f"{KUBECTL} get job {name} -o json")["status"]
        assert status.get("succeeded") or status.get("failed"), f"{status}\n{logs()}"
        return "succeeded" in status

    return eventually(has_succeeded), logs()


class ServiceAccounts(unittest.TestCase):
    def test_job_logs_in_and_reaches_a_service(self):
        has_succeeded, output = run_job("deploy")
        self.assertTrue(has_succeeded, output)
        self.assertRegex(output, r"(?s)logged in to example\.com as job-deploy.*groups: deployers\n.*\nhello\n")
        self.assertRegex(signer_log(), "issued a certificate.*system:serviceaccount:sso-jobs:deploy")

    def test_other_accounts_and_audiences_are_refused(self):
        for name, changes, reason in (
            ("account", {"serviceAccountName: deploy": "serviceAccountName: other"}, "no rule matches the claim sub"),
            ("audience", {"audience: example.com, ": ""}, "(aud)"),
        ):
            with self.subTest(name):
                has_succeeded, output = run_job(name, changes)
                self.assertFalse(has_succeeded, output)
                self.assertIn(reason, output)

    def test_kubectl_works_by_a_group(self):
        authority = pin()
        node = operator.run("kubectl -n mesh-sso get pod proxy-0 -o jsonpath={.status.hostIP}")
        ports = operator.json("kubectl -n mesh-sso get service agents -o json")["spec"]["ports"]
        node_ports = {it["port"]: it["nodePort"] for it in ports}
        token = operator.run(f"{KUBECTL} create token deploy --audience example.com")
        operator.run(f"{KUBECTL} create rolebinding jobs --clusterrole view --group mesh:jobs")
        job, port = Person("job"), free_port()
        with operator.start(f"kubectl -n mesh-sso port-forward proxy-0 {port}:8080") as forward:
            forward.wait_for("Forwarding from")
            login = f"mesh login http://localhost:{port} --ca {authority} --proxy {node}:{node_ports[7443]}"
            job.run(f"{login} --token-file -", token)
        job.run(f"mesh kube login prod --server https://{node}:{node_ports[8443]}")
        identity = job.json("kubectl auth whoami -o json")["status"]["userInfo"]
        self.assertEqual(identity["username"], "mesh:job-deploy")
        self.assertCountEqual(identity["groups"], ["mesh:jobs", "system:authenticated"])
        self.assertEqual(job.run(f"{KUBECTL} get services -o name"), "service/web\n")
