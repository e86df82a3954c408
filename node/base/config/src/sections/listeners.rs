//! The ports on which a node listens, and the conflicts between them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use mesh_proto::IpProtocol;
use mesh_proto::target::{RANGE_PORTS_MAX, TOTAL_PORTS_MAX, ports_from, split_range};

use crate::checker::Checker;
use crate::errors::quoted;
use crate::full_key::{FullKey, key};
use crate::setting::Setting;
use crate::values::{parse_listen_address, string};

/// Consecutive ports of one IP address. Its text is the name of an ingress: `127.0.0.1:8123`, `udp:[::]:5000-5009`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListenRange {
    pub protocol: IpProtocol,
    pub first: SocketAddr,
    /// From 1 to [`RANGE_PORTS_MAX`].
    pub(crate) count: u16,
}

impl ListenRange {
    pub fn tcp(first: SocketAddr) -> Self {
        Self {
            protocol: IpProtocol::Tcp,
            first,
            count: 1,
        }
    }

    /// Returns the value at `key`, if it is valid. Only an ingress can have a range, or the kind `udp`.
    pub(super) fn written(check: &Checker<'_>, key: &FullKey) -> Option<Self> {
        let text = check.written(key)?.as_str()?;
        if !key.starts_with("ingress[") {
            return text.parse().ok().map(Self::tcp);
        }
        let table = key.parent();
        let (first, count) = split_range(text).ok()?;
        let protocol = match check.written(&key!(table as ingress, kind)) {
            Some(kind) if kind == "udp" => IpProtocol::Udp,
            Some(_) | None => IpProtocol::Tcp,
        };
        Some(Self {
            protocol,
            first: first.parse().ok()?,
            count,
        })
    }

    /// Parses the name of a TCP ingress.
    pub fn parse_tcp(name: &str) -> Option<Self> {
        let (first, count) = split_range(name).ok()?;
        Some(Self {
            count,
            ..Self::tcp(first.parse().ok()?)
        })
    }

    /// Whether both have a port of the same protocol and number, at whatever IP address.
    pub fn shares_a_port_with(self, other: Self) -> bool {
        self.protocol == other.protocol
            && self.ports().start() <= other.ports().end()
            && other.ports().start() <= self.ports().end()
    }

    pub fn ports(self) -> RangeInclusive<u16> {
        ports_from(self.first.port(), self.count)
    }

    pub fn addresses(self) -> impl Iterator<Item = SocketAddr> {
        self.ports().map(move |port| {
            let mut address = self.first;
            address.set_port(port);
            address
        })
    }

    /// Returns the text without the protocol, as the key `listen` has it.
    pub fn without_protocol(self) -> String {
        match self.count {
            1 => self.first.to_string(),
            _ => format!("{}-{}", self.first, self.ports().end()),
        }
    }
}

impl fmt::Display for ListenRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.protocol.prefix(), self.without_protocol())
    }
}

/// Whether a listener on `listen` accepts the connections to the IP address `local`. `[::]` also accepts IPv4.
pub fn listens_at(listen: IpAddr, local: IpAddr) -> bool {
    let local = local.to_canonical();
    listen.to_canonical() == local
        || (listen.is_unspecified() && (listen.is_ipv6() || local.is_ipv4()))
}

/// An address to listen on, or a range. The value is the first address; [`ListenRange::written`] has all.
pub(super) fn listen_range() -> Setting<SocketAddr> {
    let accepts = format!("listen address, or a range of at most {RANGE_PORTS_MAX} ports");
    string(&accepts, |check, key, text| {
        let (first, count) = match split_range(text) {
            Ok(split) => split,
            Err(rule) => {
                let what = format!("{} is not a range of ports", quoted(text));
                return check.reject(key, what, rule);
            }
        };
        // The error quotes the whole text.
        let first = first.parse().ok();
        let first = first.or_else(|| parse_listen_address(check, key, text))?;
        let range = ListenRange {
            count,
            ..ListenRange::tcp(first)
        };
        check.show(key, range.without_protocol());
        Some(first)
    })
}

/// One port of the listener at a key.
#[derive(Clone, Copy)]
pub(super) struct WrittenPort<'k> {
    pub(super) key: &'k FullKey,
    pub(super) range: ListenRange,
    pub(super) address: SocketAddr,
}

/// Returns the ports of the valid addresses at `keys`, after that of QUIC. Reports the range that exceeds the limit,
/// and omits it and later ones.
pub(super) fn written_ports<'k>(
    check: &mut Checker<'_>,
    keys: &'k [FullKey],
    quic: Option<SocketAddr>,
) -> Vec<WrittenPort<'k>> {
    let mut ports = Vec::from_iter(quic.map(|address| WrittenPort {
        key: const { &key!(quic.listen) },
        range: ListenRange {
            protocol: IpProtocol::Udp,
            ..ListenRange::tcp(address)
        },
        address,
    }));
    let mut in_ranges = 0;
    for key in keys {
        let Some(range) = ListenRange::written(check, key) else {
            continue;
        };
        if range.count > 1 {
            if in_ranges > TOTAL_PORTS_MAX {
                continue;
            }
            in_ranges += usize::from(range.count);
            if in_ranges > TOTAL_PORTS_MAX {
                let what = format!(
                    "brings the ports in ranges to {in_ranges}, over the limit of {TOTAL_PORTS_MAX}"
                );
                check.error(
                    key,
                    what,
                    "shorten the ranges, or move some to another proxy",
                );
                continue;
            }
        }
        ports.extend(range.addresses().map(|address| WrittenPort {
            key,
            range,
            address,
        }));
    }
    ports
}

/// Reports the first port of each listener that an earlier one has.
pub(super) fn check_conflicts(check: &mut Checker<'_>, ports: &[WrittenPort<'_>]) {
    // The index of the first listener for each protocol, port and family: at one IP address, and with `None` at any.
    let mut first = BTreeMap::new();
    let mut reported = None;
    for (index, port) in ports.iter().enumerate() {
        let (protocol, address) = (port.range.protocol, port.address);
        let slot = |ip: Option<IpAddr>| (protocol, address.port(), address.is_ipv4(), ip);
        let unspecified = match address {
            SocketAddr::V4(_) => IpAddr::from([0u8; 4]),
            SocketAddr::V6(_) => IpAddr::from([0u8; 16]),
        };
        let earlier = [None, Some(unspecified), Some(address.ip())]
            .into_iter()
            .filter_map(|ip| first.get(&slot(ip)).copied())
            .filter(|earlier: &usize| overlap(address, ports[*earlier].address))
            .min();
        if let Some(WrittenPort { key, range, .. }) = earlier.map(|earlier| ports[earlier])
            && reported.replace(port.key) != Some(port.key)
        {
            let what = format!("{address} is taken by {key} ({range})");
            check.error(port.key, what, "choose another port for one of them");
        }
        for ip in [None, Some(address.ip())] {
            first.entry(slot(ip)).or_insert(index);
        }
    }
}

/// Whether two addresses of one protocol conflict. Port 0 is any free port.
pub(super) fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let same_ip = a.ip() == b.ip()
        || (a.is_ipv4() == b.is_ipv4() && (a.ip().is_unspecified() || b.ip().is_unspecified()));
    a.port() == b.port() && a.port() != 0 && same_ip
}
