//! The addresses at which clients connect to a proxy.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use crate::target::{HostName, HostText, parse_host_name, parse_port, parse_v6, split_host_port};
use crate::text::{quote, serde_as_text};

/// The port of an address that has none: the default port on which a proxy listens.
pub const DEFAULT_PORT: u16 = 7443;

/// The longest path of a URL, in bytes.
const PREFIX_BYTES_MAX: usize = 255;

const FORMS: &str = "write host:port, v4:port or [v6]:port, as in lb.example.com:7443";

/// The address of a proxy, in canonical form: a lower-case host name without a trailing dot, or an IP address
/// (IPv4-mapped IPv6 as IPv4, IPv6 in brackets), and a port from 1 to 65535.
///
/// `FromStr` adds [`DEFAULT_PORT`] if the text has no port. `Display` always writes the port.
///
/// The URL `http[s]://host[:port][/prefix]` is an address that is reached only over WebSocket. Its default port is that
/// of its scheme, and `Display` omits that port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProxyAddress {
    host: Host,
    port: u16,
    url: Option<ProxyUrl>,
}

/// The parts of a URL besides its host and port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProxyUrl {
    is_tls: bool,
    prefix: String,
}

impl ProxyUrl {
    /// Whether the scheme is `https`.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// The path without a trailing slash: empty, or as in `/a/b`.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    fn default_port(&self) -> u16 {
        if self.is_tls { 443 } else { 80 }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Host {
    Ip(IpAddr),
    Name(HostName),
}

/// An address to which no client can connect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("address \"{value}\" is not valid: {rule}")]
pub struct InvalidAddress {
    /// The rejected text, escaped and truncated to 80 characters.
    pub value: String,
    /// The rule that the text breaks, and how to correct it.
    pub rule: String,
}

impl ProxyAddress {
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

    /// The scheme and path, if the address is a URL.
    #[must_use]
    pub fn url(&self) -> Option<&ProxyUrl> {
        self.url.as_ref()
    }

    /// The address as `host:port`, also for a URL.
    #[must_use]
    pub fn authority(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }
}

impl FromStr for ProxyAddress {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let parsed = match text.split_once("://") {
            Some((scheme, rest)) => parse_url(scheme, rest),
            None => parse(text, None),
        };
        parsed.map_err(|rule| InvalidAddress {
            value: quote(&mask_password(text)),
            rule,
        })
    }
}

impl fmt::Display for ProxyAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(url) = &self.url else {
            return formatter.write_str(&self.authority());
        };
        let scheme = if url.is_tls { "https" } else { "http" };
        write!(formatter, "{scheme}://{}", self.host)?;
        if self.port != url.default_port() {
            write!(formatter, ":{}", self.port)?;
        }
        formatter.write_str(&url.prefix)
    }
}

impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(IpAddr::V4(ip)) => write!(formatter, "{ip}"),
            Self::Ip(IpAddr::V6(ip)) => write!(formatter, "[{ip}]"),
            Self::Name(name) => write!(formatter, "{name}"),
        }
    }
}

serde_as_text!(ProxyAddress, "an address to dial");

/// Splits a list such as `10.0.0.4:2023,10.0.0.5:2033`, with or without spaces around the commas. Empty
/// entries are kept, so that errors can name their positions.
#[must_use]
pub fn split_addresses(text: &str) -> Vec<String> {
    text.split(',').map(|part| part.trim().to_owned()).collect()
}

/// Replaces the password of a URL by `***`, for messages. The URL need not be valid.
#[must_use]
pub fn mask_password(url: &str) -> String {
    let masked = url.split_once("://").and_then(|(scheme, rest)| {
        let (login, host) = rest.rsplit_once('@')?;
        let (user, _) = login.split_once(':')?;
        Some(format!("{scheme}://{user}:***@{host}"))
    });
    masked.unwrap_or_else(|| url.to_owned())
}

fn parse_url(scheme: &str, rest: &str) -> Result<ProxyAddress, String> {
    const FORM: &str = "write https://host[:port][/prefix]";
    let is_tls = scheme.eq_ignore_ascii_case("https");
    if !is_tls && !scheme.eq_ignore_ascii_case("http") {
        return Err(format!(
            "the scheme is neither https nor http; {FORM}, or host:port"
        ));
    }
    if rest.contains(['@', '?', '#']) {
        return Err(format!(
            "the URL of a proxy has no user name, query or fragment; {FORM}"
        ));
    }
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if authority.is_empty() {
        return Err(format!("the host is missing; {FORM}"));
    }
    let prefix = path.trim_end_matches('/').to_owned();
    // RFC 3986, section 3.3, without the comma, which separates addresses.
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "/-._~%!$&'()*+;=:".contains(c);
    if let Some(other) = prefix.chars().find(|c| !is_allowed(*c)) {
        return Err(format!(
            "{other:?} is not allowed in the path; percent-encode it"
        ));
    }
    if prefix.len() > PREFIX_BYTES_MAX {
        return Err(format!(
            "the path is over the limit of {PREFIX_BYTES_MAX} bytes; choose a shorter one"
        ));
    }
    parse(authority, Some(ProxyUrl { is_tls, prefix }))
}

fn parse(text: &str, url: Option<ProxyUrl>) -> Result<ProxyAddress, String> {
    if text.is_empty() {
        return Err(format!("it is empty; {FORMS}"));
    }
    if url.is_none() && (text.starts_with("unix:") || text.starts_with("service:")) {
        return Err(format!(
            "it is a target, not the address of a proxy; {FORMS}"
        ));
    }
    let (host, port) = split_host_port(text)?;
    let default_port = url.as_ref().map_or(DEFAULT_PORT, ProxyUrl::default_port);
    let port = port.map_or(Ok(default_port), parse_port);
    // Report the errors of both the host and the port.
    let host = match host {
        HostText::V6(inner) => parse_v6(inner)
            .map_err(String::from)
            .and_then(|ip| unicast_host(ip.to_canonical())),
        HostText::Other("" | ".") => Err(format!("the host is missing; {FORMS}")),
        HostText::Other(host) => match host.parse::<Ipv4Addr>() {
            Ok(address) => unicast_host(address.into()),
            Err(_) => parse_host_name(host).map(Host::Name).map_err(String::from),
        },
    };
    match (host, port) {
        (Ok(host), Ok(port)) => Ok(ProxyAddress { host, port, url }),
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
