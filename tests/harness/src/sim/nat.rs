//! Network address translation.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::link::nanos;

/// The first port that a NAT assigns.
const FIRST_PORT: u16 = 20_000;

/// The rule by which a NAT assigns ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mapping {
    /// One port for each source and destination, which accepts packets only from this destination ("symmetric").
    PerDestination,
    /// One port for each source, which accepts packets from any address ("full cone").
    PerSource,
}

/// The config of a NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NatConfig {
    /// The rule by which the NAT assigns ports.
    pub mapping: Mapping,
    /// A mapping expires after this time without an outgoing packet.
    pub idle_timeout: Duration,
}

impl Default for NatConfig {
    fn default() -> Self {
        Self {
            mapping: Mapping::PerDestination,
            idle_timeout: Duration::from_secs(30),
        }
    }
}

type Key = (SocketAddr, Option<SocketAddr>);

#[derive(Debug)]
pub(super) struct Nat {
    config: NatConfig,
    public: IpAddr,
    next_port: u16,
    mappings: BTreeMap<Key, PortMapping>,
    by_port: BTreeMap<u16, Key>,
}

#[derive(Debug, Clone, Copy)]
struct PortMapping {
    port: u16,
    last_used: u64,
}

impl Nat {
    pub(super) fn new(config: NatConfig, public: IpAddr) -> Self {
        Self {
            config,
            public,
            next_port: FIRST_PORT,
            mappings: BTreeMap::new(),
            by_port: BTreeMap::new(),
        }
    }

    /// Returns the public source address of an outgoing packet; `None` if all ports are in use.
    pub(super) fn outward(
        &mut self,
        inside: SocketAddr,
        to: SocketAddr,
        now: u64,
    ) -> Option<SocketAddr> {
        let key = match self.config.mapping {
            Mapping::PerDestination => (inside, Some(to)),
            Mapping::PerSource => (inside, None),
        };
        let idle = nanos(self.config.idle_timeout);
        let live = self
            .mappings
            .get(&key)
            .filter(|open| open.last_used + idle > now)
            .map(|open| open.port);
        let port = match live {
            Some(port) => port,
            None => {
                self.forget(key);
                self.free_port(now)?
            }
        };
        let last_used = now;
        self.mappings.insert(key, PortMapping { port, last_used });
        self.by_port.insert(port, key);
        Some(SocketAddr::new(self.public, port))
    }

    /// Returns the receiver of an incoming packet; `None` if no open mapping accepts it.
    pub(super) fn inward(&self, port: u16, from: SocketAddr, now: u64) -> Option<SocketAddr> {
        let key = self.by_port.get(&port)?;
        let open = self.mappings.get(key)?;
        let is_open = open.last_used + nanos(self.config.idle_timeout) > now
            && key.1.is_none_or(|remote| remote == from);
        is_open.then_some(key.0)
    }

    /// Removes all mappings.
    pub(super) fn flush(&mut self) {
        self.mappings.clear();
        self.by_port.clear();
    }

    /// Changes the port of each mapping.
    pub(super) fn rebind(&mut self, now: u64) {
        let before = std::mem::take(&mut self.mappings);
        let former_ports = std::mem::take(&mut self.by_port);
        for (key, open) in before {
            let mut port = self.free_port(now);
            // Skip all previous ports. Otherwise, a mapping could get its own one again.
            while port.is_some_and(|port| former_ports.contains_key(&port)) {
                port = self.free_port(now);
            }
            if let Some(port) = port {
                self.mappings.insert(key, PortMapping { port, ..open });
                self.by_port.insert(port, key);
            }
        }
    }

    /// Returns the number of open mappings.
    pub(super) fn len(&self, now: u64) -> usize {
        let idle = nanos(self.config.idle_timeout);
        let open = |open: &&PortMapping| open.last_used + idle > now;
        self.mappings.values().filter(open).count()
    }

    fn forget(&mut self, key: Key) {
        if let Some(open) = self.mappings.remove(&key) {
            self.by_port.remove(&open.port);
        }
    }

    fn free_port(&mut self, now: u64) -> Option<u16> {
        let idle = nanos(self.config.idle_timeout);
        for _ in FIRST_PORT..=u16::MAX {
            let port = self.next_port;
            self.next_port = port.checked_add(1).unwrap_or(FIRST_PORT);
            match self.by_port.get(&port).copied() {
                None => return Some(port),
                Some(key) => {
                    let expired = self
                        .mappings
                        .get(&key)
                        .is_none_or(|open| open.last_used + idle <= now);
                    if expired {
                        self.forget(key);
                        return Some(port);
                    }
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn mappings_expire_when_idle_and_accept_only_their_destination() {
        let mut nat = Nat::new(NatConfig::default(), "198.51.100.1".parse().unwrap());
        let (inside, to, other) = (
            address("10.0.0.1:5000"),
            address("192.0.2.1:7443"),
            address("192.0.2.2:7443"),
        );
        let public = nat.outward(inside, to, 0).unwrap();
        assert_eq!(nat.outward(inside, to, 20 * SECOND).unwrap(), public);
        assert_ne!(nat.outward(inside, other, 20 * SECOND).unwrap(), public);
        assert_eq!(nat.inward(public.port(), to, 40 * SECOND), Some(inside));
        assert_eq!(nat.inward(public.port(), other, 40 * SECOND), None);
        assert_eq!(nat.inward(public.port(), to, 50 * SECOND), None);
        assert_eq!(nat.len(50 * SECOND), 0);
        assert_ne!(nat.outward(inside, to, 50 * SECOND).unwrap(), public);
    }

    #[test]
    fn rebind_changes_ports_and_flush_removes_mappings() {
        let config = NatConfig {
            mapping: Mapping::PerSource,
            ..NatConfig::default()
        };
        let mut nat = Nat::new(config, "198.51.100.1".parse().unwrap());
        let (inside, to, other) = (
            address("10.0.0.1:5000"),
            address("192.0.2.1:7443"),
            address("192.0.2.2:7443"),
        );
        let first = nat.outward(inside, to, 0).unwrap();
        assert_eq!(nat.outward(inside, other, 0).unwrap(), first);
        assert_eq!(nat.inward(first.port(), other, 0), Some(inside));
        nat.rebind(0);
        assert_eq!(nat.inward(first.port(), to, 0), None);
        let second = nat.outward(inside, to, 0).unwrap();
        assert_ne!(second, first);
        nat.flush();
        assert_eq!(nat.inward(second.port(), to, 0), None);
    }
}
