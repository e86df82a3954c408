"""An application whose workloads belong to custom resources, and agents for it.

No test defines those resources, so an agent could not read them with any Role.
"""

import json
import shlex

import installation
from installation import IMAGE, REPOSITORY, once, operator
from programs import WORK, eventually

KUBECTL = "kubectl -n owners"
PORT = 8080


def owned_by(api_version, kind, name, controller=True):
    owner = {"apiVersion": api_version, "kind": kind, "name": name, "uid": name, "controller": controller}
    return {"ownerReferences": [owner]}


def template(name, variables=()):
    """A pod that answers with `name`, and has it in the variable WORKLOAD."""
    container = {
        "name": "server",
        "image": "busybox:stable",
        "command": ["sh", "-c", f"echo -n {name} >/tmp/index.html; exec httpd -f -p {PORT} -h /tmp"],
        "env": [{"name": "WORKLOAD", "value": name}, *variables],
    }
    return {
        "metadata": {"labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    }


def pod(name, metadata):
    own = template(name)
    return {"apiVersion": "v1", "kind": "Pod", **own, "metadata": {"name": name, **own["metadata"], **metadata}}


def controller(kind, name, metadata=(), variables=(), app=None):
    spec = {"selector": {"matchLabels": {"app": app or name}}, "template": template(app or name, variables)}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name, **dict(metadata)}, "spec": spec}


def service(name, app):
    spec = {"selector": {"app": app}, "ports": [{"name": "http", "port": 80, "targetPort": PORT}]}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}


def revision_of_rollout(suffix, colour):
    owner = owned_by("argoproj.io/v1alpha1", "Rollout", "canary")
    return controller("ReplicaSet", f"canary-{suffix}", owner, [{"name": "COLOUR", "value": colour}], "canary")


def apply(*items):
    operator.run(f"{KUBECTL} apply -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))


@once
def application():
    installation.claim_namespaces()
    operator.run("kubectl create namespace owners")
    eventually(lambda: operator.run(f"{KUBECTL} get serviceaccount default"))
    operator.run(f"{KUBECTL} create secret generic billing --from-literal PASSWORD=opensesame")
    password = {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "billing", "key": "PASSWORD"}}}
    apply(
        revision_of_rollout("6b9f", "blue"),
        service("canary-stable", "canary"),
        controller("Deployment", "hello-00001-deployment", owned_by("serving.knative.dev/v1", "Revision", "hello-00001")),
        service("hello-private", "hello-00001-deployment"),
        service("hello-metrics", "hello-00001-deployment"),
        # Neither its name nor its labels mention the owner.
        controller("StatefulSet", "server", owned_by("example.com/v1", "Widget", "blue", controller=False)),
        service("server", "server"),
        pod("pg-1", owned_by("postgresql.cnpg.io/v1", "Cluster", "pg")),
        service("pg-rw", "pg-1"),
        controller("Deployment", "billing", variables=[password]),
        service("billing", "billing"),
        pod("billing-1", owned_by("postgresql.cnpg.io/v1", "Cluster", "billing")),
        service("billing-rw", "billing-1"),
    )
    eventually(lambda: operator.run(f"test $({KUBECTL} get pods --no-headers | grep -c '1/1 *Running') = 6"))


def kube_install(name, options, tables=""):
    """Installs or changes an agent in the namespace mesh-NAME. `tables` are added to its config."""
    prepare(name)
    operator.run(f"""
        mesh kube install --join {name}.join --image {IMAGE} --namespace mesh-{name} --develop owners --who 'user:dev-*' {options} |
            tee {name}.yaml | kubectl apply -f -
    """)
    if tables:
        config = operator.json(f"kubectl -n mesh-{name} get configmap mesh-agent -o json")["data"]["agent.toml"]
        installation.patch(f"mesh-{name}", "configmap/mesh-agent", {"data": {"agent.toml": config + tables}})
    operator.run(f"kubectl -n mesh-{name} rollout status deployment/mesh-agent")
    installation.refresh_files(f"mesh-{name}")


def helm_upgrade(name, options):
    """The same with the chart."""
    prepare(name)
    repository, _, tag = IMAGE.rpartition(":")
    operator.run(f"""
        kubectl create namespace mesh-{name} &&
            kubectl -n mesh-{name} create secret generic mesh-agent --from-file agent.join={name}.join
        helm -n mesh-{name} upgrade --install --wait mesh {shlex.quote(str(REPOSITORY / "deploy/helm"))} \
            --set image.repository={repository} --set-string image.tag={tag} \
            --set proxy.enabled=false --set 'agent.develop={{owners}},agent.who={{user:dev-*}}' {options}
        helm -n mesh-{name} get manifest mesh >{name}.yaml
    """)


@once
def prepare(name):
    application()
    installation.bundle("agent", name)
    (WORK / f"{name}.yaml").touch()
    installation.remove_at_exit(f"--wait=false -f {name}.yaml")
