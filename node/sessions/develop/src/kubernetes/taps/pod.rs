//! A pod behind an intercepted Service: who may intercept it, and the plan for its tap.

use std::collections::BTreeMap;

use mesh_config::{SessionsConfig, WorkloadKind};
use mesh_proto::actor::Actor;
use mesh_proto::intercept::InterceptRule;
use serde::Deserialize as _;
use serde_json::Value;

use super::TapTarget;
use crate::kubernetes::fields::{Owner, PortReference};
use crate::kubernetes::lineage::{CustomOwner, Lineage, Tables};
use crate::kubernetes::objects::{Container, Pod, Resources};
use crate::kubernetes::pod::{MESH_LABEL, nano_units};
use crate::remedy::{Remedy, in_config, in_own_table};
use crate::tap::plan::{Plan, Probes};

/// The remedy for a pod that cannot have a tap.
pub(super) const FALLBACK: &str = "put the agent in front of the Service, with service.listen";

pub(super) const UNKNOWN_OWNER: &str = "the API server has not reported the pod's owner yet";

/// The containers of service meshes. A tap would get the traffic before them, encrypted and without their checks.
const MESH_SIDECARS: [&str; 5] = [
    "istio-proxy",
    "linkerd-proxy",
    "consul-dataplane",
    "kuma-sidecar",
    "envoy-sidecar",
];
const AMBIENT_ANNOTATION: &str = "ambient.istio.io/redirection";

impl Pod {
    /// Whether its containers are starting or running. A tap that starts with them misses the fewest requests.
    pub(super) fn has_started(&self) -> bool {
        self.status.phase == "Running"
            || (self.status.phase == "Pending" && self.status.conditions.is_true("Initialized"))
    }

    /// Whether a Service may send it new connections, now or soon.
    pub(super) fn is_serving(&self) -> bool {
        self.status.phase == "Running" && !self.is_ending()
    }

    /// Whether the Service sends it new connections now.
    pub(super) fn is_endpoint(&self, target: &TapTarget) -> bool {
        self.is_serving() && (target.uses_unready_pods || self.status.conditions.is_true("Ready"))
    }

    pub(super) fn owner(&self) -> Option<&Owner> {
        self.metadata.owner_references.first()
    }

    /// Returns `None` until the agent has followed the pod's owner.
    pub(super) fn lineage(&self, rights: &Rights<'_>) -> Option<Lineage> {
        let custom = match self.owner() {
            Some(owner) => rights.owners.get(owner)?.clone(),
            None => None,
        };
        let (name, owners) = (&self.metadata.name, &self.metadata.owner_references);
        Some(Lineage::new(WorkloadKind::Pod, name, owners, custom))
    }

    /// Checks the rights in the tables of the pod's own workload, because a Service may select the pods of several.
    pub(super) fn permits(
        &self,
        rights: &Rights<'_>,
        user: &Actor,
        rule: &InterceptRule,
    ) -> Result<(), String> {
        self.check_tables(rights, user, rule, false)
    }

    /// Like [`Self::permits`], for an intercept that also closes earlier connections.
    pub(super) fn permits_closing(
        &self,
        rights: &Rights<'_>,
        user: &Actor,
        rule: &InterceptRule,
    ) -> Result<(), String> {
        self.check_tables(rights, user, rule, true)
    }

    fn check_tables(
        &self,
        rights: &Rights<'_>,
        user: &Actor,
        rule: &InterceptRule,
        closes: bool,
    ) -> Result<(), String> {
        let lineage = self.lineage(rights).ok_or(UNKNOWN_OWNER)?;
        let (kind, name) = lineage.workload();
        let (label, value) = MESH_LABEL;
        let labels = &self.metadata.labels;
        if labels.get(label).is_some_and(|found| found == value) {
            return Err(format!(
                "{name} is a part of the mesh, by its label {label}"
            ));
        }
        let tables = Tables {
            sessions: rights.sessions,
            namespace: &rights.target.namespace,
            own_namespace: rights.own_namespace,
        };
        // The last offer is that of the whole workload. One that has the user is nearer to a permission.
        let mut offers = lineage.offers(tables);
        offers.sort_by_key(|offer| user.is_in(&offer.table.who));
        let mut denial = format!(
            "no table covers the {kind} {name}: name it and its kind in {}",
            in_config("a [[workload]]")
        );
        for offer in offers {
            let table = offer.table;
            let setting = if !user.is_in(&table.who) {
                Remedy::Who.name_in(table)
            } else if !rights.target.is_listed_in(rights.sessions, table) {
                in_own_table("workload.intercept")
            } else if rule.all && !table.intercept_all {
                Remedy::InterceptAll.name_in(table)
            } else if closes && !table.close_earlier {
                Remedy::CloseEarlier.name_in(table)
            } else {
                return Ok(());
            };
            denial = format!(
                "{user} needs {setting} for the {} {}",
                offer.kind, offer.name
            );
        }
        Err(denial)
    }

    /// Returns the plan for the pod's tap, without intercepts, or why the pod cannot have one.
    pub(super) fn plan(&self, target: &TapTarget) -> Result<Plan, String> {
        let (spec, mut containers) = (&self.spec, self.containers());
        if spec.host_network || spec.host_pid {
            return Err(format!(
                "a tap in a pod with hostNetwork or hostPID would reach the node: {FALLBACK}"
            ));
        }
        if containers.any(|container| MESH_SIDECARS.contains(&container.name.as_str()))
            || self.metadata.annotations.contains_key(AMBIENT_ANNOTATION)
        {
            return Err(format!(
                "a tap would bypass the pod's service mesh: {FALLBACK}"
            ));
        }
        let port = self
            .containers()
            .find_map(|container| container.port(&target.port));
        let port = port
            .ok_or_else(|| format!("no container has the Service's targetPort {}", target.port))?;
        let mut plan = Plan {
            service: target.name.clone(),
            port,
            is_http: target.is_http,
            probes: Probes::default(),
            memory_bytes: self.memory_limit(),
            intercepts: Vec::new(),
            close_earlier: Vec::new(),
        };
        for container in self.containers() {
            for probe in [
                &container.liveness_probe,
                &container.readiness_probe,
                &container.startup_probe,
            ] {
                let uses_port = |action: &str| {
                    PortReference::deserialize(&probe[action]["port"])
                        .is_ok_and(|probed| container.port(&probed) == Some(port))
                };
                if ["httpGet", "tcpSocket", "grpc"].into_iter().any(uses_port) {
                    let addresses = self.status.host_ips.iter().map(|address| &address.ip);
                    let addresses = addresses.chain([&self.status.host_ip]);
                    plan.probes.sources = addresses.filter_map(|ip| ip.parse().ok()).collect();
                }
                plan.is_http |= uses_port("grpc");
                if uses_port("httpGet") && probe["httpGet"]["scheme"] != "HTTPS" {
                    plan.is_http = true;
                    plan.probes.paths.extend(disguised_path(&probe["httpGet"]));
                }
            }
        }
        Ok(plan)
    }

    /// In bytes. Without a limit of its own, a pod has one only if all its containers do.
    fn memory_limit(&self) -> Option<u64> {
        let limit = |resources: &Resources| nano_units(resources.limits.get("memory")?);
        let containers = self
            .spec
            .containers
            .iter()
            .map(|container| limit(&container.resources));
        let nano_bytes = limit(&self.spec.resources).or(containers.sum())?;
        u64::try_from(nano_bytes / 1_000_000_000).ok()
    }
}

/// By the first owner of a pod.
pub(super) type CustomOwners = BTreeMap<Owner, Option<CustomOwner>>;

/// What decides who may intercept the pods of a Service.
#[derive(Clone, Copy)]
pub(super) struct Rights<'a> {
    pub(super) sessions: &'a SessionsConfig,
    pub(super) target: &'a TapTarget,
    /// That of the agent's pod.
    pub(super) own_namespace: &'a str,
    pub(super) owners: &'a CustomOwners,
}

impl Container {
    /// Resolves a number, or the name of one of the container's ports.
    fn port(&self, port: &PortReference) -> Option<u16> {
        match port {
            PortReference::Number(number) => Some(*number),
            PortReference::Name(name) => self
                .ports
                .iter()
                .find(|own| own.name == *name && own.protocol != "UDP")
                .map(|own| own.port),
        }
    }
}

/// Returns the path of an HTTP probe that sets its own `User-Agent`.
fn disguised_path(probe: &Value) -> Option<String> {
    let mut names = probe["httpHeaders"]
        .as_array()?
        .iter()
        .filter_map(|header| header["name"].as_str());
    names.find(|name| name.eq_ignore_ascii_case("user-agent"))?;
    let path = probe["path"].as_str()?.split('?').next()?;
    Some(format!("/{}", path.trim_start_matches('/')))
}
