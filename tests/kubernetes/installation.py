"""The mesh as docs/guides/kubernetes.md installs it. Each part is installed on first use, and all tests share it."""

import atexit
import functools
import json
import os
import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path

from programs import WORK, Person, eventually

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent
IMAGE = os.environ["MESH_TEST_IMAGE"]
NAMESPACES = (
    "mesh-domain mesh-earlier mesh-options mesh-owners mesh-running mesh-values owners "
    "mesh mesh-agent mesh-fleet mesh-helm mesh-ports mesh-reader mesh-signer mesh-sso mesh-sso-signer mesh-upgrade "
    "mesh-writer shop shop-helm sso-jobs store"
)

operator = Person("operator", KUBECONFIG=os.environ["KUBECONFIG"])


def pod_logs():
    """The state of the mesh's pods, which is lost with the cluster."""
    return operator.attempt("""
        for namespace in mesh mesh-agent mesh-reader mesh-writer; do
            kubectl -n $namespace get pods
            for pod in $(kubectl -n $namespace get pods -o name); do
                kubectl -n $namespace logs $pod --prefix --tail 5 || true
            done
        done
    """).stdout


def once(step):
    """Runs a step at most once for its arguments. Later calls repeat its result or its failure."""

    @functools.cache
    def outcome(*arguments):
        try:
            return step(*arguments), None
        except AssertionError as error:
            return None, f"{error}\n{pod_logs()}"

    @functools.wraps(step)
    def repeat(*arguments):
        result, error = outcome(*arguments)
        assert not error, error
        return result

    return repeat


def manual(heading):
    """The commands of a section, with the image and the proxies' address of this run."""
    text = (REPOSITORY / "docs/guides/kubernetes.md").read_text()
    section = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    script = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
    assert script, f"no commands under {heading}"
    script = re.sub(r"registry\.example\.com/mesh:\S+", IMAGE, script)
    return re.sub(r"proxy\.example\.com", lambda _: address(), script)


@functools.cache
def released_chart():
    """The directory of the chart of 0.6.0."""
    directory = subprocess.check_output([REPOSITORY / "tests/tools/released", "0.6.0", "--source"], text=True)
    return Path(directory.strip()) / "source/deploy/helm"


def remove_at_exit(arguments):
    if not os.environ.get("MESH_TEST_DISPOSABLE"):
        atexit.register(operator.run, f"kubectl delete --ignore-not-found {arguments}")


def patch(namespace, name, change):
    operator.run(f"kubectl -n {namespace} patch {name} --type merge --patch-file /dev/stdin", json.dumps(change))


def refresh_files(namespace):
    """A change of a pod makes the kubelet update its mounted files, which it otherwise does once a minute."""
    operator.run(f"kubectl -n {namespace} annotate pods --all --overwrite refreshed=$RANDOM$RANDOM")


def append_to_proxies_file(name, text):
    """Edits a file of the proxies' ConfigMap."""
    proxies()
    before = operator.json("kubectl -n mesh get configmap proxy -o json")["data"][name]
    patch("mesh", "configmap/proxy", {"data": {name: before + text}})
    refresh_files("mesh")


@once
def claim_namespaces():
    existing = operator.run(f"kubectl get namespace {NAMESPACES} --ignore-not-found -o name")
    assert not existing, f"the tests would overwrite and delete these; use a cluster without them:\n{existing}"
    remove_at_exit(f"namespace {NAMESPACES}")


@once
def shop():
    """Applies shop.yaml."""
    claim_namespaces()
    operator.run("kubectl create namespace shop")
    eventually(lambda: operator.run("kubectl -n shop get serviceaccount default"))
    operator.run(f"""
        kubectl -n shop apply -f {shlex.quote(str(HERE / "shop.yaml"))}
        for name in deployment/web statefulset/db daemonset/logs; do kubectl -n shop rollout status $name; done
        kubectl -n shop wait pod/box --for condition=Ready --timeout 2m
    """)


@once
def proxies():
    claim_namespaces()
    manifests = WORK / "deploy/kubernetes"
    shutil.copytree(REPOSITORY / "deploy/kubernetes", manifests)
    name, _, tag = IMAGE.rpartition(":")
    kustomization = manifests / "kustomization.yaml"
    text = re.sub("newName: .*", f"newName: {name}", kustomization.read_text())
    kustomization.write_text(re.sub("newTag: .*", f'newTag: "{tag}"', text))
    # The tests of the agents' own rules need users whom only the proxies admit.
    config = manifests / "proxies.yaml"
    config.write_text(config.read_text().replace('"user:dev-*"', '"user:dev-*", "user:carol", "user:guest"'))
    operator.run(manual("Proxies"))


@once
def address():
    """Publishes the Service `agents` at the address of a node, in place of a load balancer."""
    proxies()
    node = operator.run("kubectl -n mesh get pod proxy-0 -o jsonpath={.status.hostIP}")
    patch("mesh", "service/agents", {"spec": {"externalIPs": [node]}})
    return node


@once
def agent():
    """Installs the agent `prod`."""
    shop()
    # The tests have further users.
    script = manual("The agent").replace("--who user:dev-alice", "--who 'user:dev-*'")
    # The manifests also contain objects outside of the namespaces.
    (WORK / "prod.yaml").touch()
    remove_at_exit("--wait=false -f prod.yaml")
    operator.run(script.replace("| kubectl apply", "| tee prod.yaml | kubectl apply"))
    wait_for_agents("prod", 1)


def wait_for_agents(pattern, count):
    """Waits until every proxy has a route to so many agents whose names match."""

    def check():
        for pod in "proxy-0", "proxy-1", "proxy-2":
            table = operator.run(f"kubectl -n mesh exec {pod} -- mesh agents")
            rows = re.findall(rf"^{pattern}\s.*\bconnected\b", table, re.MULTILINE)
            assert len(rows) == count, f"{pod}:\n{table}"

    eventually(check)


def bundle(role, name):
    """Issues NAME.join."""
    operator.run(f"mesh certs bundle {role} {name} --proxy {address()} --output {name}.join")


def expiring(person, pem_file, key_file, end):
    """Returns a certificate for the same identity and key that is due for renewal. `mesh certs` issues only whole days."""
    start, until = (time.strftime("%y%m%d%H%M%SZ", time.gmtime(moment)) for moment in (end - 7200, end))
    return person.run(f"""
        : >index.txt
        openssl x509 -x509toreq -copy_extensions copy -in {pem_file} -key {key_file} -out request.csr
        openssl ca -batch -notext -config {shlex.quote(str(HERE / "openssl.cnf"))} -in request.csr \
            -startdate {start} -enddate {until}
    """)


def expiring_join(person, name, end):
    """Like `expiring`, for a join file."""
    # OpenSSL skips the text around the first certificate and the key.
    certificate = expiring(person, name, name, end)
    return re.sub(r'(?s)(\ncert = """\n).*?"""', rf'\g<1>{certificate}"""', (person.directory / name).read_text())


@once
def user(name):
    """A user who has logged in to the mesh."""
    agent()
    if not (WORK / f"{name}.join").exists():
        bundle("user", name)
    person = Person(name)
    person.run(f"mesh login {name}.join")
    return person


@once
def signer():
    bundle("agent", "signer")
    process = operator.start("exec mesh certs serve --join signer.join")
    atexit.register(process.kill)
    wait_for_agents("signer", 1)
