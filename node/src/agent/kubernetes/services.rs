//! Turns the Services of a namespace into services of the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use mesh_proto::allow::AllowList;
use mesh_proto::name::{NodeName, ServiceName};
use mesh_proto::target::Target;
use mesh_proto::wire::{Protocol, SERVICES_MAX};

use super::objects::{ServicePort, ServiceSpec};
use crate::api::workload::{SERVICE, WorkloadService, host_names};
use crate::config::{AgentConfig, ServiceConfig, SessionsConfig};

/// One TCP port of a Service.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::agent) struct DiscoveredService {
    pub(in crate::agent) config: ServiceConfig,
    pub(super) in_sessions: WorkloadService,
    pub(super) namespace: NodeName,
    /// The name of the Service.
    pub(super) service: String,
    /// Empty if the port has no name.
    pub(super) port_name: String,
    /// `None` for a headless Service and an external name.
    pub(super) cluster_ip: Option<IpAddr>,
}

/// Returns the services to offer, and the reason for each port that is left out. Names of the config take precedence.
pub(super) fn select(
    specs: &BTreeMap<String, ServiceSpec>,
    namespace: &NodeName,
    agent: &AgentConfig,
    sessions: &SessionsConfig,
) -> (Vec<DiscoveredService>, BTreeMap<String, String>) {
    let configured: BTreeSet<_> = agent
        .services
        .iter()
        .flat_map(|service| sessions.host_names(&service.name))
        .collect();
    let (mut services, mut skipped) = (Vec::new(), BTreeMap::new());
    for (host, spec) in specs.iter().filter(|(host, _)| !configured.contains(*host)) {
        let Ok(host_name) = host.parse::<ServiceName>() else {
            continue;
        };
        let mut names = host_names(&host_name, Some(namespace));
        let ports = spec.ports.iter().filter(|port| port.protocol == "TCP");
        // A grant for a name must not move to another port when one is added.
        let has_several = ports.clone().count() > 1;
        let mut numbers = BTreeSet::new();
        for port in ports {
            // The name of a headless Service resolves to its pods, so clients use their port.
            let pod_port = port
                .target_port
                .as_u64()
                .and_then(|number| u16::try_from(number).ok());
            let number = pod_port
                .filter(|_| spec.cluster_ip == "None")
                .unwrap_or(port.port);
            if !numbers.insert(number) {
                continue;
            }
            let offer = || -> Result<_, String> {
                let address = address(host, namespace, spec, number, &agent.allow)?;
                let name = if has_several {
                    format!("{host}-{number}")
                } else {
                    host.clone()
                };
                if name == SERVICE
                    || configured.contains(&name)
                    || (has_several && specs.contains_key(&name))
                {
                    return Err(format!(
                        "the name {name} is in use: add a [[service]] with another name"
                    ));
                }
                if agent.services.len() + services.len() >= SERVICES_MAX {
                    return Err(format!(
                        "the agent already has {SERVICES_MAX} services: narrow agent.allow"
                    ));
                }
                let name = name
                    .parse::<ServiceName>()
                    .map_err(|error| error.to_string())?;
                Ok(ServiceConfig {
                    name,
                    address,
                    protocol: protocol(port),
                })
            };
            match offer() {
                Ok(config) => {
                    names.extend(has_several.then(|| config.name.to_string()));
                    let in_sessions = WorkloadService {
                        name: config.name.clone(),
                        port: number,
                        names: std::mem::take(&mut names),
                        is_http: config.protocol == Protocol::Http,
                        address_port: Some(number),
                        address: Some(config.address.to_string()),
                        same_host_as: has_several.then(|| host_name.clone()),
                    };
                    services.push(DiscoveredService {
                        config,
                        in_sessions,
                        namespace: namespace.clone(),
                        service: host.clone(),
                        port_name: port.name.clone(),
                        cluster_ip: spec.cluster_ip.parse().ok(),
                    });
                }
                Err(why) => drop(skipped.insert(format!("{host}:{number}"), why)),
            }
        }
    }
    (services, skipped)
}

/// Returns the cluster IP or the DNS name of a Service, whichever `allow` covers.
fn address(
    host: &str,
    namespace: &NodeName,
    spec: &ServiceSpec,
    port: u16,
    allow: &AllowList,
) -> Result<Target, String> {
    let ip = spec
        .cluster_ip
        .parse()
        .map(|ip| Target::Address(SocketAddr::new(ip, port)));
    // The short form also resolves in a cluster with another domain.
    let [long, short] =
        [".cluster.local", ""].map(|domain| format!("{host}.{namespace}.svc{domain}:{port}"));
    [ip.ok(), long.parse().ok(), short.parse().ok()]
        .into_iter()
        .flatten()
        .find(|target| allow.0.iter().any(|rule| rule.covers(target)))
        .ok_or_else(|| format!("agent.allow does not cover it: add \"{long}\""))
}

fn protocol(port: &ServicePort) -> Protocol {
    let declared = port
        .app_protocol
        .as_deref()
        .or_else(|| port.name.split('-').next());
    match declared {
        Some("http" | "kubernetes.io/h2c" | "kubernetes.io/ws") => Protocol::Http,
        Some("https" | "kubernetes.io/wss") => Protocol::Https,
        _ => Protocol::Tcp,
    }
}
