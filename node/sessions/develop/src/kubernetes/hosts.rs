//! The host names that the Services of a namespace define, and the ports that clients use with them.
//!
//! A headless or `ExternalName` Service that declares no ports inherits those of a pod, or of the Service that it
//! names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_proto::name::NodeName;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::Protocol;

use super::fields::{Port, PortReference};
use super::service_objects::{EndpointSlice, NamespaceObjects, Namespaces, ServiceSpec};

/// A Service, or a pod of a headless one.
pub(super) struct Host<'a> {
    pub(super) namespace: &'a NodeName,
    pub(super) service: &'a str,
    /// The pod's hostname.
    pub(super) pod: Option<&'a str>,
    pub(super) cluster_ip: Option<IpAddr>,
    pub(super) selector: &'a BTreeMap<String, String>,
    pub(super) uses_unready_pods: bool,
    /// `None` if the Service has no ports, and none were found for it.
    pub(super) ports: Option<Vec<HostPort<'a>>>,
    /// Whether this is a pod, or a Service without ports of its own.
    pub(super) is_derived: bool,
}

impl Host<'_> {
    /// Returns the name within the namespace, such as `db` or `db-0.db`.
    pub(super) fn short_name(&self) -> String {
        let service = self.service;
        self.pod
            .map_or_else(|| service.to_owned(), |pod| format!("{pod}.{service}"))
    }
}

pub(super) struct HostPort<'a> {
    pub(super) name: &'a str,
    pub(super) number: u16,
    /// The `targetPort` of a Service.
    pub(super) target: Option<&'a PortReference>,
    /// The number in `NAME-PORT`. Pods do not change it, because a grant for a name must not move to another port.
    pub(super) label: u16,
    /// Whether that is the name of the agent's service: if the host has several ports; for a TCP port, several of TCP.
    pub(super) is_numbered: bool,
    /// Whether `NAME` leads to it in that case too.
    pub(super) is_default: bool,
    pub(super) protocol: Protocol,
    /// Whether the protocol is `tcp` only by default.
    pub(super) may_be_http: bool,
}

/// Returns the hosts of the namespaces that have been listed, in the order of `namespaces`, the derived ones last.
pub(super) fn hosts<'a>(all: &'a Namespaces, namespaces: &'a [NodeName]) -> Vec<Host<'a>> {
    let listed: BTreeMap<_, _> = all
        .iter()
        .filter(|(_, objects)| objects.listed().is_some())
        .map(|(name, objects)| (name.as_str(), Index::new(objects)))
        .collect();
    let mut hosts = Vec::new();
    for namespace in namespaces {
        let Some(index) = listed.get(namespace.as_str()) else {
            continue;
        };
        for (service, object) in &index.objects.services.by_name {
            let (spec, slices) = (&object.spec, index.slices(service));
            let of_target = || {
                let (service, namespace) = target(&spec.external_name)?;
                let index = listed.get(namespace)?;
                index.ports(service, index.slices(service))
            };
            let host = |pod: Option<&'a str>, ports| Host {
                namespace,
                service,
                pod,
                cluster_ip: spec.cluster_ip.parse().ok(),
                selector: &spec.selector,
                uses_unready_pods: spec.publish_not_ready_addresses,
                ports,
                is_derived: pod.is_some() || spec.ports.is_empty(),
            };
            hosts.push(host(None, index.ports(service, slices).or_else(of_target)));
            // With two address families, a pod is in two slices.
            let pods: BTreeMap<_, _> = slices
                .iter()
                .filter(|_| spec.is_headless())
                .flat_map(|&slice| slice.hostnames().map(move |pod| (pod, slice)))
                .collect();
            for (pod, slice) in pods {
                hosts.push(host(Some(pod), index.ports(service, &[slice])));
            }
        }
    }
    hosts.sort_by_key(|host| (host.is_derived, host.pod.is_some()));
    hosts
}

/// The objects of a namespace, with its EndpointSlices by Service.
struct Index<'a> {
    objects: &'a NamespaceObjects,
    slices: BTreeMap<&'a str, Vec<&'a EndpointSlice>>,
}

impl<'a> Index<'a> {
    fn new(objects: &'a NamespaceObjects) -> Self {
        let slices = objects.slices_by_service();
        Self { objects, slices }
    }

    fn slices(&self, service: &str) -> &[&'a EndpointSlice] {
        self.slices.get(service).map_or(&[], Vec::as_slice)
    }

    /// Returns the ports of a Service, or else those of its containers.
    fn ports(&self, service: &str, slices: &[&EndpointSlice]) -> Option<Vec<HostPort<'a>>> {
        let object = self.objects.services.by_name.get(service)?;
        let (spec, annotated) = (
            &object.spec,
            object.metadata.annotations.default_port.as_deref(),
        );
        let ports = if spec.ports.is_empty() && spec.is_headless() {
            &self.objects.container_ports.get(service)?.ports
        } else {
            &spec.ports
        };
        let of = |protocol| ports.iter().filter(move |port| port.protocol == protocol);
        let tcp = of("TCP").count();
        let udp = of("UDP").count();
        let mut seen = BTreeSet::new();
        let default = default_port(ports, annotated);
        let found = of("TCP").chain(of("UDP")).filter_map(|port| {
            let (declared, number) = numbers(spec, port, slices);
            let has_several = match protocol(port).ip_protocol() {
                IpProtocol::Tcp => tcp > 1,
                IpProtocol::Udp => tcp + udp > 1,
            };
            seen.insert((&port.protocol, number)).then(|| HostPort {
                name: &port.name,
                number,
                target: port.target_port.as_ref(),
                label: declared,
                is_numbered: has_several || (annotated.is_some() && default != Some(port)),
                is_default: default == Some(port),
                protocol: protocol(port),
                may_be_http: protocol(port) == Protocol::Tcp
                    && declared_protocol(port) != Some("tcp"),
            })
        });
        (!ports.is_empty()).then(|| found.collect())
    }
}

/// Returns the annotated port, or else the only one that is not for metrics. TCP has precedence. `agent.allow` has no
/// influence, so that a rule cannot move a name to another port.
fn default_port<'a>(ports: &'a [Port], annotated: Option<&str>) -> Option<&'a Port> {
    let candidates = ports.iter().filter(|port| match annotated {
        Some(text) => port.name == text || text.parse() == Ok(port.port),
        None => !port.name.contains("metrics"),
    });
    let (tcp, others): (Vec<_>, Vec<_>) = candidates.partition(|port| port.protocol == "TCP");
    match (&tcp[..], &others[..]) {
        ([only], _) | ([], [only]) => Some(only),
        _ => None,
    }
}

/// Returns the number that the Service alone gives a port, and the one that clients use.
fn numbers(spec: &ServiceSpec, port: &Port, slices: &[&EndpointSlice]) -> (u16, u16) {
    if !spec.is_headless() {
        return (port.port, port.port);
    }
    // The name of a headless Service resolves to its pods, so clients use their port.
    if let Some(PortReference::Number(number)) = port.target_port {
        return (number, number);
    }
    let of_pods = slices
        .iter()
        .flat_map(|slice| slice.ports())
        .filter(|found| port.target_port.is_some() && found.name == port.name && found.port > 0)
        .map(|found| found.port);
    (port.port, of_pods.min().unwrap_or(port.port))
}

/// Returns the Service and the namespace in a name such as `db-0.db.data.svc.cluster.local`.
fn target(external_name: &str) -> Option<(&str, &str)> {
    let labels: Vec<_> = external_name.split('.').collect();
    labels.windows(3).find_map(|labels| match *labels {
        [service, namespace, "svc"] => Some((service, namespace)),
        _ => None,
    })
}

fn declared_protocol(port: &Port) -> Option<&str> {
    port.app_protocol
        .as_deref()
        .or_else(|| port.name.split('-').next())
}

fn protocol(port: &Port) -> Protocol {
    match declared_protocol(port) {
        _ if port.protocol == "UDP" => Protocol::UDP,
        Some("http" | "kubernetes.io/h2c" | "kubernetes.io/ws") => Protocol::Http,
        Some("https" | "kubernetes.io/wss") => Protocol::Https,
        _ => Protocol::Tcp,
    }
}
