//! `deploy/kubernetes`: validates each object against the schema of its kind. `release::pods` runs the pods.

mod install;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use mesh_harness::pki::Pki;
use mesh_harness::{Result, binary};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/kubernetes");

/// All objects of the directory.
pub(crate) struct Manifests(Vec<Value>);

impl Manifests {
    pub(crate) fn read() -> Result<Self> {
        Self::read_in(Path::new(DIR))
    }

    fn read_in(dir: &Path) -> Result<Self> {
        let mut objects = Vec::new();
        for path in files(dir)? {
            let text = fs::read_to_string(&path)?;
            let read = serde_saphyr::from_multiple::<Value>(&text);
            objects.extend(read.with_context(|| path.display().to_string())?);
        }
        Ok(Self(objects))
    }

    fn of<'m>(&'m self, kind: &str) -> impl Iterator<Item = &'m Value> {
        self.0.iter().filter(move |object| object["kind"] == kind)
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, kind: &str, name: &str) -> Result<T> {
        let object = self
            .of(kind)
            .find(|object| object["metadata"]["name"] == name);
        let object = object.with_context(|| format!("no {kind} {name}"))?;
        Ok(serde_json::from_value(object.clone())?)
    }
}

fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<Result<Vec<_>>>()?;
    paths.retain(|path| path.is_file());
    Ok(paths)
}

/// Checks that an object has no unknown key. Deserialization ignores unknown keys, so they are missing when the typed
/// value is serialized again.
fn has_only_known_keys<T: DeserializeOwned + Serialize>(object: &Value) -> Result {
    let typed: T = serde_json::from_value(object.clone())
        .with_context(|| format!("{} {}", object["kind"], object["metadata"]["name"]))?;
    contained_in(object, &serde_json::to_value(typed)?, "")
}

fn contained_in(written: &Value, typed: &Value, place: &str) -> Result {
    match (written, typed) {
        (Value::Object(written), Value::Object(typed)) => {
            for (key, value) in written {
                let place = format!("{place}.{key}");
                let typed = typed
                    .get(key)
                    .with_context(|| format!("{place} is unknown"))?;
                contained_in(value, typed, &place)?;
            }
        }
        (Value::Array(written), Value::Array(typed)) if written.len() == typed.len() => {
            for (index, (written, typed)) in written.iter().zip(typed).enumerate() {
                contained_in(written, typed, &format!("{place}[{index}]"))?;
            }
        }
        _ => ensure!(written == typed, "{place}: {written} is read as {typed}"),
    }
    Ok(())
}

#[test]
fn manifests_are_valid_and_consistent() -> Result {
    check_manifests(Path::new(DIR))
}

#[test]
fn example_for_developers_is_valid() -> Result {
    let example = Path::new(DIR).join("develop");
    check_manifests(&example)?;
    let map: Value = Manifests::read_in(&example)?.get("ConfigMap", "web-agent")?;
    let config = map["data"]["agent.toml"].as_str().context("no config")?;
    let dir = tempfile::tempdir()?;
    Pki::new("example.com")?.write(dir.path(), certs::Kind::Agent, "shop")?;
    fs::write(
        dir.path().join("agent.toml"),
        config.replace("/etc/mesh/certs/", ""),
    )?;
    let printed = binary::must(dir.path(), &["config", "check", "--config", "agent.toml"])?;
    assert!(
        printed.contains("is good: spiffe://example.com/agent/shop"),
        "{printed}"
    );
    Ok(())
}

fn check_schema(object: &Value) -> Result {
    match object["kind"].as_str().context("no kind")? {
        "Namespace" => has_only_known_keys::<Namespace>(object)?,
        "ConfigMap" => has_only_known_keys::<ConfigMap>(object)?,
        "StatefulSet" => has_only_known_keys::<StatefulSet>(object)?,
        "Deployment" => has_only_known_keys::<Deployment>(object)?,
        "Service" => has_only_known_keys::<Service>(object)?,
        "NetworkPolicy" => has_only_known_keys::<NetworkPolicy>(object)?,
        "PodDisruptionBudget" => has_only_known_keys::<PodDisruptionBudget>(object)?,
        "ServiceAccount" => has_only_known_keys::<ServiceAccount>(object)?,
        "Role" => has_only_known_keys::<Role>(object)?,
        "RoleBinding" => has_only_known_keys::<RoleBinding>(object)?,
        "Secret" => has_only_known_keys::<Secret>(object)?,
        "ClusterRole" => has_only_known_keys::<ClusterRole>(object)?,
        "ClusterRoleBinding" => has_only_known_keys::<ClusterRoleBinding>(object)?,
        "ValidatingAdmissionPolicy" => has_only_known_keys::<ValidatingAdmissionPolicy>(object)?,
        "ValidatingAdmissionPolicyBinding" => {
            has_only_known_keys::<ValidatingAdmissionPolicyBinding>(object)?;
        }
        // These kinds belong to other projects.
        "Kustomization" | "ServiceMonitor" => {}
        other => bail!("unsupported kind {other}"),
    }
    Ok(())
}

/// Checks that all objects are valid, and that their selectors and references match other objects.
fn check_manifests(dir: &Path) -> Result {
    let manifests = Manifests::read_in(dir)?;
    for object in &manifests.0 {
        check_schema(object)?;
    }
    // kustomization.yaml lists every file, the optional ones in comments.
    let kustomization = fs::read_to_string(dir.join("kustomization.yaml"))?;
    for path in files(dir)? {
        let name = path.file_name().context("no name")?.to_string_lossy();
        ensure!(
            name == "kustomization.yaml" || kustomization.contains(&format!("- {name}\n")),
            "{name} is not in kustomization.yaml"
        );
    }

    let pods: Vec<_> = manifests
        .of("StatefulSet")
        .chain(manifests.of("Deployment"))
        .map(|set| &set["spec"]["template"])
        .collect();
    let selected = |selector: &Value| -> Result<Vec<&Value>> {
        let labels = selector.as_object().context("no labels are selected")?;
        let fits = |pod: &&&Value| {
            let own = &pod["metadata"]["labels"];
            labels.iter().all(|(name, value)| own[name] == *value)
        };
        let found: Vec<_> = pods.iter().filter(fits).copied().collect();
        ensure!(!found.is_empty(), "{selector} selects no pod");
        Ok(found)
    };
    let has_port = |pod: &Value, port: &Value, protocol: &Value| {
        let ports = pod["spec"]["containers"][0]["ports"].as_array();
        ports.into_iter().flatten().any(|own| {
            let own_protocol = own.get("protocol").unwrap_or(&Value::Null);
            own["name"] == *port && own_protocol == protocol
        })
    };
    for service in manifests.of("Service") {
        let ports = service["spec"]["ports"].as_array().context("no ports")?;
        for pod in selected(&service["spec"]["selector"])? {
            for port in ports {
                ensure!(
                    has_port(pod, &port["targetPort"], &port["protocol"]),
                    "{service}"
                );
            }
        }
    }
    for set in manifests
        .of("StatefulSet")
        .chain(manifests.of("Deployment"))
    {
        selected(&set["spec"]["selector"]["matchLabels"])?;
    }
    for budget in manifests.of("PodDisruptionBudget") {
        selected(&budget["spec"]["selector"]["matchLabels"])?;
    }
    for policy in manifests.of("NetworkPolicy") {
        for pod in selected(&policy["spec"]["podSelector"]["matchLabels"])? {
            for rule in policy["spec"]["ingress"].as_array().context("no rules")? {
                for port in rule["ports"].as_array().context("no ports")? {
                    ensure!(has_port(pod, &port["port"], &port["protocol"]), "{policy}");
                }
            }
        }
    }
    for monitor in manifests.of("ServiceMonitor") {
        let labels = &monitor["spec"]["selector"]["matchLabels"];
        let labels = labels.as_object().context("no labels")?;
        let port = &monitor["spec"]["endpoints"][0]["port"];
        let scraped = manifests.of("Service").filter(|service| {
            let own = &service["metadata"]["labels"];
            let ports = service["spec"]["ports"].as_array();
            labels.iter().all(|(name, value)| own[name] == *value)
                && ports.into_iter().flatten().any(|own| own["name"] == *port)
        });
        // The proxies and the agents. Alerts and dashboard select the jobs `mesh.*`.
        let job = monitor["spec"]["jobLabel"].as_str().context("no job")?;
        let jobs = scraped.map(|service| service["metadata"]["labels"][job].as_str());
        ensure!(jobs.eq([Some("mesh"); 2]), "{monitor}");
        // The operator gives each target a label `service`, and the alerts need that of the metrics.
        ensure!(
            monitor["spec"]["endpoints"][0]["honorLabels"] == true,
            "{monitor}"
        );
    }
    Ok(())
}

/// Nodes dial the same address on both transports, so each list of ports has both or neither.
#[test]
fn websocket_is_open_wherever_udp_is() -> Result {
    let manifests = Manifests::read()?;
    for name in ["proxies", "agents"] {
        let service: Service = manifests.get("Service", name)?;
        let ports = service.spec.and_then(|spec| spec.ports);
        let ports = ports.iter().flatten().filter(|port| port.port == 7443);
        let protocols = ports.map(|port| port.protocol.as_deref().unwrap_or("TCP"));
        ensure!(protocols.eq(["UDP", "TCP"]), "the Service {name}");
    }
    let policy: Value = manifests.get("NetworkPolicy", "proxy")?;
    let ports = &policy["spec"]["ingress"][0]["ports"];
    ensure!(
        ports[0]["port"] == "quic" && ports[1]["port"] == "websocket",
        "{ports}"
    );
    Ok(())
}
