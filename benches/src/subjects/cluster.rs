//! Three proxies of one cluster, as processes at fixed ports. They need a private network namespace.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use super::node::{certs, node_command};
use crate::process::Process;

pub(crate) const PROXIES: usize = 3;

/// The addresses of a proxy. Their ports are below the ephemeral range.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProxyAddresses {
    pub(crate) quic: SocketAddr,
    pub(crate) admin: SocketAddr,
    /// This and the following addresses are for the ingresses that a benchmark configures.
    pub(crate) http: SocketAddr,
    pub(crate) tcp: SocketAddr,
    pub(crate) udp: SocketAddr,
}

/// Creates the authority of `cluster` in `dir`, and the certificates of the proxies.
pub(crate) fn create_cluster(dir: &Path, cluster: &str) -> anyhow::Result<()> {
    certs(dir, &["init", "--cluster", cluster])?;
    for index in 0..PROXIES {
        certs(dir, &["issue", "proxy", &proxy_name(index)])?;
    }
    Ok(())
}

/// Starts a proxy, and does not wait for it. `more` continues the section `[proxy]` of its config.
pub(crate) fn start_proxy(dir: &Path, index: usize, more: &str) -> anyhow::Result<Process> {
    let name = proxy_name(index);
    let ProxyAddresses { quic, admin, .. } = addresses(index);
    let peers = quic_addresses();
    let config = format!(
        "role = \"proxy\"\n[quic]\nlisten = \"{quic}\"\n[admin]\nlisten = \"{admin}\"\n\
         [proxy]\nstate_dir = \"{name}.state\"\npeers = {peers:?}\n{more}"
    );
    Process::start(node_command(dir, &name, &config)?, dir, &name)
}

pub(crate) fn proxy_name(index: usize) -> String {
    format!("proxy-{index}")
}

pub(crate) fn addresses(index: usize) -> ProxyAddresses {
    let address = |first_port: u16| local(first_port + index as u16);
    ProxyAddresses {
        quic: address(1100),
        admin: address(1200),
        http: address(1300),
        tcp: address(1400),
        udp: address(1500),
    }
}

/// The addresses at which nodes and users dial the proxies.
pub(crate) fn quic_addresses() -> Vec<String> {
    (0..PROXIES)
        .map(|index| addresses(index).quic.to_string())
        .collect()
}

pub(crate) const fn local(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}
