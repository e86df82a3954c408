//! One address at which a client connects to a proxy.

use std::fmt;
use std::net::SocketAddr;

use mesh_io::net::race::Address;
use mesh_proto::target::split_port;
use mesh_proto::tunnel::{ProxyAddress, ProxyUrl};

/// Where an address comes from, or what it is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressUse {
    /// An operator wrote it. It may be a URL, and may lead to a load balancer.
    Configured,
    /// The same, as a new process would use it: without the results of earlier lookups.
    Tested,
    /// A further configured address of an attempt, in case its own one does not answer.
    Alternative,
    /// An agent has connected there before. It is tried like a configured address.
    Remembered,
    /// A proxy advertises it. It is never read as a URL, so that another node cannot cause a plain HTTP request.
    Advertised,
    /// It is tried over UDP only.
    OnlyUdp,
    /// The same, to leave a WebSocket. A trial may come first.
    ReturnToUdp,
}

impl AddressUse {
    /// Whether an attempt tries the address only in case its own one fails.
    pub const fn is_secondary(self) -> bool {
        matches!(self, Self::Alternative | Self::Remembered)
    }
}

/// An address of a proxy, with the text that it was resolved from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Remote {
    /// `None` if the HTTP proxy resolves the name.
    pub address: Option<SocketAddr>,
    /// `host:port`.
    pub authority: String,
    pub(super) url: Option<ProxyUrl>,
    pub(super) usage: AddressUse,
}

impl Remote {
    /// Returns the address for UDP, unless only a WebSocket can reach the proxy.
    pub fn udp(&self) -> Option<SocketAddr> {
        self.address.filter(|_| self.url.is_none())
    }

    /// Returns this address for an attempt that does not fall back on a WebSocket.
    pub fn only_udp(&self) -> Self {
        Self {
            usage: AddressUse::OnlyUdp,
            ..self.clone()
        }
    }

    /// Whether `other` has the same destination.
    pub fn has_address_of(&self, other: &Self) -> bool {
        self.address == other.address
            && self.url == other.url
            && (self.address.is_some() || self.authority == other.authority)
    }

    /// Whether the address is configured, or is tried like a configured one.
    pub fn is_configured(&self) -> bool {
        matches!(self.usage, AddressUse::Configured | AddressUse::Tested) || self.is_secondary()
    }

    /// See [`AddressUse::is_secondary`].
    pub const fn is_secondary(&self) -> bool {
        self.usage.is_secondary()
    }

    pub fn is_remembered(&self) -> bool {
        self.usage == AddressUse::Remembered
    }

    /// Whether this was resolved from `address`, which is `host:port` or a URL.
    pub fn comes_from(&self, address: &str) -> bool {
        match &self.url {
            None => self.authority == address,
            Some(url) => address
                .parse::<ProxyAddress>()
                .is_ok_and(|it| it.authority() == self.authority && it.url() == Some(url)),
        }
    }

    pub fn port(&self) -> u16 {
        split_port(&self.authority).1.unwrap_or(0)
    }

    /// Returns the host as it was written; an IPv6 address has brackets.
    pub(super) fn host(&self) -> &str {
        split_port(&self.authority).0
    }

    pub(super) fn is_tls(&self) -> bool {
        self.url.as_ref().is_none_or(ProxyUrl::is_tls)
    }

    /// Returns the value of `Host`. Some load balancers do not match a name with its default port.
    pub(super) fn host_header(&self) -> &str {
        let default = if self.is_tls() { 443 } else { 80 };
        if self.port() == default {
            self.host()
        } else {
            &self.authority
        }
    }
}

impl From<SocketAddr> for Remote {
    fn from(address: SocketAddr) -> Self {
        Self {
            address: Some(address),
            authority: address.to_string(),
            url: None,
            usage: AddressUse::Configured,
        }
    }
}

impl Address for Remote {
    fn is_ipv4(&self) -> bool {
        self.address.is_some_and(|address| address.is_ipv4())
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.url, self.address) {
            (Some(url), _) => {
                let scheme = if url.is_tls() { "https" } else { "http" };
                write!(f, "{scheme}://{}{}", self.host_header(), url.prefix())
            }
            (None, Some(address)) => address.fmt(f),
            (None, None) => f.write_str(&self.authority),
        }
    }
}
