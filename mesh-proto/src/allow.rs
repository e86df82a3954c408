//! Allow lists: the addresses, names and Unix sockets that a node may dial.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::target::{
    HostName, HostText, IpProtocol, Target, UDP_UNIX_RULE, UnixPath, parse_host_name,
    parse_unix_path, parse_v6, split_host_port,
};
use crate::text::{quote, serde_as_text};

/// One rule of an [`AllowList`].
///
/// Text forms: `192.0.2.7:80`, `10.0.0.0/8:5432`, `[2001:db8::7]:80`, `[fd00::]/8:*`,
/// `db.example.com:5432`, `*.svc.local:80-443` (the star matches one or more labels),
/// `unix:/run/db.sock`. Ports are `*`, one, or a range. IPv4-mapped IPv6 addresses and networks are
/// parsed as IPv4; `[::]/0` therefore covers IPv6 only.
///
/// A rule with the prefix `udp:` permits UDP and no TCP. A rule without it permits no UDP.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct AllowRule(Rule, IpProtocol);

/// An allow rule that could not be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("allow rule \"{value}\" is not valid: {rule}")]
pub struct InvalidAllowRule {
    /// The rejected text, escaped and truncated to 80 characters.
    pub value: String,
    /// The rule that the text breaks, and how to correct it.
    pub rule: String,
}

/// The destinations that a node may dial: those that at least one rule permits. An empty list permits
/// none.
///
/// Check a name twice: before it is resolved, with [`permits_name`](Self::permits_name) (an address
/// rule can still permit the resolved address), and then each resolved address, with
/// [`permits_resolved`](Self::permits_resolved). Dial exactly the address that was checked. Methods without
/// a protocol are about TCP.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AllowList(pub Vec<AllowRule>);

impl AllowList {
    /// Whether an address rule permits this address. IPv4-mapped IPv6 counts as IPv4.
    #[must_use]
    pub fn permits_address(&self, address: SocketAddr) -> bool {
        self.permits(IpProtocol::Tcp, &Target::Address(address))
    }

    /// Whether a name rule permits this name and port.
    #[must_use]
    pub fn permits_name(&self, name: &HostName, port: u16) -> bool {
        let host = name.clone();
        self.permits(IpProtocol::Tcp, &Target::Host { host, port })
    }

    /// Whether `address`, to which `name` has resolved, may be dialled.
    ///
    /// A name rule permits every address to which the name resolves, loopback and private addresses
    /// included, except link-local, multicast, broadcast and unspecified addresses and the metadata
    /// services of clouds: control of the name's DNS must not give access to the host's credentials.
    /// An address rule that covers the address permits it in any case.
    #[must_use]
    pub fn permits_resolved(
        &self,
        protocol: IpProtocol,
        name: &HostName,
        address: SocketAddr,
    ) -> bool {
        let (host, port) = (name.clone(), address.port());
        self.permits(protocol, &Target::Address(address))
            || (self.permits(protocol, &Target::Host { host, port })
                && !needs_address_rule(address.ip().to_canonical()))
    }

    /// Whether any address to which this name may resolve is permitted.
    #[doc(hidden)]
    #[must_use]
    pub fn may_permit_name(&self, name: &HostName, port: u16) -> bool {
        let has_port = |rule: &AllowRule| matches!(rule, AllowRule(Rule::Net { ports, .. }, IpProtocol::Tcp) if ports.contain(port));
        self.permits_name(name, port) || self.0.iter().any(has_port)
    }

    /// Whether a rule names exactly this Unix socket.
    #[must_use]
    pub fn permits_unix(&self, path: &UnixPath) -> bool {
        self.permits(IpProtocol::Tcp, &Target::Unix(path.clone()))
    }

    /// Returns the names of the name rules, as in `db.example.com` or `*.svc.local`, whatever their ports are.
    pub fn name_patterns(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|rule| match &rule.0 {
            Rule::Name { pattern, .. } => Some(pattern.to_string()),
            Rule::Net { .. } | Rule::Unix(_) => None,
        })
    }

    /// Whether a rule of this protocol covers the target as written.
    #[must_use]
    pub fn permits(&self, protocol: IpProtocol, target: &Target) -> bool {
        self.0.iter().any(|rule| rule.covers_by(protocol, target))
    }
}

impl AllowRule {
    /// Parses a rule. An error may quote `forms`, the list of all that the caller accepts.
    pub(crate) fn parse(text: &str, forms: &str) -> Result<Self, String> {
        let (protocol, rest) = IpProtocol::split(text);
        match parse(protocol, rest, forms)? {
            Rule::Unix(_) if protocol == IpProtocol::Udp => Err(UDP_UNIX_RULE.to_owned()),
            rule @ (Rule::Net { .. } | Rule::Name { .. } | Rule::Unix(_)) => {
                Ok(Self(rule, protocol))
            }
        }
    }

    /// Whether the rule covers the target as written: an address rule covers addresses, a name rule
    /// names, and a socket rule its path. No rule covers a service, and a rule for UDP covers nothing here.
    #[must_use]
    pub fn covers(&self, target: &Target) -> bool {
        self.covers_by(IpProtocol::Tcp, target)
    }

    pub(crate) fn covers_by(&self, protocol: IpProtocol, target: &Target) -> bool {
        match (&self.0, target) {
            _ if self.1 != protocol => false,
            (Rule::Net { net, ports }, Target::Address(address)) => {
                net.contains(&address.ip().to_canonical()) && ports.contain(address.port())
            }
            (Rule::Name { pattern, ports }, Target::Host { host, port }) => {
                pattern.matches(host) && ports.contain(*port)
            }
            (Rule::Unix(permitted), Target::Unix(path)) => permitted == path,
            (Rule::Net { .. } | Rule::Name { .. } | Rule::Unix(_), _) => false,
        }
    }

    /// The rule that permits only this address and port.
    pub(crate) fn for_address(protocol: IpProtocol, address: SocketAddr) -> Self {
        let (net, ports) = (
            address.ip().to_canonical().into(),
            Ports::one(address.port()),
        );
        Self(Rule::Net { net, ports }, protocol)
    }

    /// The rule that permits only this name and port.
    pub(crate) fn for_host(protocol: IpProtocol, name: HostName, port: u16) -> Self {
        let (pattern, ports) = (NamePattern { name, below: false }, Ports::one(port));
        Self(Rule::Name { pattern, ports }, protocol)
    }

    /// The rule that permits this Unix socket.
    pub(crate) fn for_unix(path: UnixPath) -> Self {
        Self(Rule::Unix(path), IpProtocol::Tcp)
    }
}

impl FromIterator<AllowRule> for AllowList {
    fn from_iter<I: IntoIterator<Item = AllowRule>>(rules: I) -> Self {
        Self(rules.into_iter().collect())
    }
}

impl FromStr for AllowRule {
    type Err = InvalidAllowRule;

    fn from_str(text: &str) -> Result<Self, InvalidAllowRule> {
        Self::parse(text, FORMS).map_err(|rule| InvalidAllowRule {
            value: quote(text),
            rule,
        })
    }
}

impl fmt::Display for AllowRule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.1.prefix())?;
        match &self.0 {
            Rule::Net { net, ports } => {
                match net.addr() {
                    IpAddr::V4(address) => write!(formatter, "{address}")?,
                    IpAddr::V6(address) => write!(formatter, "[{address}]")?,
                }
                if net.prefix_len() != net.max_prefix_len() {
                    write!(formatter, "/{}", net.prefix_len())?;
                }
                write!(formatter, ":{ports}")
            }
            Rule::Name { pattern, ports } => write!(formatter, "{pattern}:{ports}"),
            Rule::Unix(path) => write!(formatter, "unix:{path}"),
        }
    }
}

impl TryFrom<String> for AllowRule {
    type Error = InvalidAllowRule;

    fn try_from(text: String) -> Result<Self, InvalidAllowRule> {
        text.parse()
    }
}

serde_as_text!(AllowRule, "an allow rule");

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Rule {
    /// Always in canonical form: no host bits, and no IPv4-mapped IPv6.
    Net {
        net: IpNet,
        ports: Ports,
    },
    Name {
        pattern: NamePattern,
        ports: Ports,
    },
    Unix(UnixPath),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct NamePattern {
    name: HostName,
    /// Whether the pattern began with `*.`: names below `name`, but not `name` itself.
    below: bool,
}

impl fmt::Display for NamePattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let star = if self.below { "*." } else { "" };
        write!(formatter, "{star}{}", self.name)
    }
}

impl NamePattern {
    fn matches(&self, name: &HostName) -> bool {
        if self.below {
            // A host name has no empty label, so the text before the dot is one or more labels.
            name.as_str()
                .strip_suffix(self.name.as_str())
                .is_some_and(|rest| rest.ends_with('.'))
        } else {
            self.name == *name
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Ports {
    first: u16,
    last: u16,
}

impl Ports {
    const ALL: Self = Self {
        first: 1,
        last: u16::MAX,
    };

    const fn one(port: u16) -> Self {
        Self {
            first: port,
            last: port,
        }
    }

    fn contain(self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::ALL {
            formatter.write_str("*")
        } else if self.first == self.last {
            write!(formatter, "{}", self.first)
        } else {
            write!(formatter, "{}-{}", self.first, self.last)
        }
    }
}

/// Metadata services outside the link-local range: AWS and Google over IPv6, Alibaba.
const METADATA_ADDRESSES: [IpAddr; 3] = [
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
];

/// Whether only an address rule, and no name rule, may permit this (canonical) address.
fn needs_address_rule(ip: IpAddr) -> bool {
    if METADATA_ADDRESSES.contains(&ip) {
        return true;
    }
    match ip {
        IpAddr::V4(ip) => {
            ip.is_link_local() || ip.is_multicast() || ip.is_broadcast() || ip.octets()[0] == 0
        }
        IpAddr::V6(ip) => {
            ip.is_unicast_link_local()
                || ip.is_multicast()
                || ip.is_unspecified()
                || translated(ip).is_some_and(|ip| needs_address_rule(IpAddr::V4(ip)))
        }
    }
}

/// The IPv4 address to which a translator or tunnel forwards packets for `ip`: NAT64 (RFC 6052,
/// section 2.1) and 6to4 (RFC 3056, section 2).
fn translated(ip: Ipv6Addr) -> Option<Ipv4Addr> {
    let [high, low] = match ip.segments() {
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] => [high, low],
        [0x2002, high, low, ..] => [high, low],
        _ => return None,
    };
    Some(Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)))
}

const FORMS: &str = "write IP:ports, network/length:ports, [v6]:ports, [v6]/length:ports, name:ports, *.name:ports or unix:/path";
const PORTS_RULE: &str = "ports are *, one port, or a range such as 80-443, each from 1 to 65535";

fn parse(protocol: IpProtocol, text: &str, forms: &str) -> Result<Rule, String> {
    let no_ports = || format!("the ports are missing; {forms}; {PORTS_RULE}");
    if let Some(path) = text.strip_prefix("unix:") {
        return parse_unix_path(path).map(Rule::Unix);
    }
    if text != "*"
        && let Ok(ports) = parse_ports(text.strip_prefix(':').unwrap_or(text))
    {
        let prefix = protocol.prefix();
        return Err(format!(
            "the host is missing; write {prefix}127.0.0.1:{ports} for the loopback address"
        ));
    }
    // `[v6]/length:ports` has the length in the place of a target's port: split it first.
    if let Some((address, rest)) = text
        .strip_prefix('[')
        .and_then(|inner| inner.split_once("]/"))
    {
        let (length, ports) = rest.split_once(':').ok_or_else(no_ports)?;
        return net_rule(
            protocol,
            IpAddr::V6(parse_v6(address)?),
            Some(length),
            ports,
        );
    }
    let (host, ports) = split_host_port(text)?;
    let ports = ports.ok_or_else(no_ports)?;
    let host = match host {
        HostText::V6(address) => {
            return net_rule(protocol, IpAddr::V6(parse_v6(address)?), None, ports);
        }
        HostText::Other(host) => host,
    };
    if let Some((address, length)) = host.split_once('/') {
        let address: Ipv4Addr = address.parse().map_err(|_| {
            format!("a network is an IPv4 address in full, or IPv6 in brackets; {forms}")
        })?;
        return net_rule(protocol, IpAddr::V4(address), Some(length), ports);
    }
    if let Ok(address) = host.parse::<Ipv4Addr>() {
        return net_rule(protocol, IpAddr::V4(address), None, ports);
    }
    let ports = parse_ports(ports)?;
    let parent = host.strip_prefix("*.");
    if parent.is_none() && host.contains('*') {
        return Err(format!(
            "a star matches only whole leading labels, as in *.svc.local; for every address write 0.0.0.0/0:ports and [::]/0:ports; {forms}"
        ));
    }
    let pattern = NamePattern {
        name: parse_host_name(parent.unwrap_or(host))?,
        below: parent.is_some(),
    };
    Ok(Rule::Name { pattern, ports })
}

fn net_rule(
    protocol: IpProtocol,
    address: IpAddr,
    length: Option<&str>,
    ports: &str,
) -> Result<Rule, String> {
    let bits_max: u8 = if address.is_ipv4() { 32 } else { 128 };
    let bits = match length {
        None => bits_max,
        Some(length) => parse_length(length, bits_max)?,
    };
    let net = IpNet::new(address, bits).map_err(|error| error.to_string())?;
    if net.addr() != net.network() {
        let network = AllowRule(
            Rule::Net {
                net: net.trunc(),
                ports: parse_ports(ports)?,
            },
            protocol,
        );
        return Err(format!(
            "the address has bits beyond the length {bits}; write {network} for the whole network, or leave the length out"
        ));
    }
    Ok(Rule::Net {
        net: canonical_net(net),
        ports: parse_ports(ports)?,
    })
}

fn parse_length(text: &str, bits_max: u8) -> Result<u8, String> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match text.parse() {
        Ok(bits) if digits && bits <= bits_max => Ok(bits),
        _ => Err(format!(
            "the length of this network is a number from 0 to {bits_max}"
        )),
    }
}

/// Converts a network of IPv4-mapped IPv6 addresses to IPv4; returns any other network unchanged.
fn canonical_net(net: IpNet) -> IpNet {
    const MAPPED_BITS: u8 = 96;
    match (
        net.addr().to_canonical(),
        net.prefix_len().checked_sub(MAPPED_BITS),
    ) {
        (address @ IpAddr::V4(_), Some(bits)) if net.addr().is_ipv6() => {
            IpNet::new(address, bits).unwrap_or(net)
        }
        _ => net,
    }
}

fn parse_ports(text: &str) -> Result<Ports, String> {
    if text == "*" {
        return Ok(Ports::ALL);
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let port = |text| crate::target::parse_port(text).map_err(|_| PORTS_RULE.to_owned());
    let ports = Ports {
        first: port(first)?,
        last: port(last)?,
    };
    if ports.first > ports.last {
        return Err(format!("the range ends before it starts; {PORTS_RULE}"));
    }
    Ok(ports)
}

#[cfg(test)]
mod tests;
