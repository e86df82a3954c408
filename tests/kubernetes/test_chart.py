"""The output of the Helm chart, and its agreement with the kustomization and `mesh kube install`."""

import json
import re
import shutil
import tomllib
import unittest

from installation import REPOSITORY, released_chart
from programs import WORK, Person

DIRECTORY = WORK / "chart"
shutil.copytree(REPOSITORY / "deploy", DIRECTORY / "deploy")
TEMPLATE = "helm template mesh deploy/helm --namespace mesh"
TAP = "agent.develop={shop},agent.who={user:dev-*},agent.tap.enabled=true,proxy.dialers={user:dev-*}"
IDENTITY = "--set tls.cert=certs/proxy-0.pem --set tls.key=certs/proxy-0.key --set quic.advertise=127.0.0.1:7443"
MONITORING = "prometheusRule.enabled=true,grafanaDashboard.enabled=true"
EVERYTHING = f"{TAP},agent.access.enabled=true,signer.enabled=true,serviceMonitor.enabled=true,proxy.tokensSecret=tokens"

SCHEMA = json.loads((DIRECTORY / "deploy/helm/values.schema.json").read_text())
ALL_PARTS = {
    "proxy": {"tokensSecret": "tokens", "dialers": ["user:dev-*"]},
    "agent": {"who": ["user:dev-*"], "develop": ["shop"], "tap": {"enabled": True}, "access": {"enabled": True}},
    "signer": {"enabled": True},
    "serviceMonitor": {"enabled": True},
}

SITES = '[[ingress]]\nkind = "sites"\nlisten = "0.0.0.0:8080"\n'
# The public key of RFC 7515, appendix A.3.
KEY = {"kty": "EC", "crv": "P-256", "x": "f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU", "y": "x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0"}
PEOPLE = "signer.enabled=true,sso.proxies={a:1},sso.issuer=https://id.test"

# Has no access to a cluster.
author = Person("author", DIRECTORY)


def setUpModule():
    author.run("""
        mesh certs init --cluster example.com
        mesh certs bundle agent prod --proxy proxies --output agent.join
        mesh certs bundle enrol web --proxy proxies --output enrol.join
        mesh certs bundle agent signer --proxy proxies --output signer.join
        mesh certs issue proxy proxy-0
    """)


def objects(command, values=None):
    """Parses the printed manifests. The keys are KIND/NAMESPACE/NAME."""
    to_json = "kubectl patch --local -f - --type merge -p {} -o jsonpath='{@}{\"\\n\"}'"
    items = map(json.loads, author.run(f"{command} | {to_json}", json.dumps(values)).splitlines())
    return {f"{it['kind']}/{it['metadata'].get('namespace', '')}/{it['metadata']['name']}": it for it in items}


def comparable(item):
    """Removes the layout of config files, the chart's means for further config, and text that names the installer."""
    data, spec = item.get("data", {}), item.get("spec", {})
    data.pop("extra.toml", None)
    for name in data:
        if name.endswith(".toml"):
            data[name] = tomllib.loads(data[name])
            data[name].pop("include", None)
    if "template" in spec:
        spec["template"]["metadata"].setdefault("annotations", {}).pop("checksum/config", None)
        for variable in spec["template"]["spec"]["containers"][0].get("env", []):
            if variable["name"] == "MESH_INSTALLED_BY":
                del variable["value"]
    for validation in spec.get("validations", []):
        del validation["message"]
    return item


def public_services(values):
    items = objects(f"{TEMPLATE} -f -", values)
    return {it["metadata"]["name"]: it for key, it in items.items() if key.startswith("Service/mesh/agents")}


def ports(services):
    return {name: [f"{it['port']}/{it.get('protocol', 'TCP')}" for it in own["spec"]["ports"]] for name, own in services.items()}


def schema_keys(schema, path=()):
    """The paths of all keys outside of lists."""
    for name, child in schema.get("properties", {}).items():
        yield (*path, name)
        yield from schema_keys(SCHEMA["definitions"][child["$ref"].split("/")[-1]] if "$ref" in child else child, (*path, name))


def nested(path, value):
    return {path[0]: nested(path[1:], value)} if path else value


def merged(base, changes):
    if not isinstance(base, dict) or not isinstance(changes, dict):
        return changes
    return base | {name: merged(base.get(name), value) for name, value in changes.items()}


class Chart(unittest.TestCase):
    maxDiff = None

    def assert_agree(self, chart, other, except_for):
        keys = [{key for key in items if not re.search(except_for, key)} for items in (chart, other)]
        self.assertEqual(*keys)
        self.assertTrue(keys[0])
        for key in keys[0]:
            self.assertEqual(comparable(chart[key]), comparable(other[key]))

    def test_lint(self):
        author.run(f"helm lint --strict deploy/helm; helm lint --strict deploy/helm --set '{EVERYTHING},{MONITORING}'")

    def test_output_is_deterministic_and_has_no_secret(self):
        command = f"{TEMPLATE} --set '{EVERYTHING}'"
        output = author.run(command)
        self.assertEqual(output, author.run(f"{command} --is-upgrade"))
        self.assertNotRegex(output, "kind: Secret|PRIVATE KEY")

    def test_options_are_off_by_default(self):
        self.assertNotRegex(author.run(TEMPLATE), "impersonate|8443|ephemeral|mesh-signer|ServiceMonitor|ClusterRole")
        self.assertNotRegex(author.run(TEMPLATE), "PrometheusRule|mesh-dashboard")

    def test_packaged_chart_has_the_rules_and_the_dashboard_of_the_repository(self):
        author.run(f"helm package {REPOSITORY}/deploy/helm --destination packaged")
        chart = objects(f"helm template mesh packaged/*.tgz --namespace mesh --set {MONITORING}")
        header = "apiVersion: monitoring.coreos.com/v1\nkind: PrometheusRule\nmetadata: { name: mesh }\nspec:"
        rules = objects(f"(echo '{header}'; sed 's/^/  /' deploy/prometheus/alerts.yml)")
        self.assertEqual(chart["PrometheusRule/mesh/mesh"]["spec"], rules["PrometheusRule//mesh"]["spec"])
        dashboard = chart["ConfigMap/mesh/mesh-dashboard"]
        self.assertEqual(dashboard["metadata"]["labels"], {"grafana_dashboard": "1"})
        self.assertEqual(json.loads(dashboard["data"]["mesh.json"]), json.loads((REPOSITORY / "deploy/grafana/mesh.json").read_text()))

    def test_rules_and_dashboard_take_their_values(self):
        page = "https://wiki.test/ALERTS.html?a=$1&b"
        rule = {"labels": {"release": "prometheus"}, "runbookUrl": page}
        dashboard = {"labels": {"grafana_dashboard": "mesh"}, "annotations": {"grafana_folder": "Edge"}}
        chart = objects(f"{TEMPLATE} --set {MONITORING} -f -", {"prometheusRule": rule, "grafanaDashboard": dashboard})
        metadata = chart["ConfigMap/mesh/mesh-dashboard"]["metadata"]
        self.assertEqual(metadata, metadata | dashboard)
        rules = chart["PrometheusRule/mesh/mesh"]
        self.assertEqual(rules["metadata"]["labels"], rule["labels"])
        alerts = [it for group in rules["spec"]["groups"] for it in group["rules"] if "alert" in it]
        self.assertTrue(alerts)
        for alert in alerts:
            self.assertEqual(alert["annotations"]["runbook_url"], f"{page}#{alert['alert'].lower()}")

    def test_generated_files_of_the_kustomization_are_current(self):
        shutil.copytree(REPOSITORY / "deploy", DIRECTORY / "regenerated")
        author.run("regenerated/render-kubernetes")
        result = author.attempt(f"diff --recursive --unified {REPOSITORY}/deploy/kubernetes regenerated/kubernetes")
        self.assertEqual(result.returncode, 0, f"edit the chart, and run deploy/render-kubernetes:\n{result.stdout}{result.stderr}")

    def test_agrees_with_the_kustomization(self):
        author.run("sed -i 's/# - monitoring/- monitoring/' deploy/kubernetes/kustomization.yaml")
        values = "proxy.replicas=3,proxy.tokensSecret=tokens,proxy.kubectlIngress=true,serviceMonitor.enabled=true"
        chart, other = objects(f"{TEMPLATE} --set '{values},proxy.dialers={{user:dev-*,token:ci}}'"), objects("kubectl kustomize deploy/kubernetes")
        # The chart's agent is that of `mesh kube install`.
        self.assert_agree(chart, other, "^(Namespace|Role|ServiceAccount|Deployment|ConfigMap.*agent)")

    def test_agrees_with_kube_install(self):
        tap = "agent.join --who 'user:dev-*' --develop shop --tap"
        for options, values in (
            ("agent.join", ""),
            ("enrol.join --replicas 3 --allow db:5432", "agent.enrol=true,agent.replicas=3,agent.allow={db:5432}"),
            ("agent.join --access --who 'user:a*'", "agent.access.enabled=true,agent.who={user:a*}"),
            ("agent.join --access ops --who user:a", "agent.access.enabled=true,agent.access.group=ops,agent.who={user:a}"),
            ("agent.join --access --who user:a --who group:b", "agent.access.enabled=true,agent.who={user:a,group:b}"),
            ("agent.join --who user:a --develop a --develop b --secrets-for user:a", "agent.who={user:a},agent.develop={a,b},agent.secretsFor={user:a}"),
            ("agent.join --who user:a --develop a --pod-ports 6432,6379", "agent.who={user:a},agent.develop={a},agent.podPorts={6432,6379}"),
            ("agent.join --who user:a --develop a --other-containers worker", "agent.who={user:a},agent.develop={a},agent.otherContainers={worker}"),
            ("agent.join --who user:a --develop a --extra-kinds Rollout,Revision", "agent.who={user:a},agent.develop={a},agent.extraKinds={Rollout,Revision}"),
            (tap, TAP),
            (f"{tap} --close-earlier", f"{TAP},agent.tap.closeEarlier=true"),
            (f"{tap} --volumes read", f"{TAP},agent.tap.volumes=read"),
            (f"{tap} --volumes write --intercept-all", f"{TAP},agent.tap.volumes=write,agent.tap.interceptAll=true"),
            ("agent.join --secret prod", "agent.secret=prod"),
        ):
            with self.subTest(options):
                chart = objects(f"{TEMPLATE} --set 'proxy.enabled=false,image.repository=mesh,image.tag=v1,{values}'")
                other = objects(f"mesh kube install --namespace mesh --image mesh:v1 --join {options}")
                self.assert_agree(chart, other, "^(Namespace|Secret|NetworkPolicy)/")

    def test_usual_values_reach_every_pod(self):
        scheduling = {
            "nodeSelector": {"spot": "true"},
            "tolerations": [{"operator": "Exists"}],
            "affinity": {"nodeAffinity": {}},
            "topologySpreadConstraints": [{"maxSkew": 2}],
            "priorityClassName": "high",
        }
        variable, volume, mount = {"name": "A", "value": "1"}, {"name": "a"}, {"name": "a", "mountPath": "/a"}
        own = {"enabled": True, "resources": {"limits": {"cpu": 2}}, **scheduling}
        own |= {"extraEnv": [variable], "extraVolumes": [volume], "extraVolumeMounts": [mount]}
        pull = {"imagePullSecrets": [{"name": "registry"}]}
        values = {"image": {"tag": "0123456"}, "proxy": own, "agent": own, "signer": own, **pull}
        chart = objects(f"{TEMPLATE} -f -", values)
        for key in "StatefulSet/mesh/proxy", "Deployment/mesh/mesh-agent", "Deployment/mesh-signer/mesh-signer":
            pod = chart[key]["spec"]["template"]["spec"]
            (container,) = pod["containers"]
            self.assertEqual(pod, pod | scheduling | pull)
            self.assertEqual(container["image"], "registry.example.com/mesh:0123456")
            self.assertEqual(container["resources"]["limits"]["cpu"], 2)
            self.assertIn(variable, container["env"])
            self.assertIn(volume, pod["volumes"])
            self.assertIn(mount, container["volumeMounts"])

    def test_proxies_can_get_more_time_to_drain(self):
        chart = objects(f"{TEMPLATE} --set proxy.terminationGracePeriodSeconds=165")
        pod = chart["StatefulSet/mesh/proxy"]["spec"]["template"]["spec"]
        self.assertEqual(pod["terminationGracePeriodSeconds"], 165)
        probe = pod["containers"][0]["readinessProbe"]
        self.assertEqual((probe["httpGet"]["path"], probe["failureThreshold"]), ("/readyz?exclude=draining", 18))

    def test_proxies_mount_the_key_of_an_account_binding(self):
        pod = objects(f"{TEMPLATE} --set proxy.eabSecret=ca")["StatefulSet/mesh/proxy"]["spec"]["template"]["spec"]
        self.assertIn({"name": "eab", "secret": {"secretName": "ca", "defaultMode": 0o440}}, pod["volumes"])
        self.assertIn({"name": "eab", "mountPath": "/etc/mesh/eab", "readOnly": True}, pod["containers"][0]["volumeMounts"])

    def test_further_config_overrides_and_restarts_but_the_deny_list_restarts_nothing(self):
        values = {"agent": {"config": '[quic]\nbuffer_bytes_max = "100MiB"\n'}, "deny": ["user:a"]}
        before, after = objects(TEMPLATE), objects(f"{TEMPLATE} -f -", values)
        changed = {key for key in before if before[key] != after[key]}
        self.assertEqual(changed, {"ConfigMap/mesh/proxy", "ConfigMap/mesh/mesh-agent", "Deployment/mesh/mesh-agent"})
        self.assertIn("user:a", after["ConfigMap/mesh/proxy"]["data"]["denied.txt"].splitlines())
        for name, text in after["ConfigMap/mesh/mesh-agent"]["data"].items():
            (DIRECTORY / name).write_text(text.replace("/etc/mesh/certs/", ""))
        self.assertIn('buffer_bytes_max = "100MiB"', author.run("mesh config show --config agent.toml"))

    def test_schema_and_node_accept_the_same_deny_entries(self):
        (DIRECTORY / "denying.toml").write_text('join = "agent.join"\n[tls]\ndeny = "entry.txt"\n')
        for entry, is_valid in (
            ("user:alice # lost laptop", True),
            ("spiffe://b.example.com/proxy/b1", True),
            ("agent:a1 issued-before 2026-12-20T10:00:00Z", True),
            ("serial 4f:0a", True),
            ("enrolled-by 4F0A", True),
            ("alice", False),
            ("user:Alice", False),
            ("user:dev-*", False),
            ("user:alice user:bob", False),
            ("spiffe://b.example.com", False),
            ("agent:a1 issued-before 2026-12-20", False),
            ("serial 4f:0", False),
        ):
            with self.subTest(entry):
                (DIRECTORY / "entry.txt").write_text(f"{entry}\n")
                for command in f"{TEMPLATE} -f -", "mesh config check --config denying.toml":
                    result = author.attempt(command, json.dumps({"deny": [entry]}))
                    self.assertEqual(result.returncode == 0, is_valid, f"{command}: {result.stderr}")

    def effective_config(self, name, data, options=""):
        """Loads a ConfigMap as its node would, with the other mounted files in the working directory."""
        for file, text in data.items():
            text = text.replace("/etc/mesh/certs/ca.pem", "certs/ca.pem")
            (DIRECTORY / file).write_text(re.sub("/etc/mesh/(certs|sso)/|/var/lib/", "", text))
        return json.loads(author.run(f"mesh config show --json --config {name}.toml {options}"))["config"]

    def test_lifetimes_are_beside_the_ca_and_replace_days(self):
        signer = f"{TEMPLATE} --set signer.enabled=true"
        self.assertIn("--days=30", author.run(signer))
        chart = objects(f"{signer},signer.lifetimes.enabled=true,signer.lifetimes.userDays=7")
        pod = chart["Deployment/mesh-signer/mesh-signer"]["spec"]["template"]["spec"]
        self.assertNotIn("--days", " ".join(pod["containers"][0]["args"]))
        (volume,) = (it for it in pod["volumes"] if it["name"] == "certs")
        secret, config = volume["projected"]["sources"]
        self.assertEqual(secret, {"secret": {"name": "mesh-signer"}})
        (item,) = config["configMap"]["items"]
        text = chart[f"ConfigMap/mesh-signer/{config['configMap']['name']}"]["data"][item["key"]]
        shown = author.run(f"cp -r certs mounted && cat > mounted/{item['path']} && mesh certs lifetimes --dir mounted", text)
        self.assertIn("400 days for agents, 7 for users and 90 for proxies", shown)

    def test_signer_accepts_the_values_of_single_sign_on(self):
        job = {"issuer": "https://ci.test", "claims": {"repository_id": "4711"}}
        sso = {
            "proxies": ["proxy.example.com:443"],
            "issuer": "https://id.test",
            "clientId": "mesh",
            "clientSecret": {"secret": "provider"},
            "webClientId": "mesh-web",
            "webClientSecret": {"secret": "provider"},
            "webIssuer": "https://id.test/web",
            "sshCa": {"secret": "shells", "key": "key"},
            "otherDomains": ["partner.test"],
            "domain": "example.com",
            "scopes": ["email", "groups"],
            "redirect": "localhost:8000",
            "nameClaim": "upn",
            "trustEmail": True,
            "lifetime": "1h",
            "device": True,
            "contact": 'the "help" <desk>',
            "ca": {"text": (DIRECTORY / "certs/ca.pem").read_text()},
            "groups": [{"name": "ops", "claims": {"https://a.test/roles": "a\\b", "hd": "example.com"}}],
            "workloads": [
                {"name": "a", "groups": ["ci"], "jwks": {"text": json.dumps({"keys": [KEY]})}, **job},
                {"name": "b", "jwks": {"configMap": "keys", "key": "set"}, **job},
            ],
        }
        chart = objects(f"{TEMPLATE} -f -", {"signer": {"enabled": True}, "sso": sso})
        before = objects(f"{TEMPLATE} --set signer.enabled=true")
        changed = {key for key in chart if before[key] != chart[key]}
        self.assertEqual(changed, {"ConfigMap/mesh-signer/mesh-signer", "Deployment/mesh-signer/mesh-signer"})

        data = chart["ConfigMap/mesh-signer/mesh-signer"]["data"]
        pod = chart["Deployment/mesh-signer/mesh-signer"]["spec"]["template"]["spec"]
        self.assertIn({"name": "sso", "mountPath": "/etc/mesh/sso", "readOnly": True}, pod["containers"][0]["volumeMounts"])
        stored = {
            ("secret", "provider"): {"client-secret": "s3cret", "web-client-secret": "other"},
            ("secret", "shells"): {"key": author.run("ssh-keygen -q -t ed25519 -N '' -f shells && cat shells")},
            ("configMap", "keys"): {"set": json.dumps({"keys": [KEY]})},
            ("configMap", "mesh-signer"): data,
        }
        (volume,) = (it for it in pod["volumes"] if it["name"] == "sso")
        mounted = {
            item["path"]: stored[kind, source["name"]][item["key"]]
            for entry in volume["projected"]["sources"]
            for kind, source in entry.items()
            for item in source["items"]
        }
        files = {name: data[name] for name in ("signer.toml", "extra.toml", "denied.txt")} | mounted
        config = self.effective_config("signer", files)["sso"]
        self.assertEqual(config["group"], sso["groups"])
        self.assertEqual([(it["name"], "jwks_file" in it) for it in config["workload"]], [("a", True), ("b", True)])
        self.assertEqual(config["workload"][0]["groups"], ["ci"])
        self.assertLessEqual({"client_secret_file", "web_client_secret_file", "ssh_ca_file", "ca"}, config.keys())
        for name in sso.keys() - {"clientSecret", "webClientSecret", "sshCa", "ca", "groups", "workloads"}:
            self.assertEqual(config[re.sub("([A-Z])", r"_\1", name).lower()], sso[name], name)

    def test_site_of_single_sign_on_takes_no_rights_from_ingresses(self):
        for further, expected in (
            ("# dial_needs_grant = true", []),
            ("[proxy]\ndial_needs_grant = true", ["ingress:*"]),
            ("[[grant]]\nwho = [\n'ingress:0.0.0.0:80']\nmay = ['dial']", ["ingress:*", "ingress:0.0.0.0:80"]),
        ):
            with self.subTest(further):
                sso = {"host": "proxy.example.com", "dialGroups": ["ops"], "issuer": "https://id.test", "clientId": "a", "domain": "a.test"}
                chart = objects(f"{TEMPLATE} -f -", {"signer": {"enabled": True}, "sso": sso, "proxy": {"config": SITES + further}})
                config = self.effective_config("proxy", chart["ConfigMap/mesh/proxy"]["data"], IDENTITY)
                (site,) = config["site"]
                self.assertEqual(site, site | {"name": sso["host"], "path": "/.well-known/mesh", "target": "service:sso"})
                self.assertEqual(sorted(it["who"][0] for it in config["grant"]), ["group:ops", *expected])
                signer = tomllib.loads(chart["ConfigMap/mesh-signer/mesh-signer"]["data"]["signer.toml"])
                self.assertEqual(signer["sso"]["proxies"], ["proxy.example.com:7443"])

    def test_client_for_websites_gives_the_proxies_a_login_url(self):
        wiki = "[[site]]\nname = 'wiki.test'\nagent = 'a1'\ntarget = 'service:wiki'\nauth = { sso = ['group:ops'] }\n"
        proxy = {"config": f"{SITES}trusted_proxies = ['10.0.0.0/8']\n{wiki}"}
        for port, url in (None, "https://login.test"), (8443, "https://login.test:8443"):
            sso = {"host": "login.test", "webClientId": "mesh-web", "webPort": port}
            chart = objects(f"{TEMPLATE} -f -", {"sso": sso, "proxy": proxy})
            config = self.effective_config("proxy", chart["ConfigMap/mesh/proxy"]["data"], IDENTITY)
            self.assertEqual([it.get("login_url") for it in config["site"]], [url, None])

    def test_values_of_an_earlier_release_need_no_sso(self):
        command = f"{TEMPLATE} --set '{EVERYTHING}'"
        self.assertEqual(author.run(f"{command} --set sso=null"), author.run(command))
        self.assertNotIn("sso", author.run(command))

    def test_protocols_and_two_services(self):
        extra = [{"name": "dns", "port": 53, "protocol": "UDP"}, {"name": "dns-tcp", "port": 53}]
        for protocols, is_split, expected in (
            (["TCP", "UDP"], False, {"agents": ["7443/UDP", "7443/TCP", "8443/TCP", "53/UDP", "53/TCP"]}),
            (["UDP"], False, {"agents": ["7443/UDP", "8443/TCP", "53/UDP", "53/TCP"]}),
            (["TCP"], False, {"agents": ["7443/TCP", "8443/TCP", "53/UDP", "53/TCP"]}),
            (["UDP", "TCP"], True, {"agents": ["7443/TCP", "8443/TCP", "53/TCP"], "agents-udp": ["7443/UDP", "53/UDP"]}),
        ):
            proxy = {"service": {"protocols": protocols, "extraPorts": extra}, "udpService": {"enabled": is_split}}
            self.assertEqual(ports(public_services({"proxy": proxy | {"kubectlIngress": True, "dialers": []}})), expected)

    def test_service_for_udp_inherits_all_but_the_node_port(self):
        shared = {"loadBalancerSourceRanges": ["10.0.0.0/8"], "loadBalancerClass": "a", "externalTrafficPolicy": "Cluster"}
        service = {"annotations": {"internal": "true", "name": "a", "host": "a"}, "loadBalancerIP": "10.0.0.1", "nodePort": 30001}
        udp = {"enabled": True, "annotations": {"name": "b", "host": ""}, "loadBalancerIP": "10.0.0.2"}
        services = public_services({"proxy": {"service": service | shared, "udpService": udp}})
        for name, annotations, address, node_port in (
            ("agents", service["annotations"], "10.0.0.1", 30001),
            ("agents-udp", {"internal": "true", "name": "b"}, "10.0.0.2", None),
        ):
            spec = services[name]["spec"]
            self.assertEqual(spec, spec | shared | {"loadBalancerIP": address})
            self.assertEqual(spec["ports"][0].get("nodePort"), node_port)
            self.assertEqual({key: it for key, it in services[name]["metadata"]["annotations"].items() if "/" not in key}, annotations)

    def test_values_of_the_guide_for_load_balancers(self):
        section = (REPOSITORY / "docs/guides/kubernetes.md").read_text().split("\n## Load balancers\n")[1].split("\n## ")[0]
        examples = dict(re.findall(r"\[(\w+)\]\(\.\./\.\./(deploy/helm/examples/\w+\.yaml)\)", section))
        self.assertEqual(list(examples), ["EKS", "GKE", "AKS", "MetalLB"])
        self.assertEqual({DIRECTORY / path for path in examples.values()}, set(DIRECTORY.glob("deploy/helm/examples/*")))
        for name, path in examples.items():
            with self.subTest(name):
                text = (DIRECTORY / path).read_text()
                chart = objects(f"{TEMPLATE} -f {path}")
                services = {key.split("/")[2]: it for key, it in chart.items() if key.startswith("Service/mesh/agents")}
                split = {"agents": ["7443/TCP"], "agents-udp": ["7443/UDP"]}
                self.assertEqual(ports(services), {"agents": ["7443/UDP", "7443/TCP"]} if name == "EKS" else split)
                for service in services.values():
                    for key, value in re.findall(r'(?m)^ +(\S+/\S+): "?([^"\n]+)', text):
                        self.assertEqual(service["metadata"]["annotations"][key], value)
                    self.assertEqual("203.0.113.10" in json.dumps(service), name != "EKS")

    def test_metallb_spreads_agents_but_keeps_the_addresses_of_visitors(self):
        site = {"service": {"extraPorts": [{"name": "sites", "port": 80}]}}
        dns = {"service": {"extraPorts": [{"name": "dns", "port": 53, "protocol": "UDP"}]}}
        own_address = {"udpService": {"loadBalancerIP": "203.0.113.11"}}
        for proxy, expected in (
            ({}, ["Cluster", "Cluster"]),
            ({"config": SITES}, ["Cluster", "Cluster"]),
            (site, ["Local", "Local"]),
            (dns, ["Local", "Local"]),
            ({"kubectlIngress": True, "dialers": []}, ["Local", "Local"]),
            ({"config": SITES.replace("8080", "7443")}, ["Local", "Local"]),
            (site | {"udpService": {"loadBalancerIP": "203.0.113.10"}}, ["Local", "Local"]),
            (site | {"udpService": {"enabled": False}}, ["Local"]),
            (site | own_address, ["Local", "Cluster"]),
            (dns | own_address, ["Cluster", "Local"]),
        ):
            with self.subTest(proxy):
                chart = objects(f"{TEMPLATE} -f deploy/helm/examples/metallb.yaml -f -", {"proxy": proxy})
                services = [chart[key] for key in sorted(chart) if key.startswith("Service/mesh/agents")]
                self.assertEqual([service["spec"]["externalTrafficPolicy"] for service in services], expected)

    def test_every_key_may_be_empty(self):
        """It then has the result of its default, or of the value that means none."""
        nothing = {"requests": None, "limits": None}
        none = {f"{part}.enabled": False for part in ("proxy", "agent", "networkPolicy")}
        none |= {f"{part}.resources": nothing for part in ("proxy", "agent", "signer")}
        # These have no other spelling for none.
        removed = {
            "podSecurityContext": "runAsUser: 65532",
            "proxy.service.externalTrafficPolicy": "externalTrafficPolicy",
            "agent.access.group": "devs",
            "networkPolicy.monitoringNamespace": '"monitoring"',
        }

        def render(values):
            output = author.run(f"{TEMPLATE} -f -", json.dumps(values))
            self.assertNotRegex(output, "<no value>|<nil>|= null")
            return output.replace("resources:\n            null", "resources:\n            {}")

        def without(values, path):
            rest = {name: it for name, it in values.items() if name != path[0]}
            return rest | ({path[0]: without(values[path[0]], path[1:])} if path[1:] and path[0] in values else {})

        usual = render(ALL_PARTS)
        for path in schema_keys(SCHEMA):
            name = ".".join(path)
            with self.subTest(name):
                # The tap is rejected without namespaces.
                base = without(ALL_PARTS, ("agent", "tap")) if name == "agent.develop" else ALL_PARTS
                # Without proxy.dialers, so are tokens, sessions and kubectl. The last two also need agent.who.
                if name in ("proxy", "proxy.dialers", "agent.who"):
                    base = {}
                output = render(merged(base, nested(path, None)))
                if name in removed:
                    self.assertIn(removed[name], usual)
                    self.assertNotIn(removed[name], output)
                else:
                    same = merged(base, nested(path, none[name])) if name in none else without(base, path)
                    self.assertEqual(output, usual if same == ALL_PARTS else render(same))

    def test_keys_within_maps_and_list_entries_may_be_empty(self):
        job = {"name": "a", "issuer": "https://ci.test", "claims": {"id": "1"}}
        port, empty = {"name": "a", "port": 80}, {"a": None}
        sparse = {"signer": {"enabled": True}, "sso": {"proxies": ["a:1"], "workloads": [job], "ca": {"text": "a"}}}
        sparse["proxy"] = {"service": {"extraPorts": [port]}}
        full = merged(sparse, {
            "commonLabels": empty,
            "agent": {"podAnnotations": empty, "podLabels": empty, "nodeSelector": empty},
            "sso": {"workloads": [job | {"groups": None, "jwks": None}], "ca": {"configMap": None, "key": None}},
            "proxy": {"files": empty, "service": {"annotations": empty, "extraPorts": [port | dict.fromkeys(("targetPort", "nodePort", "protocol"))]}},
        })
        self.assertEqual(objects(f"{TEMPLATE} -f -", full), objects(f"{TEMPLATE} -f -", sparse))
        # A rule without one of its claims would match more tokens.
        for claims in None, {"id": "1", "ref": None}:
            values = merged(sparse, {"sso": {"workloads": [job | {"claims": claims}]}})
            self.assertIn("claims", author.attempt(f"{TEMPLATE} -f -", json.dumps(values)).stderr)

    def test_empty_keys_grant_nothing(self):
        for agent, rules in ({"who": []}, None), ({"who": ["user:a"], "access": {"group": None}, "tap": {"volumes": None}}, ["users"]):
            chart = objects(f"{TEMPLATE} -f -", merged(ALL_PARTS, {"agent": agent}))
            role = chart.get("ClusterRole//mesh-access")
            self.assertEqual(role and [it["resources"][0] for it in role["rules"]], rules)
            config = self.effective_config("agent", chart["ConfigMap/mesh/mesh-agent"]["data"])
            self.assertEqual([it["pod_volumes"] for it in config.get("workload", [])], ["none"] if rules else [])
            self.assertEqual([it.get("groups", []) for it in config["kubernetes"].get("access", [])], [[]] if rules else [])

    def test_values_of_0_6_0_give_the_same_rights_and_restrictions(self):
        # With --reuse-values, Helm replaces the chart's defaults with those of the release.
        shutil.copytree(DIRECTORY / "deploy/helm", DIRECTORY / "reused")
        shutil.copy(released_chart() / "values.yaml", DIRECTORY / "reused")
        unconfined = {"podSecurityContext": None, "networkPolicy": {"enabled": None}, "agent": {"resources": None}}
        openshift = {"podSecurityContext": dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup")), "proxy": {"resources": {"limits": None}}}

        def essentials(chart, values):
            items = objects(f"helm template mesh {chart} --namespace mesh --set image.tag=v1 -f -", values)
            return {key: comparable(item) for key, item in items.items()}

        service = {"annotations": {"a": "1"}, "nodePort": 30443, "extraPorts": [{"name": "dns", "port": 53, "protocol": "UDP"}]}
        published = {"proxy": {"service": service}, "agent": {"extraEnv": [{"name": "A", "value": "1"}]}}
        parts = merged(ALL_PARTS, {"agent": {"tap": {"volumes": "read"}}}) | {"proxy": {"tokensSecret": "tokens", "readNeedsGrant": True}}
        for values in {}, parts, unconfined, openshift, published:
            before = essentials(released_chart(), values)
            # The intended differences, which concern no right.
            for monitor in (item for item in before.values() if item["kind"] == "ServiceMonitor"):
                monitor["spec"]["endpoints"][0]["honorLabels"] = True
            pod = before["StatefulSet/mesh/proxy"]["spec"]["template"]["spec"]
            pod["containers"][0]["readinessProbe"]["httpGet"]["path"] = "/readyz?exclude=draining"
            for chart, grace_seconds in ("deploy/helm", 620), ("reused", 45):
                pod["terminationGracePeriodSeconds"] = grace_seconds
                with self.subTest(chart=chart, values=values):
                    self.assertEqual(essentials(chart, merged(values, {"proxy": {"dialers": []}})), before)

    def test_tokens_sessions_and_kubectl_need_dialers(self):
        for value in "proxy.tokensSecret=tokens", "agent.develop={shop}", "agent.access.enabled=true", "proxy.kubectlIngress=true":
            with self.subTest(value):
                command = f"{TEMPLATE} --set 'agent.who={{user:a}},{value}'"
                for unset in "", "--set proxy.dialers=null":
                    result = author.attempt(f"{command} {unset}")
                    self.assertEqual((result.returncode, result.stdout), (1, ""))
                    self.assertIn("proxy.dialers is not set", result.stderr)
                self.assertNotIn("[[grant]]", author.run(f"{command} --set-json 'proxy.dialers=[]'"))
                author.run(f"{command} --set proxy.enabled=false")

    def test_only_dialers_get_a_grant(self):
        dialers = ["user:alice", "group:ops", "token:ci-*"]
        values = {"proxy": {"dialers": dialers}, "agent": {"develop": ["shop"], "who": ["user:bob"]}}
        config = self.effective_config("proxy", objects(f"{TEMPLATE} -f -", values)["ConfigMap/mesh/proxy"]["data"], IDENTITY)
        self.assertEqual(config["grant"], [{"who": dialers, "may": ["dial"], "agents": ["*"]}])
        self.assertNotIn("[[grant]]", author.run(TEMPLATE))

    def test_tap_opens_no_volumes_by_default(self):
        chart = objects(f"{TEMPLATE} --set '{TAP}'")
        config = self.effective_config("agent", chart["ConfigMap/mesh/mesh-agent"]["data"])
        self.assertEqual([it["pod_volumes"] for it in config["workload"]], ["none"])
        self.assertNotIn("true ||", json.dumps(chart["ValidatingAdmissionPolicy//mesh-tap"]))

    def test_false_is_ignored_for_rules_that_always_apply(self):
        variables = [{"name": f"MESH__PROXY__{name}", "value": "false"} for name in ("READ_NEEDS_GRANT", "END_REVOKED")]
        for text in (
            "[proxy]\nread_needs_grant = false\nend_revoked=false # why\nadopt_denials = false\n",
            "proxy.read_needs_grant = false\nproxy.end_revoked = false\nproxy.adopt_denials = false\n",
            'proxy = { "read_needs_grant" = false, end_revoked = false, adopt_denials = false }\n',
        ):
            with self.subTest(text):
                proxy = {"readNeedsGrant": False, "config": text, "extraEnv": variables}
                agent = {"config": "[agent]\nend_revoked = false\n"}
                chart = objects(f"{TEMPLATE} -f -", {"proxy": proxy, "agent": agent})
                config = self.effective_config("proxy", chart["ConfigMap/mesh/proxy"]["data"], IDENTITY)["proxy"]
                self.assertEqual({config["read_needs_grant"], config["end_revoked"]}, {True})
                self.assertFalse(config["adopt_denials"])
                self.assertNotIn("MESH__PROXY__", json.dumps(chart["StatefulSet/mesh/proxy"]))
                self.assertEqual(chart["ConfigMap/mesh/mesh-agent"]["data"]["extra.toml"], agent["config"])

    def test_own_options_of_argo_cd_keep_server_side_apply(self):
        key = "argocd.argoproj.io/sync-options"
        for own, expected in ("Delete=false", "Delete=false,ServerSideApply=true"), ("ServerSideApply=false",) * 2:
            items = objects(f"{TEMPLATE} -f -", {"proxy": {"service": {"annotations": {key: own}}}})
            self.assertEqual(items["Service/mesh/agents"]["metadata"]["annotations"][key], expected)

    def test_proxies_accept_restrictions_and_files(self):
        site = '[[site]]\nname = "a.test"\nagent = "web-*"\nstandby = "spare"\nprefer = "near"\ntarget = "a:80"\nopen = true\n'
        proxy = {"readNeedsGrant": True, "adoptDenials": True, "config": f'{SITES}error_page = "error.html"\n{site}'}
        before, after = (objects(f"{TEMPLATE} -f -", {"proxy": proxy | {"files": {"error.html": it}}}) for it in ("a", "{{status}}\n"))
        self.assertEqual({key for key in before if before[key] != after[key]}, {"ConfigMap/mesh/proxy"})
        config = self.effective_config("proxy", after["ConfigMap/mesh/proxy"]["data"], IDENTITY)
        self.assertEqual(config["proxy"], config["proxy"] | {"read_needs_grant": True, "adopt_denials": True})
        self.assertRegex(config["ingress"][0]["error_page"], "error.html$")

    def test_common_labels_reach_every_object_and_pod_but_no_selector(self):
        values = merged(ALL_PARTS, {"proxy": {"udpService": {"enabled": True}}})
        before = objects(f"{TEMPLATE} -f -", values)
        labels = {"team": "edge", "app.kubernetes.io/name": "other"}
        for key, item in objects(f"{TEMPLATE} -f -", values | {"commonLabels": labels}).items():
            self.assertEqual(item["metadata"]["labels"], labels | before[key]["metadata"].get("labels", {}), key)
            if "template" in item.get("spec", {}):
                self.assertEqual(item["spec"]["template"]["metadata"]["labels"].pop("team"), "edge")
            self.assertEqual(item.get("spec"), before[key].get("spec"))

    def test_versions_are_that_of_the_workspace(self):
        version = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["version"]
        lines = author.run("helm show chart deploy/helm").splitlines()
        self.assertIn(f"version: {version}", lines)
        self.assertIn(f"appVersion: {version}", lines)

    def test_oldest_versions_of_kubernetes(self):
        for values, oldest, before, text in (
            (f"{EVERYTHING},{MONITORING},agent.tap.enabled=false", "1.24.0", "1.23.17", "requires kubeVersion"),
            (TAP, "1.30.0", "1.29.15", "agent.tap needs Kubernetes 1.30"),
        ):
            command = f"{TEMPLATE} --set '{values}' --kube-version"
            for suffix in "", "-eks-1", "-gke.100", "+k3s1":
                with self.subTest(oldest + suffix):
                    author.run(f"{command} {oldest}{suffix}")
                    result = author.attempt(f"{command} {before}{suffix}")
                    self.assertEqual((result.returncode, result.stdout), (1, ""))
                    self.assertIn(text, result.stderr)

    def test_readme_needs_no_file_outside_the_chart(self):
        readme = author.run("helm show readme deploy/helm")
        self.assertIn("helm install", readme)
        self.assertNotRegex(readme, r"\]\(|https?://")

    def test_releases_in_two_namespaces_share_no_object(self):
        first, second = (objects(f"{TEMPLATE}-{it} --set '{EVERYTHING},signer.namespace={it}'") for it in "ab")
        self.assertEqual(first.keys() & second.keys(), set())

    def test_works_as_a_subchart(self):
        shutil.copytree(DIRECTORY / "deploy/helm", DIRECTORY / "parent/charts/mesh")
        dependency = {"name": "mesh", "version": "*", "alias": "tunnel", "condition": "tunnel.enabled"}
        parent = {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": [dependency]}
        (DIRECTORY / "parent/Chart.yaml").write_text(json.dumps(parent))
        subchart = objects("helm template platform parent --namespace mesh --set tunnel.enabled=true,global.team=a")
        self.assertEqual(subchart, objects(TEMPLATE))
        (DIRECTORY / "parent/values.yaml").write_text("tunnel:\n  enabled: true\n  image:\n  agent:\n    tolerations:\n")
        self.assertEqual(objects("helm template platform parent --namespace mesh"), subchart)

    def test_mistakes_are_rejected(self):
        for values, text in (
            ("proxy.replica=2", "replica"),
            ("prometheusRule.runbookUrl=https://wiki.test/alerts#top", "runbookUrl"),
            # In a values file, YAML reads 1.0 as 1, and 0123456 as 42798.
            ("image.tag=1", "tag"),
            ("agent.who={agent:*}", "who"),
            ("proxy.dialers={alice}", "dialers"),
            # Such a grant would close all other sites and ports.
            ("proxy.dialers={ingress:*}", "dialers"),
            ("agent.access.group=system:masters", "group"),
            ("agent.tap.enabled=true", "name at least one"),
            ("agent.extraKinds={Rollout}", "name at least one"),
            ("proxy.service.protocols={SCTP}", "protocols"),
            ("proxy.service.protocols={UDP},proxy.udpService.enabled=true", "only one of them"),
            ("proxy.service.nodePort=30443,proxy.udpService.nodePort=30443,proxy.udpService.enabled=true", "cannot share"),
            ("proxy.files.denied\\.txt=a", "the chart itself writes"),
            ("proxy.service.port=8443,proxy.kubectlIngress=true", "8443/TCP twice"),
            ("agent.develop={mesh}", "another --namespace"),
            ("agent.develop={mesh-signer}", "holds the CA key"),
            ("agent.secret=proxy-certs", "one of its own"),
            ("agent.replicas=2", "set agent.enrol"),
            ("agent.enrol=true,agent.access.enabled=true", "fixed name"),
            ("proxy.dialers={user:a},agent.access.enabled=true", "agent.who is not set"),
            ("proxy.enabled=false,agent.develop={shop},agent.who=null", "agent.who is not set"),
            ("sso.issuer=https://id.test", "set signer.enabled"),
            ("sso.host=proxy.example.com", "needs an HTTPS ingress"),
            ("signer.enabled=true,sso.clientId=a", "set sso.issuer"),
            ("signer.enabled=true,sso.issuer=https://id.test", "set sso.host"),
            (PEOPLE, "set sso.clientId"),
            (f"{PEOPLE},sso.clientId=a", "set sso.domain"),
            (f"{PEOPLE},sso.webClientId=b", "set sso.webClientSecret.secret"),
            (f"{PEOPLE},sso.clientId=a,sso.webClientId=a,sso.webClientSecret.secret=a", "change sso.webClientId"),
            ("sso.webIssuer=https://id.test", "set sso.webClientId"),
            ("sso.webPort=0", "webPort"),
            ("sso.sshCa.secret=a", "set signer.enabled"),
            ("sso.clientSecret=s3cret", "clientSecret"),
            ("sso.groups[0].name=ops,sso.groups[0].claims.id=4711", "claims"),
            ("sso.ca.configMap=a", "key"),
            ("sso.ca.text=a,sso.ca.configMap=a,sso.ca.key=a", "ca"),
            ("signer.enabled=true,signer.namespace=mesh", "for the signer alone"),
            ("signer.enabled=true,signer.namespace=default", "for the signer alone"),
            ("signer.enabled=true,signer.namespace=kube-system", "for the signer alone"),
        ):
            with self.subTest(values):
                result = author.attempt(f"{TEMPLATE} --set '{values}'")
                self.assertEqual((result.returncode, result.stdout), (1, ""))
                self.assertIn(text, result.stderr)
