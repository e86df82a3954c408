//! Finds names and addresses that lead by IPv6 to a listener that has only IPv4.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use futures_util::StreamExt as _;
use futures_util::stream;
use mesh_config::{IngressConfig, IngressProtocol, ListenRange, NodeSpec, ProxyConfig};
use mesh_proto::remedy::Remedy;
use mesh_proto::target::split_port;
use mesh_proto::tunnel::ProxyAddress;
use tokio::time::{Instant, timeout_at};

use super::names::{ANY_LABEL, DEADLINE, resolve};
use super::{CONCURRENCY, Finding};

/// The `check` of the findings.
pub(crate) const IPV6_CHECK: &str = "ipv6";

/// The most names of sites that are resolved.
const SITE_NAMES_MAX: usize = 256;

/// The most names in one finding.
const SHOWN_NAMES_MAX: usize = 3;

/// The first six segments of the addresses that DNS64 invents for IPv4 hosts (RFC 6052).
const NAT64_PREFIX: [u16; 6] = [0x64, 0xff9b, 0, 0, 0, 0];

/// Checks the listeners of a proxy. `given` are further names, of sites or of the proxy. They are checked first.
pub(crate) async fn check_ipv6<C>(
    spec: &NodeSpec<C>,
    proxy: &ProxyConfig,
    given: &[&str],
) -> Vec<Finding> {
    let quic = &proxy.common.quic;
    let is_site = |name: &&str| {
        spec.sites
            .lookup(name)
            .is_some_and(|found| !found.is_catch_all)
    };
    let advertised = quic.advertise.iter().chain(&quic.peer_advertise);
    let own: BTreeSet<String> = advertised
        .filter_map(|address| direct_host(address))
        .chain(
            given
                .iter()
                .copied()
                .filter(|name| !is_site(name))
                .map(str::to_owned),
        )
        .collect();
    let ingresses: Vec<&IngressConfig> = proxy
        .ingresses
        .iter()
        .filter(|ingress| lacks_ipv6(ingress, &proxy.ingresses))
        .collect();
    let serves = |ingress: &IngressConfig, name: &str| {
        let found = spec.sites.lookup(name);
        found.is_some_and(|found| found.sites().any(|site| ingress.serves(site)))
    };
    let mut seen = BTreeSet::new();
    let configured = spec
        .sites
        .iter()
        .map(|site| site.name.replacen('*', ANY_LABEL, 1));
    let site_names: Vec<String> = given
        .iter()
        .map(|name| (*name).to_owned())
        .chain(configured)
        .filter(|name| {
            is_site(&name.as_str()) && ingresses.iter().any(|ingress| serves(ingress, name))
        })
        .filter(|name| seen.insert(name.clone()))
        .collect();

    let (own, _) = with_ipv6(own.iter()).await;
    let (sites, checked) = with_ipv6(site_names.iter().take(SITE_NAMES_MAX)).await;
    let mut findings = Vec::new();
    if quic.listen.is_ipv4() && !own.is_empty() {
        findings.push(of_nodes(quic.listen, &own));
    }
    for ingress in ingresses {
        // A listener on one address is not meant for all addresses of the proxy.
        let own = own.iter().filter(|_| ingress.listen.ip().is_unspecified());
        let sites = sites.iter().filter(|name| serves(ingress, name));
        let names: Vec<&str> = sites.chain(own).copied().collect();
        if !names.is_empty() {
            findings.push(of_ingress(ingress, &names));
        }
    }
    if checked < site_names.len() {
        let count = site_names.len();
        let found = format!("only {checked} of the {count} names of sites were checked for IPv6");
        findings.push(Finding::ok(IPV6_CHECK, found));
    }
    findings
}

/// Returns the host of an advertised address. A URL leads to a load balancer instead.
fn direct_host(address: &str) -> Option<String> {
    let is_url = address.parse::<ProxyAddress>().ok()?.url().is_some();
    let (host, _) = split_port(address);
    (!is_url).then(|| host.to_owned())
}

/// Whether the clients of other hosts connect to this ingress themselves, and find no IPv6 at its port.
fn lacks_ipv6(ingress: &IngressConfig, all: &[IngressConfig]) -> bool {
    let range = ingress.bound_range();
    let has_twin = all
        .iter()
        .map(IngressConfig::range)
        .any(|other: ListenRange| {
            other.first.is_ipv6()
                && other.protocol == range.protocol
                && other.ports().contains(&range.first.port())
        });
    // A CDN or a load balancer can accept IPv6, and connect by IPv4.
    let has_front = ingress.has_front();
    range.first.is_ipv4() && !range.first.ip().is_loopback() && !has_twin && !has_front
}

/// Returns the hosts that lead to an IPv6 address, and how many hosts were checked within the deadline.
async fn with_ipv6<'a>(hosts: impl Iterator<Item = &'a String>) -> (Vec<&'a str>, usize) {
    let deadline = Instant::now() + DEADLINE;
    let mut answers = stream::iter(hosts)
        .map(|host| async move { (host, resolve(&format!("{host}:443")).await) })
        .buffered(CONCURRENCY);
    let mut found = Vec::new();
    let mut checked = 0;
    while let Ok(Some((host, addresses))) = timeout_at(deadline, answers.next()).await {
        checked += 1;
        if leads_to_ipv6(&addresses.unwrap_or_default()) {
            found.push(host.as_str());
        }
    }
    (found, checked)
}

fn leads_to_ipv6(addresses: &[SocketAddr]) -> bool {
    let has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
    addresses
        .iter()
        .any(|address| match address.ip().to_canonical() {
            IpAddr::V4(_) => false,
            // A client of `localhost` is refused at once, and then tries the other address.
            IpAddr::V6(Ipv6Addr::LOCALHOST) => !has_ipv4,
            IpAddr::V6(ip) => !ip.segments().starts_with(&NAT64_PREFIX),
        })
}

fn found(names: &[&str], listener: &str) -> String {
    let mut shown = names[..names.len().min(SHOWN_NAMES_MAX)].join(", ");
    if names.len() > SHOWN_NAMES_MAX {
        shown += &format!(" and {} more", names.len() - SHOWN_NAMES_MAX);
    }
    format!("clients of {shown} can use IPv6, but {listener} has only IPv4")
}

fn of_nodes(listen: SocketAddr, names: &[&str]) -> Finding {
    let port = listen.port();
    Finding::warning(
        IPV6_CHECK,
        found(names, &format!("quic.listen ({listen})")),
        Remedy::from("set ")
            .entry("quic.listen", format!("[::]:{port}"))
            .then(" and restart the proxy; or repeat its ")
            .command("setup cluster")
            .then(" or ")
            .command("setup proxy")
            .then(" with --ipv6 --replace"),
    )
}

fn of_ingress(ingress: &IngressConfig, names: &[&str]) -> Finding {
    let range = ingress.range();
    let mut both = range;
    both.first.set_ip(Ipv6Addr::UNSPECIFIED.into());
    let then = if matches!(ingress.protocol, IngressProtocol::Sites { .. }) {
        Remedy::default()
    } else {
        Remedy::from(", and ")
            .command("setup port")
            .then(" with --replace")
    };
    Finding::warning(
        IPV6_CHECK,
        found(names, &format!("the ingress {range}")),
        Remedy::from(format!("set its listen to \"{}\", and add ingress:{both} to its grants; or, on the host where you make changes, \
             repeat ", both.without_protocol())).command("setup cluster").then(" with --ipv6 --replace").then(then).then("; then restart each proxy"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_real_ipv6_addresses_count() {
        for (addresses, expected) in [
            ("192.0.2.1", false),
            ("2001:db8::1", true),
            ("192.0.2.1 2001:db8::1", true),
            ("::1", true),
            ("::1 127.0.0.1", false),
            ("::ffff:192.0.2.1", false),
            ("192.0.2.1 64:ff9b::192.0.2.1", false),
        ] {
            let parse = |ip: &str| SocketAddr::new(ip.parse().unwrap(), 443);
            let parsed: Vec<_> = addresses.split(' ').map(parse).collect();
            assert_eq!(leads_to_ipv6(&parsed), expected, "{addresses}");
        }
    }
}
