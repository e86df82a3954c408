//! The HTTPS ingress of an ingress with `redirect`. Its rules apply to the visitors who have already used HTTPS with a
//! trusted proxy, because a redirect would lead them back to that proxy.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;

use super::ingress::IngressConfig;
use super::ingress_spec::IngressProtocol;
use crate::checker::Checker;
use crate::full_key::key;

/// Returns the positions of each ingress that redirects and has trusted proxies, and of the one to which it redirects.
pub fn https_ingresses(all: &[IngressConfig]) -> Vec<(usize, usize)> {
    let serving = Vec::from_iter(all.iter().enumerate().filter(|(_, it)| it.serves_sites()));
    let is_behind_proxy = |ingress: &IngressConfig| {
        ingress.protocol == IngressProtocol::Sites { redirect: true }
            && !ingress.trusted_proxies().is_empty()
    };
    let plain = all.iter().enumerate().filter(|(_, it)| is_behind_proxy(it));
    plain
        .filter_map(|(position, plain)| Some((position, plain.find_https(&serving)?)))
        .collect()
}

impl IngressConfig {
    /// Returns the networks of `trusted_proxies`.
    pub fn trusted_proxies(&self) -> &[IpNet] {
        &self.kind_keys.trusted_proxies
    }

    /// Whether this ingress may serve the requests that arrive at `plain`. The peer of a connection must not come from a
    /// PROXY header that it would not accept itself.
    pub fn may_serve_for(&self, plain: &Self) -> bool {
        self.serves_sites()
            && self.has_tls()
            && covers(&self.kind_keys.accept_proxy, &plain.kind_keys.accept_proxy)
    }

    /// Selects only among ingresses that listen on all addresses of this one, so that none gets clients from a network
    /// that cannot reach it.
    fn find_https(&self, serving: &[(usize, &Self)]) -> Option<usize> {
        let own = self.listen.ip();
        let has_address = |other: IpAddr| {
            other == own
                || other == Ipv6Addr::UNSPECIFIED
                || (other.is_unspecified() && own.is_ipv4())
        };
        let candidates = Vec::from_iter(serving.iter().filter(|it| has_address(it.1.listen.ip())));
        let at_443 = candidates.iter().filter(|it| it.1.listen.port() == 443);
        let (position, ingress) = match at_443.min_by_key(|it| it.1.listen.ip() != own) {
            Some(found) => **found,
            // Ports are mapped, as in a container, and the redirect can reach no other ingress.
            None if self.listen.port() != 80 && candidates.len() == 1 => *candidates[0],
            None => return None,
        };
        ingress.has_tls().then_some(position)
    }
}

/// Warns of the proxies that only the ingress with `redirect` trusts.
pub(super) fn warn_of_loops(check: &mut Checker<'_>, all: &[IngressConfig]) {
    for (position, https) in https_ingresses(all) {
        let (plain, https) = (&all[position], &all[https]);
        let key = if !https.may_serve_for(plain) {
            key!(ingress[position].accept_proxy)
        } else if !covers(https.trusted_proxies(), plain.trusted_proxies()) {
            key!(ingress[position].trusted_proxies)
        } else {
            continue;
        };
        check.warn(
            &key,
            format!(
                "has networks that the ingress at {} lacks, so HTTPS visitors that arrive here through them are \
                 redirected without end: write the same list in both",
                https.listen
            ),
        );
    }
}

fn covers(outer: &[IpNet], inner: &[IpNet]) -> bool {
    let is_covered = |network: &IpNet| outer.iter().any(|outer| outer.contains(network));
    inner.iter().all(is_covered)
}
