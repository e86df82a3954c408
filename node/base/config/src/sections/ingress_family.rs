//! The IP families of shared ingresses.
//!
//! One file sets `0.0.0.0` or `[::]` for all proxies, but each has its own `quic.listen` and its own kernel. Each therefore
//! chooses the address of the sockets. The source does so too, because a follower can become the source. The ingress keeps
//! its `listen` as its name, to which the shared grants and sites refer.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use mesh_os::host::Ipv6Sockets;
use mesh_proto::site::SiteTable;

use super::clients::ClientNetworks;
use super::ingress::IngressConfig;
use super::ingress_spec::IngressProtocol;
use super::listeners::ListenRange;
use super::site::Site;
use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::sharing::FOLLOW_KEY;

const ANY_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
const ANY_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// The listeners of a proxy that are no ingresses, and may have the TCP port of one.
const OTHER_LISTENERS: [FullKey; 3] = [
    key!(quic.websocket_listen),
    key!(metrics.listen),
    key!(admin.listen),
];

/// Sets [`IngressConfig::socket_ip`] of the shared ingresses. `quic` is `quic.listen`, and `served` is `proxy.serve_config`.
pub(super) fn adapt(
    check: &Checker<'_>,
    quic: SocketAddr,
    served: Option<&Path>,
    sites: &SiteTable<Site>,
    ingresses: &mut [IngressConfig],
) {
    if served.is_none() && !check.is_set(FOLLOW_KEY) {
        return;
    }
    let Some((written, bound)) = replacement(quic.ip(), mesh_os::host::ipv6_sockets()) else {
        return;
    };
    // A port that the other family already has a listener for would be bound twice.
    let others = OTHER_LISTENERS
        .into_iter()
        .filter_map(|key| ListenRange::written(check, &key));
    let taken: BTreeSet<_> = ingresses
        .iter()
        .map(IngressConfig::range)
        .chain(others)
        .filter(|range| range.first.is_ipv6() == bound.is_ipv6())
        .flat_map(|range| range.ports().map(move |port| (range.protocol, port)))
        .collect();
    for (index, ingress) in ingresses.iter_mut().enumerate() {
        let range = ingress.range();
        if ingress.listen.ip() == written
            && check.is_shared(&key!(ingress[index].listen), served)
            && !range
                .ports()
                .any(|port| taken.contains(&(range.protocol, port)))
            && (bound.is_ipv4() || admits_both_families(ingress, sites))
        {
            ingress.socket_ip = Some(bound);
        }
    }
}

/// Returns the address of shared ingresses that does not suit a proxy, and the one that it binds instead.
fn replacement(quic: IpAddr, sockets: Ipv6Sockets) -> Option<(IpAddr, IpAddr)> {
    match sockets {
        Ipv6Sockets::DualStack => (quic == ANY_IPV6).then_some((ANY_IPV4, ANY_IPV6)),
        Ipv6Sockets::OnlyIpv6 => None,
        Ipv6Sockets::Unsupported => Some((ANY_IPV6, ANY_IPV4)),
    }
}

/// A client falls back to IPv4 if the IPv6 port is closed, but not if `allow_from` refuses it there. And an ingress or
/// a site that `deny_from` closes for all of IPv4 must stay closed.
fn admits_both_families(ingress: &IngressConfig, sites: &SiteTable<Site>) -> bool {
    let would_open = |site: &Site| {
        let [has_ipv4, has_ipv6] = ClientNetworks::FAMILIES
            .map(|family| ClientNetworks::may_leave_address(&[family], &[], &[&site.deny_from]));
        has_ipv6 && !has_ipv4
    };
    let has_closed_site =
        matches!(ingress.protocol, IngressProtocol::Sites { .. }) && sites.iter().any(would_open);
    !has_closed_site
        && ClientNetworks::FAMILIES.into_iter().all(|family| {
            ClientNetworks::may_leave_address(
                &[family],
                &[&ingress.allow_from],
                &[&ingress.deny_from],
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_kernel_without_ipv6_falls_back_to_ipv4() {
        let fallback = replacement(ANY_IPV4, Ipv6Sockets::Unsupported);
        assert_eq!(fallback, Some((ANY_IPV6, ANY_IPV4)));
        assert_eq!(replacement(ANY_IPV4, Ipv6Sockets::OnlyIpv6), None);
        assert_eq!(replacement(ANY_IPV6, Ipv6Sockets::OnlyIpv6), None);
    }
}
