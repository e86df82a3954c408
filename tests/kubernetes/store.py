"""The application of store.yaml, and two installations with --tap for it: the agents `reader` and `writer`."""

import shlex

import installation
from installation import HERE, IMAGE, once, operator
from programs import WORK, eventually

KUBECTL = "kubectl -n store"
PORT = 8090
AGENTS = {"reader": "--volumes read --intercept-all --close-earlier", "writer": "--volumes write"}


@once
def application():
    """Returns the address at which this host reaches the Service `web`."""
    installation.claim_namespaces()
    operator.run("kubectl create namespace store")
    eventually(lambda: operator.run(f"{KUBECTL} get serviceaccount default"))
    operator.run(f"""
        {KUBECTL} apply -f {shlex.quote(str(HERE / "store.yaml"))}
        {KUBECTL} rollout status deployment/web
        {KUBECTL} wait pod/box pod/strict --for condition=Ready --timeout 2m
    """)
    node = operator.run(f"{KUBECTL} get pod box -o jsonpath={{.status.hostIP}}")
    installation.patch("store", "service/web", {"spec": {"externalIPs": [node]}})
    return node


def install(name, option):
    operator.run(f"""
        mesh kube install --join {name}.join --image {IMAGE} --namespace mesh-{name} --develop store --who 'user:dev-*' --tap {option} |
            tee {name}.yaml | kubectl apply -f -
    """)


@once
def agents():
    application()
    for name, option in AGENTS.items():
        installation.bundle("agent", name)
        (WORK / f"{name}.yaml").touch()
        installation.remove_at_exit(f"--wait=false -f {name}.yaml")
        install(name, option)
    installation.wait_for_agents(f"(?:{'|'.join(AGENTS)})", len(AGENTS))
