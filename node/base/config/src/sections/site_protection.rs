//! A site without `auth`, `open` or `ingresses` has the protection of its ingresses. These must agree, or a further ingress
//! would publish it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::Ipv4Net;
use mesh_api::workload::names::is_localhost;
use mesh_proto::remedy::Remedy;

use super::auth::IngressAuth;
use super::clients::ClientNetworks;
use super::ingress::IngressConfig;
use super::site::Site;
use crate::ProxySpec;
use crate::checker::Checker;
use crate::full_key::{FullKey, key};

/// The addresses of carrier-grade NAT (RFC 6598), which VPNs also use.
const SHARED_ADDRESSES: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10);

/// What keeps strangers from the sites of an ingress.
///
/// The address of the listener counts only without the keys, which admit the same clients at any address. `deny_from`
/// counts only beside `allow_from`, because a client can change its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protection<'a> {
    Keys {
        auth: &'a IngressAuth,
        /// `allow_from` and `deny_from`.
        networks: Option<(&'a ClientNetworks, &'a ClientNetworks)>,
    },
    Loopback,
    /// The load balancer on this host may admit everyone, or have a login.
    LoopbackBehindFront,
    /// Each such address may belong to another network.
    PrivateAddress(IpAddr),
    None,
}

/// An ingress that serves sites, for the comparison with the others.
pub(super) struct ComparedIngress<'a> {
    spec: &'a IngressConfig,
    protection: Protection<'a>,
    /// Equal for ingresses with the same protection, so that long lists are not compared again for each site.
    class: usize,
    is_from_snapshot: bool,
}

/// Returns those of `all` that serve sites, the protected ones first.
pub(super) fn compare<'a>(
    check: &Checker<'_>,
    all: &'a [IngressConfig],
) -> Vec<ComparedIngress<'a>> {
    let mut compared: Vec<ComparedIngress<'a>> = Vec::new();
    for (index, spec) in all
        .iter()
        .enumerate()
        .filter(|(_, spec)| spec.serves_sites())
    {
        let protection = Protection::of(spec);
        let same = compared.iter().find(|other| other.protection == protection);
        let class = same.map_or(index, |other| other.class);
        compared.push(ComparedIngress {
            spec,
            protection,
            class,
            is_from_snapshot: check.is_from_snapshot(&key!(ingress[index].listen)),
        });
    }
    compared.sort_by_key(|ingress| ingress.protection.rank());
    compared
}

/// Rejects a site that relies on ingresses with different protection.
///
/// A follower cannot correct the files of its source, and needs their grants. If the conflict is within those
/// files, it therefore only narrows the site.
pub(super) fn check_site(
    check: &mut Checker<'_>,
    table: &FullKey,
    site: &mut Site,
    ingresses: &[ComparedIngress<'_>],
) {
    if site.auth.is_some() || check.is_set(&key!(table as site, ingresses)) {
        return;
    }
    let serving: Vec<_> = ingresses
        .iter()
        .filter(|ingress| ingress.spec.serves(site))
        .collect();
    let Some(first) = serving.first() else {
        return;
    };
    let (same, others): (Vec<&ComparedIngress<'_>>, Vec<_>) = serving
        .iter()
        .partition(|ingress| ingress.class == first.class);
    let Some(other) = others.last() else {
        return;
    };
    let what = format!(
        "{} is served by ingresses that differ in protection: {}",
        site.label,
        difference(first, other)
    );
    let kept: Vec<SocketAddr> = same.iter().map(|ingress| ingress.spec.listen).collect();
    let addresses: Vec<String> = kept.iter().map(ToString::to_string).collect();
    let remedy = Remedy::from("in this site, write ")
        .entry("ingresses", addresses)
        .then(" to serve it only there, or ")
        .entry("open", true)
        .then(" if it is public, or give it its own auth");
    let key = key!(table as site, name);
    if !check.is_from_snapshot(&key) {
        check.error(&key, what, remedy);
    } else if !serving.iter().all(|ingress| ingress.is_from_snapshot) {
        let remedy = Remedy::from("at the source, ").then(remedy).then(
            "; if this proxy is stopped, start it without its own ingress until it has that change",
        );
        check.error(&key, what, remedy);
    } else {
        let is_clear = others
            .iter()
            .all(|ingress| ingress.protection == Protection::None);
        let (kept, effect) = if is_clear {
            (kept, "serves it only at the protected ones")
        } else {
            (Vec::new(), "does not serve it")
        };
        check.warn(
            &key,
            Remedy::from(format!("{what}, so this proxy {effect}: at the source, ")).then(remedy),
        );
        site.restrict_to(kept);
    }
}

impl ProxySpec {
    /// Whether a site of this name would be public at one ingress and protected at another, unless it has `open`.
    pub fn is_partly_public(&self, site_name: &str) -> bool {
        let serving = self
            .ingresses
            .iter()
            .filter(|ingress| ingress.serves_sites());
        let (public, protected): (Vec<_>, Vec<_>) =
            serving.partition(|ingress| Protection::of(ingress) == Protection::None);
        !public.is_empty() && !protected.is_empty() && !is_localhost(site_name)
    }
}

impl<'a> Protection<'a> {
    fn of(ingress: &'a IngressConfig) -> Self {
        let networks = ingress
            .allow_from
            .is_protection()
            .then_some((&ingress.allow_from, &ingress.deny_from));
        let address = ingress.listen.ip().to_canonical();
        if ingress.auth != IngressAuth::Open || networks.is_some() {
            Self::Keys {
                auth: &ingress.auth,
                networks,
            }
        } else if ingress.is_local() {
            Self::Loopback
        } else if address.is_loopback() {
            Self::LoopbackBehindFront
        } else if is_private(address) {
            Self::PrivateAddress(address)
        } else {
            Self::None
        }
    }

    /// Lower for the protection that a remedy suggests to keep.
    fn rank(self) -> u8 {
        match self {
            Self::Keys { auth, networks } => {
                u8::from(*auth == IngressAuth::Open) * 2 + u8::from(networks.is_none())
            }
            Self::Loopback => 3,
            Self::LoopbackBehindFront => 4,
            Self::PrivateAddress(_) => 5,
            Self::None => 6,
        }
    }

    /// Continues a sentence that begins with the ingress.
    fn describe(self) -> String {
        match self {
            Self::Keys {
                auth: IngressAuth::Open,
                ..
            } => "has allow_from".to_owned(),
            Self::Keys {
                auth,
                networks: None,
            } => format!("has auth.{}", auth.method()),
            Self::Keys {
                auth,
                networks: Some(_),
            } => format!("has auth.{} and allow_from", auth.method()),
            Self::Loopback => "admits only this host".to_owned(),
            Self::LoopbackBehindFront => "admits the clients of a proxy in front".to_owned(),
            Self::PrivateAddress(address) => format!("admits the private network of {address}"),
            Self::None => "admits every client".to_owned(),
        }
    }
}

fn difference(one: &ComparedIngress<'_>, other: &ComparedIngress<'_>) -> String {
    let first = one.spec;
    let second = other.spec;
    let first_text = one.protection.describe();
    let second_text = other.protection.describe();
    if first_text != second_text {
        return format!(
            "{} {first_text}, but {} {second_text}",
            first.listen, second.listen
        );
    }
    let key = if first.auth != second.auth {
        format!("auth.{}", first.auth.method())
    } else if first.allow_from != second.allow_from {
        "allow_from".to_owned()
    } else {
        "deny_from".to_owned()
    };
    format!("{} has another {key} than {}", first.listen, second.listen)
}

fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            address.is_private() || address.is_link_local() || SHARED_ADDRESSES.contains(&address)
        }
        IpAddr::V6(address) => address.is_unique_local() || address.is_unicast_link_local(),
    }
}
