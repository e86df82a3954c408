//! Turns the hosts of the agent's namespaces into its services.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use aws_lc_rs::digest;
use mesh_agent::targets::DiscoveredPort;
use mesh_api::kube::cluster_domain;
use mesh_api::workload::{SERVICE, WorkloadService, host_names};
use mesh_config::ServiceConfig;
use mesh_proto::allow::AllowList;
use mesh_proto::name::{NodeName, ServiceName};
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::{Protocol, SERVICES_MAX};

use super::fields::PortReference;
use super::hosts::{Host, HostPort, hosts};
use super::service_objects::Namespaces;
use super::taps::TapTarget;
use crate::remedy::Remedy;

/// The places among [`SERVICES_MAX`] that derived hosts leave to the exposed ports of sessions.
const SERVICES_RESERVED: usize = 64;

/// The longest name of a service, in bytes.
const NAME_BYTES_MAX: usize = 63;

/// One port of a Service, or of a pod of a headless one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DiscoveredService {
    pub(crate) config: ServiceConfig,
    /// `NAME-PORT` for the only port of a host, and `NAME` for the default among several.
    pub(crate) alias: Option<ServiceName>,
    /// With the names that it has in its own namespace.
    pub(super) in_sessions: WorkloadService,
    pub(super) namespace: NodeName,
    /// The name of the Service.
    pub(super) service: String,
    /// Empty if the port has no name.
    pub(super) port_name: String,
    /// `None` for a headless Service and an external name.
    pub(super) cluster_ip: Option<IpAddr>,
    /// `None` if it does not select pods.
    pub(super) tap: Option<TapTarget>,
    /// The name that works only in its own namespace.
    short_name: String,
}

impl DiscoveredService {
    /// Returns whether `name` is its name or its alias.
    pub(crate) fn is_named(&self, name: &ServiceName) -> bool {
        self.config.name == *name || self.alias.as_ref() == Some(name)
    }

    /// Returns what the agent needs to announce and to dial it.
    pub(super) fn to_port(&self) -> DiscoveredPort {
        DiscoveredPort {
            config: self.config.clone(),
            alias: self.alias.clone(),
            host: self.in_sessions.same_host_as.clone(),
        }
    }
}

/// Returns the services to offer, and the reason for each port that is left out. The first of `namespaces` is the
/// default. `configured` has the protocol and the host names of each `[[service]]`, its own name first. They take precedence.
pub(super) fn select(
    all: &Namespaces,
    namespaces: &[NodeName],
    allow: &AllowList,
    configured: Vec<(IpProtocol, Vec<String>)>,
) -> (Vec<DiscoveredService>, BTreeMap<String, String>) {
    let mut selection = Selection {
        all,
        namespaces,
        allow,
        room: SERVICES_MAX.saturating_sub(configured.len()),
        names: configured
            .iter()
            .filter_map(|(_, names)| names.first()?.parse().ok())
            .collect(),
        configured: configured
            .into_iter()
            .flat_map(|(protocol, names)| names.into_iter().map(move |name| (protocol, name)))
            .collect(),
        services: Vec::new(),
        skipped: BTreeMap::new(),
    };
    let hosts = hosts(all, namespaces);
    // UDP comes last, so that it takes no name and no place of a TCP port.
    for protocol in [IpProtocol::Tcp, IpProtocol::Udp] {
        for host in &hosts {
            selection.add(host, protocol);
        }
    }
    selection.settle_aliases();
    (selection.services, selection.skipped)
}

/// Returns the services as a workload in `namespace` addresses them: only those of its namespace have short names.
pub(super) fn seen_from(all: &[DiscoveredService], namespace: &NodeName) -> Vec<WorkloadService> {
    let own = all.iter().filter(|found| found.namespace == *namespace);
    let own: BTreeSet<_> = own.flat_map(|found| &found.in_sessions.names).collect();
    let seen = |found: &DiscoveredService| {
        let mut service = found.in_sessions.clone();
        if found.namespace != *namespace {
            let names = &mut service.names;
            names.retain(|name| *name != found.short_name && !own.contains(name));
        }
        service
    };
    all.iter().map(seen).collect()
}

/// Returns the names of the Services in `namespace` that have a TCP port, and select a pod with one of these label sets.
pub(super) fn selecting(
    all: &[DiscoveredService],
    namespace: &NodeName,
    pods: &[BTreeMap<String, String>],
) -> Vec<ServiceName> {
    let targets = all.iter().filter_map(|found| found.tap.as_ref());
    let selecting = targets.filter(|target| {
        let selects = |labels: &BTreeMap<String, String>| {
            let mut terms = target.selector.iter();
            terms.all(|(label, value)| labels.get(label) == Some(value))
        };
        target.namespace == *namespace && pods.iter().any(selects)
    });
    let names = selecting.filter_map(|target| target.service.parse().ok());
    Vec::from_iter(BTreeSet::from_iter(names))
}

struct Selection<'a> {
    all: &'a Namespaces,
    namespaces: &'a [NodeName],
    allow: &'a AllowList,
    /// The most services that can be added to those of the config.
    room: usize,
    /// The host names of the config's services.
    configured: BTreeSet<(IpProtocol, String)>,
    /// Those of `services`, and of the config's services.
    names: BTreeSet<ServiceName>,
    services: Vec<DiscoveredService>,
    skipped: BTreeMap<String, String>,
}

impl Selection<'_> {
    /// Removes the aliases that are names of something else too.
    fn settle_aliases(&mut self) {
        let mut seen = BTreeSet::new();
        let mut contested = self.configured.clone();
        for found in &self.services {
            for name in found.alias.iter().chain([&found.config.name]) {
                let key = (found.config.protocol.ip_protocol(), name.to_string());
                contested.extend((!seen.insert(key.clone())).then_some(key));
            }
        }
        for found in &mut self.services {
            let protocol = found.config.protocol.ip_protocol();
            found.alias.take_if(|it| {
                it.as_str() == SERVICE || contested.contains(&(protocol, it.to_string()))
            });
            if protocol == IpProtocol::Tcp {
                found.in_sessions.alias.clone_from(&found.alias);
            }
        }
    }

    fn add(&mut self, host: &Host<'_>, protocol: IpProtocol) {
        let is_default = self.namespaces.first() == Some(host.namespace);
        let mut names = host_names(&host.short_name(), Some(host.namespace));
        // The short name of a `[[service]]` belongs to the default namespace.
        let mut own = names.iter().skip(usize::from(!is_default));
        if own.any(|name| self.configured.contains(&(protocol, name.clone()))) {
            return;
        }
        // All pods of a Service share an entry of the log.
        let mut subject = format!("{}{}", host.pod.map_or("", |_| "*."), host.service);
        if !is_default {
            subject = format!("{subject}.{}", host.namespace);
        }
        let Some(ports) = &host.ports else {
            let why = "it has no ports, and none are known of its pods or target: add ports to the Service";
            self.skipped.insert(subject, why.to_owned());
            return;
        };
        for port in ports
            .iter()
            .filter(|port| port.protocol.ip_protocol() == protocol)
        {
            match self.offer(host, port) {
                Ok(mut found) => {
                    names.extend(port.is_numbered.then(|| found.config.name.to_string()));
                    found.in_sessions.names = std::mem::take(&mut names);
                    self.names.insert(found.config.name.clone());
                    self.services.push(found);
                }
                Err(why) => drop(self.skipped.insert(
                    format!("{}{subject}:{}", protocol.prefix(), port.number),
                    why,
                )),
            }
        }
    }

    fn offer(&self, host: &Host<'_>, port: &HostPort<'_>) -> Result<DiscoveredService, String> {
        let address = address(host, port, self.allow)?;
        let (plain, numbered) = (self.name(host, None), self.name(host, Some(port)));
        let (name, alias) = if port.is_numbered {
            (numbered?, plain.ok().filter(|_| port.is_default))
        } else {
            (plain?, numbered.ok())
        };
        // Proxies could not tell that a shortened name and its alias may be the same port.
        let is_whole = |it: &ServiceName| it.as_str().len() < NAME_BYTES_MAX;
        let alias = alias.filter(|it| is_whole(it) && is_whole(&name));
        let is_udp = port.protocol == Protocol::UDP;
        if name.as_str() == SERVICE
            || self
                .configured
                .contains(&(port.protocol.ip_protocol(), name.to_string()))
            || self.names.contains(&name)
        {
            return Err(in_use(name.as_str()));
        }
        let reserved = usize::from(host.is_derived) * SERVICES_RESERVED;
        if self.services.len() + reserved >= self.room {
            return Err(format!(
                "the agent already has {} services: narrow {}",
                SERVICES_MAX - reserved,
                Remedy::Allow.name()
            ));
        }
        let has_pods = host.pod.is_none() && !host.selector.is_empty();
        Ok(DiscoveredService {
            alias,
            tap: (has_pods && !is_udp).then(|| TapTarget {
                name: name.clone(),
                other_name: None,
                namespace: host.namespace.clone(),
                service: host.service.to_owned(),
                selector: host.selector.clone(),
                port: port
                    .target
                    .cloned()
                    .unwrap_or(PortReference::Number(port.number)),
                is_http: port.protocol == Protocol::Http,
                uses_unready_pods: host.uses_unready_pods,
            }),
            in_sessions: WorkloadService {
                name: name.clone(),
                port: port.number,
                names: Vec::new(),
                is_http: port.protocol == Protocol::Http,
                // A Service without a selector may lead to a third party, which must not learn flags.
                may_be_http: port.may_be_http && !host.selector.is_empty(),
                address_port: Some(port.number),
                address: Some(address.to_string()),
                same_host_as: port
                    .is_numbered
                    .then(|| self.name(host, None))
                    .transpose()?,
                alias: None,
                prefers_dns: host.is_derived && !is_udp,
                is_udp,
            },
            config: ServiceConfig {
                name,
                address,
                protocol: port.protocol,
            },
            namespace: host.namespace.clone(),
            service: host.service.to_owned(),
            port_name: port.name.to_owned(),
            cluster_ip: host.cluster_ip,
            short_name: host.short_name(),
        })
    }

    /// Returns `SERVICE[-POD][-PORT[-udp]][--NAMESPACE]`.
    fn name(&self, host: &Host<'_>, port: Option<&HostPort<'_>>) -> Result<ServiceName, String> {
        let mut stem = host.service.to_owned();
        stem.extend(host.pod.map(|pod| format!("-{pod}")));
        if let Some(port) = port {
            let protocol = if port.protocol == Protocol::UDP {
                "-udp"
            } else {
                ""
            };
            stem = format!("{stem}-{}{protocol}", port.label);
        }
        let others = self.namespaces.get(1..).unwrap_or_default();
        let own = others.iter().find(|other| *other == host.namespace);
        let suffix = own.map_or_else(String::new, |own| format!("--{own}"));
        let name = shortened(&stem, &suffix);
        // The author of a Service must not receive the grants for a name of another namespace.
        let owner = others
            .iter()
            .filter(|other| {
                let rest = name.strip_suffix(other.as_str());
                rest.is_some_and(|rest| rest.ends_with("--"))
            })
            .max_by_key(|other| other.as_str().len());
        let objects = self.all.get(host.namespace);
        let is_service = objects.is_some_and(|found| found.services.by_name.contains_key(&stem));
        if owner != own || (is_service && stem != host.service) {
            return Err(in_use(&name));
        }
        name.parse::<ServiceName>()
            .map_err(|error| format!("{error}: add a [[service]] with another name"))
    }
}

fn in_use(name: &str) -> String {
    format!("the name {name} is in use: add a [[service]] with another name")
}

/// Joins the parts of a name. If they are too long, a hash replaces the end of `stem`.
fn shortened(stem: &str, suffix: &str) -> String {
    if stem.len() + suffix.len() <= NAME_BYTES_MAX {
        return format!("{stem}{suffix}");
    }
    let hash = digest::digest(&digest::SHA256, stem.as_bytes());
    let end = format!(
        "-{:.8}{suffix}",
        data_encoding::HEXLOWER.encode(hash.as_ref())
    );
    let kept = NAME_BYTES_MAX.saturating_sub(end.len());
    format!("{stem:.kept$}{end}")
}

/// Returns the cluster IP or the DNS name of a host, whichever `allow` covers.
fn address(host: &Host<'_>, port: &HostPort<'_>, allow: &AllowList) -> Result<Target, String> {
    let (protocol, port) = (port.protocol.ip_protocol(), port.number);
    let (name, namespace) = (host.short_name(), host.namespace);
    let ip = host
        .cluster_ip
        .map(|ip| Target::Address(SocketAddr::new(ip, port)));
    let short = format!("{name}.{namespace}.svc:{port}");
    let long = format!("{name}.{namespace}.svc.{}:{port}", cluster_domain());
    [ip, long.parse().ok(), short.parse().ok()]
        .into_iter()
        .flatten()
        .find(|target| allow.permits(protocol, target))
        .ok_or_else(|| {
            let rule = host.pod.map(|pod| long.replacen(pod, "*", 1));
            let rule = rule.unwrap_or(long);
            format!(
                "{} does not cover it: add \"{}{rule}\"",
                Remedy::Allow.name(),
                protocol.prefix()
            )
        })
}
