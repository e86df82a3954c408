//! `allow_from` and `deny_from`: the addresses of the clients that an ingress or a site admits.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::ingress::IngressConfig;
use super::site::Site;
use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::rights::listed;
use crate::setting::Setting;
use crate::values::network;

/// The most networks of one key, which covers the published ranges of large providers.
const NETWORKS_MAX: usize = 16_384;

/// Bounds the work for each site. It is enough to find that some dozens of single addresses are all denied.
const SEARCH_STEPS_MAX: usize = 2048;

/// Sorted networks that do not overlap; `None` has every client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientNetworks(Option<Arc<[IpNet]>>);

/// Why a client's address is refused. The text completes "the address is".
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RefusedAddress {
    #[error("not in allow_from")]
    NotAllowed,
    #[error("in deny_from")]
    Denied,
}

impl IngressConfig {
    /// Returns `trusted_proxies` in a form that can be compared with an `allow_from`.
    pub fn fronts(&self) -> ClientNetworks {
        ClientNetworks::only(&self.kind_keys.trusted_proxies)
    }

    /// Whether it has an `allow_from` or a `deny_from`.
    pub(crate) fn has_networks(&self) -> bool {
        self.allow_from.is_restricted() || !self.deny_from.admits_none()
    }

    pub fn check_client(&self, client: Option<IpAddr>) -> Result<(), RefusedAddress> {
        check_client(&self.allow_from, &self.deny_from, client)
    }
}

impl Site {
    /// Whether it has an `allow_from` or a `deny_from`.
    pub(crate) fn has_networks(&self) -> bool {
        self.allow_from.is_restricted() || !self.deny_from.admits_none()
    }

    pub fn check_client(&self, client: Option<IpAddr>) -> Result<(), RefusedAddress> {
        check_client(&self.allow_from, &self.deny_from, client)
    }
}

fn check_client(
    allowed: &ClientNetworks,
    denied: &ClientNetworks,
    client: Option<IpAddr>,
) -> Result<(), RefusedAddress> {
    if denied.admits(client) {
        return Err(RefusedAddress::Denied);
    }
    allowed
        .admits(client)
        .then_some(())
        .ok_or(RefusedAddress::NotAllowed)
}

impl ClientNetworks {
    /// All of IPv4, and all of IPv6.
    pub(crate) const FAMILIES: [IpNet; 2] = [
        IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0)),
        IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 0)),
    ];

    pub(crate) fn empty() -> Self {
        Self(Some(Arc::default()))
    }

    fn only(networks: &Vec<IpNet>) -> Self {
        Self(Some(IpNet::aggregate(networks).into()))
    }

    pub(crate) fn is_restricted(&self) -> bool {
        self.0.is_some()
    }

    /// Whether this list, as an `allow_from`, keeps strangers out. One with the whole of IPv4 or IPv6 does not.
    pub fn is_protection(&self) -> bool {
        !Self::share_whole_family(&[self])
    }

    /// Whether this is a list whose networks are all in `other`.
    pub fn is_within(&self, other: &Self) -> bool {
        self.networks()
            .is_some_and(|networks| networks.iter().all(|network| other.covers(network)))
    }

    /// An unknown address is in no network.
    pub fn admits(&self, client: Option<IpAddr>) -> bool {
        !self.is_restricted()
            || client.is_some_and(|client| self.covers(&client.to_canonical().into()))
    }

    /// Whether the list is empty.
    pub fn admits_none(&self) -> bool {
        self.networks().is_some_and(<[_]>::is_empty)
    }

    /// Whether the lists all admit the whole of IPv4, or the whole of IPv6.
    pub(crate) fn share_whole_family(lists: &[&Self]) -> bool {
        let is_shared = |family| lists.iter().all(|list| list.covers(family));
        Self::FAMILIES.iter().any(is_shared)
    }

    /// Whether `networks` may have an address that is in all `allowed` lists, and in no `denied` one. Only `false` is certain.
    ///
    /// It halves a network only where the lists divide it, and ends at the first such address.
    pub(crate) fn may_leave_address(
        networks: &[IpNet],
        allowed: &[&Self],
        denied: &[&Self],
    ) -> bool {
        let mut unexamined = networks.to_vec();
        for _ in 0..SEARCH_STEPS_MAX {
            let Some(network) = unexamined.pop() else {
                return false;
            };
            if denied.iter().any(|list| list.covers(&network))
                || !allowed.iter().all(|list| list.overlaps(&network))
            {
                continue;
            }
            if allowed.iter().all(|list| list.covers(&network))
                && !denied.iter().any(|list| list.overlaps(&network))
            {
                return true;
            }
            unexamined.extend(
                network
                    .subnets(network.prefix_len() + 1)
                    .into_iter()
                    .flatten(),
            );
        }
        true
    }

    /// Returns the networks if there is at least one.
    pub(crate) fn non_empty(&self) -> Option<&[IpNet]> {
        self.networks().filter(|networks| !networks.is_empty())
    }

    pub(crate) fn networks(&self) -> Option<&[IpNet]> {
        self.0.as_deref()
    }

    /// Describes the clients that this list admits and `other` does not, if there are any.
    pub(crate) fn describe_beyond(&self, other: &Self) -> Option<String> {
        let others = other.networks()?;
        let beyond = Self(
            self.networks()
                .map(|own| own.iter().copied().filter(|it| !other.covers(it)).collect()),
        );
        let clients = match beyond.networks() {
            Some([]) => return None,
            Some(networks) => format!("clients in {}", listed(networks)),
            None => "clients".to_owned(),
        };
        let excepted = listed(others.iter().filter(|network| beyond.covers(network)));
        Some(if excepted.is_empty() {
            clients
        } else {
            format!("{clients} outside {excepted}")
        })
    }

    fn overlaps(&self, other: &IpNet) -> bool {
        self.0.as_ref().is_none_or(|networks| {
            let below = networks.partition_point(|network| network.addr() <= other.broadcast());
            networks[..below]
                .last()
                .is_some_and(|network| network.broadcast() >= other.addr())
        })
    }

    fn covers(&self, inner: &IpNet) -> bool {
        self.0.as_ref().is_none_or(|networks| {
            let below = networks.partition_point(|network| network.addr() <= inner.addr());
            networks[..below]
                .last()
                .is_some_and(|network| network.contains(inner))
        })
    }
}

fn client_networks() -> Setting<ClientNetworks> {
    network()
        .list()
        .at_most(NETWORKS_MAX, "use larger networks")
        .shown_if_empty()
        .map(|networks| ClientNetworks::only(&networks))
}

pub(super) fn allow_from() -> Setting<ClientNetworks> {
    client_networks()
        .or(ClientNetworks::default())
        .if_absent("every address")
        .example(r#"["192.0.2.0/24"]"#)
}

pub(super) fn deny_from() -> Setting<ClientNetworks> {
    client_networks()
        .or(ClientNetworks::empty())
        .example(r#"["198.51.100.7"]"#)
}

/// Other servers use the first rule that matches, so people end their lists by denying all addresses.
pub(super) fn warn_if_all_denied(
    check: &mut Checker<'_>,
    table: &FullKey,
    allowed: &ClientNetworks,
    denied: &ClientNetworks,
) {
    if allowed
        .non_empty()
        .is_some_and(|networks| networks.iter().all(|it| denied.covers(it)))
    {
        check.warn(
            &key!(table as ingress, deny_from),
            "covers all of allow_from, so no client is admitted: remove it, because allow_from alone refuses all other addresses",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_networks_are_admitted() {
        let listed = ["2001:db8::/32", "10.1.0.0/16", "192.0.2.7/32", "10.0.0.0/8"];
        let networks = ClientNetworks::only(&listed.map(|text| text.parse().unwrap()).into());
        for (client, is_admitted) in [
            ("9.255.255.255", false),
            ("10.0.0.0", true),
            ("10.255.255.255", true),
            ("11.0.0.0", false),
            ("::ffff:192.0.2.7", true),
            ("192.0.2.8", false),
            ("::1", false),
            ("2001:db8::1", true),
            ("2001:db9::", false),
            ("unknown", false),
        ] {
            let client = client.parse().ok();
            assert_eq!(networks.admits(client), is_admitted, "{client:?}");
            assert!(ClientNetworks::default().admits(client));
            assert!(!ClientNetworks::only(&Vec::new()).admits(client));
        }
    }

    #[test]
    fn lists_together_can_leave_no_address() {
        let list = |text: &str| {
            let networks = text.split_whitespace().map(|word| word.parse().unwrap());
            ClientNetworks::only(&networks.collect())
        };
        for (allowed, denied, has_address) in [
            (["10.0.0.0/8", "10.1.0.0/16"], ["", ""], true),
            (["10.0.0.0/8", "11.0.0.0/8 ::/0"], ["", ""], false),
            (["0.0.0.0/0", "10.0.0.0/31"], ["10.0.0.0/32", ""], true),
            (
                ["0.0.0.0/0", "10.0.0.0/31"],
                ["10.0.0.0/32", "10.0.0.1/32"],
                false,
            ),
            (
                ["0.0.0.0/0", "0.0.0.0/0"],
                ["0.0.0.0/1", "128.0.0.0/1"],
                false,
            ),
            (["0.0.0.0/0", "0.0.0.0/0"], ["::/0", "128.0.0.0/1"], true),
        ] {
            let allowed = allowed.map(list);
            let denied = denied.map(list);
            let ipv4 = &ClientNetworks::FAMILIES[..1];
            let found =
                ClientNetworks::may_leave_address(ipv4, &allowed.each_ref(), &denied.each_ref());
            assert_eq!(found, has_address, "{allowed:?} without {denied:?}");
        }
    }
}
