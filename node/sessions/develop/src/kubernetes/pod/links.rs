//! The variables by which a pod finds the Services of its namespace, such as `DB_SERVICE_HOST`.
//!
//! They contain the cluster IP, or the service's name where the session cannot route that IP. A `[[service]]` gets only
//! the variables for its host and its port.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use mesh_api::workload::WorkloadService;
use mesh_proto::target::IpProtocol;

use super::variables::{Variable, Variables};
use crate::kubernetes::client::Client;
use crate::kubernetes::{DiscoveredService, namespace};

/// Gives each service its cluster IP as its address. A session then leads the address in the variables to the
/// service, also if `agent.allow` has only its name.
pub(in crate::kubernetes) fn use_cluster_ips(
    services: &mut [WorkloadService],
    all: &[DiscoveredService],
) {
    let ips: BTreeMap<_, _> = all
        .iter()
        .filter_map(|found| Some((&found.config.name, found.cluster_ip?)))
        .collect();
    for service in services.iter_mut().filter(|service| !service.prefers_dns) {
        if let Some(ip) = ips.get(&service.name) {
            service.address = Some(SocketAddr::new(*ip, service.port).to_string());
        }
    }
}

/// Returns the variables of the Services that the agent offers in the client's namespace.
pub(super) fn variables(client: Client<'_>) -> Variables {
    let mut links = Variables::new();
    for found in client.kubernetes.services.now().iter() {
        if let Some(ip) = found.cluster_ip
            && found.namespace == *client.namespace
        {
            let address = SocketAddr::new(ip, found.in_sessions.port);
            let protocol = found.config.protocol.ip_protocol();
            add_port(
                &mut links,
                &found.service,
                &found.port_name,
                protocol,
                address,
            );
        }
    }
    // A `[[service]]` replaces the Service of its name.
    if namespace(client.kubernetes).as_ref() == Some(client.namespace) {
        let config = client.kubernetes.config();
        for service in &config.services {
            if let Some(port) = config.sessions.service_port(service) {
                let name = service.name.as_str();
                set(&mut links, name, "SERVICE_HOST", name);
                set(&mut links, name, "SERVICE_PORT", &port.to_string());
            }
        }
    }
    links
}

/// Returns whether a pod may have this variable for a Service that the agent does not offer.
pub(super) fn is_link_name(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT")
}

/// The first port of a Service is its default.
pub(super) fn add_port(
    links: &mut Variables,
    service: &str,
    port_name: &str,
    protocol: IpProtocol,
    address: SocketAddr,
) {
    let (ip, port) = (address.ip().to_string(), address.port().to_string());
    let protocol = match protocol {
        IpProtocol::Tcp => "tcp",
        IpProtocol::Udp => "udp",
    };
    let url = format!("{protocol}://{address}");
    let mut set = |suffix: &str, value: &str| set(links, service, suffix, value);
    set("SERVICE_HOST", &ip);
    set("SERVICE_PORT", &port);
    if !port_name.is_empty() {
        set(&format!("SERVICE_PORT_{port_name}"), &port);
    }
    set("PORT", &url);
    set(&format!("PORT_{port}_{protocol}"), &url);
    set(&format!("PORT_{port}_{protocol}_PROTO"), protocol);
    set(&format!("PORT_{port}_{protocol}_PORT"), &port);
    set(&format!("PORT_{port}_{protocol}_ADDR"), &ip);
}

fn set(links: &mut Variables, service: &str, suffix: &str, value: &str) {
    // With these, client libraries would look for the pod's token.
    if service == "kubernetes" {
        return;
    }
    let name = format!("{service}_{suffix}").to_uppercase();
    links
        .entry(name.replace('-', "_"))
        .or_insert_with(|| Variable::Plain(value.into()));
}
