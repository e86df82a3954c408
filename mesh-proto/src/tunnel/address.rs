//! Addresses that a tunnel dials.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use crate::target::{HostName, HostText, parse_host_name, parse_port, parse_v6, split_host_port};
use crate::text::{quote, serde_as_text};

/// The port of an address that has none: the default port on which a proxy listens.
pub const DEFAULT_PORT: u16 = 7443;

const FORMS: &str = "write host:port, v4:port or [v6]:port, as in lb.example.com:7443";

/// An address to dial, in canonical form: a lower-case host name without a trailing dot, or an IP address
/// (IPv4-mapped IPv6 as IPv4, IPv6 in brackets), and a port from 1 to 65535.
///
/// `FromStr` adds [`DEFAULT_PORT`] if the text has no port. `Display` always writes the port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DialAddress {
    host: Host,
    port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Host {
    Ip(IpAddr),
    Name(HostName),
}

/// An address that cannot be dialled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("address \"{value}\" is not valid: {rule}")]
pub struct InvalidAddress {
    /// The rejected text, escaped and truncated to 80 characters.
    pub value: String,
    /// The rule that the text breaks, and how to correct it.
    pub rule: String,
}

impl DialAddress {
    /// The IP address and port; `None` for a host name.
    #[must_use]
    pub fn ip(&self) -> Option<SocketAddr> {
        match &self.host {
            Host::Ip(ip) => Some(SocketAddr::new(*ip, self.port)),
            Host::Name(_) => None,
        }
    }

    /// The host name to resolve; `None` for an IP address.
    #[must_use]
    pub fn host(&self) -> Option<&HostName> {
        match &self.host {
            Host::Ip(_) => None,
            Host::Name(host) => Some(host),
        }
    }

    /// The port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl FromStr for DialAddress {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        parse(text).map_err(|rule| InvalidAddress {
            value: quote(text),
            rule,
        })
    }
}

impl fmt::Display for DialAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Ip(ip) => SocketAddr::new(*ip, self.port).fmt(formatter),
            Host::Name(name) => write!(formatter, "{name}:{}", self.port),
        }
    }
}

serde_as_text!(DialAddress, "an address to dial");

/// Splits a list such as `10.0.0.4:2023,10.0.0.5:2033`, with or without spaces around the commas. Empty
/// entries are kept, so that errors can name their positions.
#[must_use]
pub fn split_addresses(text: &str) -> Vec<String> {
    text.split(',').map(|part| part.trim().to_owned()).collect()
}

fn parse(text: &str) -> Result<DialAddress, String> {
    if text.is_empty() {
        return Err(format!("it is empty; {FORMS}"));
    }
    if text.starts_with("unix:") || text.starts_with("service:") {
        return Err(format!(
            "it is a target, not the address of a proxy; {FORMS}"
        ));
    }
    let (host, port) = split_host_port(text)?;
    let port = port.map_or(Ok(DEFAULT_PORT), parse_port);
    // Report the errors of both the host and the port.
    let host = match host {
        HostText::V6(inner) => parse_v6(inner).and_then(|ip| unicast_host(ip.to_canonical())),
        HostText::Other("" | ".") => Err(format!("the host is missing; {FORMS}")),
        HostText::Other(host) => match host.parse::<Ipv4Addr>() {
            Ok(address) => unicast_host(address.into()),
            Err(_) => parse_host_name(host).map(Host::Name),
        },
    };
    match (host, port) {
        (Ok(host), Ok(port)) => Ok(DialAddress { host, port }),
        (Err(host), Err(port)) => Err(format!("{host}; {port}")),
        (Err(rule), Ok(_)) | (Ok(_), Err(rule)) => Err(rule),
    }
}

/// Rejects addresses that do not belong to a single host.
fn unicast_host(address: IpAddr) -> Result<Host, String> {
    let fault = if address.is_unspecified() {
        "it means all addresses of a host: a server listens on it, and no client can dial it"
    } else if address.is_multicast() || address == IpAddr::V4(Ipv4Addr::BROADCAST) {
        "it is a multicast or broadcast address"
    } else {
        return Ok(Host::Ip(address));
    };
    Err(format!("{fault}; write the address of a single host"))
}
