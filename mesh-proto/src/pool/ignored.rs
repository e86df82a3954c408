//! Reasons for which the pool ignores a part of a list of members, and the check of advertised addresses.
//!
//! Proxies send the agent lists of all proxies. One invalid or outdated entry must not cost the agent the rest of the
//! list, so [`Pool::members`](super::Pool::members) skips or corrects it, and returns the counts to its caller.

use std::net::SocketAddr;

use crate::labels;
use crate::target::{HostName, split_port};

labels! {
    /// Why a part of a list of members is ignored.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Ignored {
        /// There are more proxies than [`Limits::members_max`](super::Limits::members_max).
        OverLimit = "over_limit",
        /// The same list has another entry for the same proxy.
        Duplicate = "duplicate",
        /// The entry is older than the known one: it is from an earlier start of the proxy, or has an earlier
        /// generation of the same start. An earlier generation is still accepted if the proxy sent the entry itself.
        Stale = "stale",
        /// An address to which no client can connect.
        Address = "address",
        /// A time to live outside the limits. The nearest limit applies instead.
        Ttl = "ttl",
    }
    pub const ALL;
}

/// The number of ignored parts of one list, by reason. The array has the order of the variants of [`Ignored`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IgnoredCounts([u64; Ignored::ALL.len()]);

impl IgnoredCounts {
    /// The number for this reason.
    #[must_use]
    pub fn get(&self, why: Ignored) -> u64 {
        self.0.get(why as usize).copied().unwrap_or(0)
    }

    /// All reasons with a number above zero.
    pub fn iter(&self) -> impl Iterator<Item = (Ignored, u64)> {
        Ignored::ALL
            .into_iter()
            .zip(self.0)
            .filter(|(_, count)| *count > 0)
    }

    pub(super) fn add(&mut self, why: Ignored, count: usize) {
        if let Some(slot) = self.0.get_mut(why as usize) {
            *slot = slot.saturating_add(u64::try_from(count).unwrap_or(u64::MAX));
        }
    }
}

/// Whether a proxy can listen at this address: the port is not 0, and the IP address is neither
/// unspecified, multicast nor broadcast.
#[must_use]
pub fn is_connectable(address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    let is_broadcast = match ip {
        std::net::IpAddr::V4(ip) => ip.is_broadcast(),
        std::net::IpAddr::V6(_) => false,
    };
    address.port() != 0 && !ip.is_unspecified() && !ip.is_multicast() && !is_broadcast
}

/// Whether an advertised address has the form `host:port`, with a host name or an address of one host.
pub(super) fn is_address(text: &str) -> bool {
    if let Ok(address) = text.parse() {
        return is_connectable(address);
    }
    let (host, port) = split_port(text);
    host.parse::<HostName>().is_ok() && port.is_some_and(|port| port != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unspecified_multicast_and_broadcast_addresses_are_invalid() {
        for good in [
            "proxy-1.example.com:7443",
            "PROXY-1:1",
            "under_score:7443",
            "10.0.0.1:7443",
            "127.0.0.1:7443",
            "169.254.1.1:7443",
            "[fd00::1]:7443",
            "[::1]:65535",
        ] {
            assert!(is_address(good), "{good}");
        }
        for bad in [
            "",
            ":",
            ":7443",
            "proxy-1",
            "proxy-1:",
            "proxy-1:0",
            "proxy-1:65536",
            "proxy-1:-1",
            "a b:7443",
            "a/b:7443",
            "127.1:7443",
            "0.0.0.0:7443",
            "[::]:7443",
            "10.0.0.1:0",
            "255.255.255.255:7443",
            "224.0.0.1:7443",
            "[ff02::1]:7443",
            "[::ffff:0.0.0.0]:7443",
            "[::ffff:224.0.0.1]:7443",
            "[::ffff:255.255.255.255]:7443",
            "fd00::1:7443",
        ] {
            assert!(!is_address(bad), "{bad}");
        }
    }

    #[test]
    fn counts_are_by_reason() {
        let mut counts = IgnoredCounts::default();
        assert_eq!(counts.iter().count(), 0);
        for (index, why) in Ignored::ALL.into_iter().enumerate() {
            counts.add(why, index);
        }
        let listed: Vec<_> = counts
            .iter()
            .map(|(why, count)| (why.as_str(), count))
            .collect();
        assert_eq!(
            listed,
            [("duplicate", 1), ("stale", 2), ("address", 3), ("ttl", 4)]
        );
        assert_eq!(counts.get(Ignored::OverLimit), 0);
        assert_eq!(counts.get(Ignored::Ttl), 4);
    }
}
