//! Targets: the destinations that an agent can be asked to dial.

mod range;
mod udp;

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Serialize, Serializer, ser};

pub use self::range::{
    RANGE_PORTS_MAX, TOTAL_PORTS_MAX, TargetRange, UnequalPorts, ports_from, split_range,
};
pub(crate) use self::udp::UDP_UNIX_RULE;
pub use self::udp::{DialTarget, IpProtocol};
use crate::diagnosis::Diagnosis;
use crate::name::{DNS_NAME_BYTES_MAX, LABEL_BYTES_MAX, ServiceName};
use crate::text::{deserialize_as_text, quote, serialize, string_newtype};

/// The longest path of a Unix socket, in bytes: the size of Linux's `sun_path` without the final NUL.
pub const UNIX_PATH_BYTES_MAX: usize = 107;

/// A destination that an agent can be asked to dial.
///
/// Text forms: `192.0.2.7:80`, `[2001:db8::7]:80`, `db.example.com:5432`, `unix:/run/db.sock`,
/// `service:web`. `Display` and `FromStr` use the same form. [`Target::address`] and [`Target::host`]
/// return only valid targets. Serializing an invalid one that was constructed directly fails.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Target {
    /// An IP address and a port. IPv4-mapped IPv6 addresses are written as IPv4. Addresses have no zone.
    Address(SocketAddr),
    /// A DNS name, resolved by the agent, and a port.
    Host {
        /// The name to resolve.
        host: HostName,
        /// TCP port, from 1.
        port: u16,
    },
    /// A Unix socket on the agent's host.
    Unix(UnixPath),
    /// A service, by the name under which the agent offers it.
    Service(ServiceName),
}

/// A target, host name or path that is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("target \"{value}\" is not valid: {rule}")]
pub struct InvalidTarget {
    /// The rejected text, escaped and truncated to 80 characters.
    pub value: String,
    /// The rule that the text breaks, and how to correct it.
    pub rule: String,
}

impl Target {
    /// Converts an address to a target. IPv4-mapped IPv6 becomes IPv4.
    ///
    /// # Errors
    /// Returns an error if the port is 0, or if the address has a zone, which is valid only on one host.
    pub fn address(address: SocketAddr) -> Result<Self, InvalidTarget> {
        address_target(address).map_err(|rule| invalid(&address.to_string(), rule))
    }

    /// Creates a target from a DNS name and a port.
    ///
    /// # Errors
    /// Returns an error if the port is 0.
    pub fn host(host: HostName, port: u16) -> Result<Self, InvalidTarget> {
        if port == 0 {
            return Err(invalid(&format!("{host}:0"), PORT_RULE.to_owned()));
        }
        Ok(Self::Host { host, port })
    }

    /// Parses a target, and uses `port` if the text has no `:port`.
    ///
    /// # Errors
    /// Returns the same errors as `FromStr`, and one if `port` is needed and 0.
    pub fn default_port(text: &str, port: u16) -> Result<Self, InvalidTarget> {
        parse(text, Some(port)).map_err(|rule| invalid(text, rule))
    }

    /// Like `FromStr`, for callers that accept only some forms. The remedy of an error shows how to write a target, so
    /// they replace it with their own.
    #[doc(hidden)]
    pub fn parse_with_diagnosis(text: &str) -> Result<Self, Diagnosis> {
        parse(text, None)
    }

    /// The TCP port, if the target has one.
    #[must_use]
    pub fn port(&self) -> Option<u16> {
        match self {
            Self::Address(address) => Some(address.port()),
            Self::Host { port, .. } => Some(*port),
            Self::Unix(_) | Self::Service(_) => None,
        }
    }
}

impl FromStr for Target {
    type Err = InvalidTarget;

    fn from_str(text: &str) -> Result<Self, InvalidTarget> {
        parse(text, None).map_err(|rule| invalid(text, rule))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(formatter),
            Self::Host { host, port } => write!(formatter, "{host}:{port}"),
            Self::Unix(path) => write!(formatter, "unix:{path}"),
            Self::Service(name) => write!(formatter, "service:{name}"),
        }
    }
}

impl Serialize for Target {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // A caller can construct the variants directly, with values that `FromStr` would reject.
        let checked = match self {
            Self::Address(address) => Self::address(*address),
            Self::Host { host, port } => Self::host(host.clone(), *port),
            Self::Unix(_) | Self::Service(_) => Ok(self.clone()),
        };
        serialize(&checked.map_err(ser::Error::custom)?, serializer)
    }
}

deserialize_as_text!(Target, "a target");

impl TryFrom<String> for Target {
    type Error = InvalidTarget;

    fn try_from(text: String) -> Result<Self, InvalidTarget> {
        text.parse()
    }
}

/// A DNS name that an agent resolves: lower case, without the trailing dot. Its labels have 1 to 63 of
/// a-z, 0-9, '-' and '_', with no '-' at either end. It has at most 253 bytes.
///
/// The last label must not be a number: resolvers parse `127.1`, `0x7f.1` and `2130706433` as IPv4
/// addresses, which would bypass the rules for addresses. `unix` and `service` alone are not allowed either,
/// because they are the prefixes of other kinds of target.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostName(Arc<str>);

impl FromStr for HostName {
    type Err = InvalidTarget;

    fn from_str(text: &str) -> Result<Self, InvalidTarget> {
        parse_host_name(text).map_err(|rule| invalid(text, rule))
    }
}

/// The path of a Unix socket: absolute, at most 107 bytes, no `..`, no control characters.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnixPath(Arc<str>);

impl FromStr for UnixPath {
    type Err = InvalidTarget;

    fn from_str(text: &str) -> Result<Self, InvalidTarget> {
        parse_unix_path(text).map_err(|rule| invalid(text, rule))
    }
}

string_newtype!(HostName, "a host name");
string_newtype!(UnixPath, "an absolute path");

/// As host names, these would be written as `service:80`, which is a service.
const RESERVED_HOSTS: [&str; 2] = ["unix", "service"];

const FORMS: &str = "write host:port, [v6]:port, unix:/path or service:name";
const PORT_RULE: &str = "a port is a number from 1 to 65535";
const UNIX_RULE: &str = "the path of a Unix socket is absolute, has at most 107 bytes, no '..' and no control characters";
const ZONE_RULE: &str = "an address with a zone is valid only on one host; leave the zone out";
const V6_RULE: &str = "write an IPv6 address in brackets, as [2001:db8::7]:80";

fn invalid(text: &str, rule: impl Into<String>) -> InvalidTarget {
    let (value, rule) = (quote(text), rule.into());
    InvalidTarget { value, rule }
}

fn parse(text: &str, default_port: Option<u16>) -> Result<Target, Diagnosis> {
    if let Some(path) = text.strip_prefix("unix:") {
        return Ok(Target::Unix(parse_unix_path(path)?));
    }
    if let Some(name) = text.strip_prefix("service:") {
        return name
            .parse()
            .map(Target::Service)
            .map_err(|error: crate::name::InvalidName| error.rule.into());
    }
    let (host, port) = split_host_port(text)?;
    let port = match (port, default_port) {
        (Some(port), _) if text.starts_with("udp:") && port.contains('.') => {
            return Err(Diagnosis::new("the port is missing", "write udp:host:port"));
        }
        (Some(port), _) => parse_port(port)?,
        (None, Some(0)) => return Err(PORT_RULE.into()),
        (None, Some(port)) => port,
        (None, None) if parse_port(text).is_ok() => {
            return Err(Diagnosis::new("the host is missing", FORMS));
        }
        (None, None) => return Err(Diagnosis::new("the port is missing", FORMS)),
    };
    match host {
        HostText::V6(address) => Ok(address_target(SocketAddr::from((
            parse_v6(address)?,
            port,
        )))?),
        HostText::Other(host) => match host.parse::<Ipv4Addr>() {
            Ok(address) => Ok(Target::Address(SocketAddr::from((address, port)))),
            Err(_) => Ok(Target::Host {
                host: parse_host_name(host)?,
                port,
            }),
        },
    }
}

fn address_target(address: SocketAddr) -> Result<Target, String> {
    if address.port() == 0 {
        return Err(PORT_RULE.to_owned());
    }
    if let SocketAddr::V6(address) = address
        && address.scope_id() != 0
    {
        return Err(ZONE_RULE.to_owned());
    }
    Ok(Target::Address(SocketAddr::new(
        address.ip().to_canonical(),
        address.port(),
    )))
}

/// Splits `host:port` without checking or normalizing the host, which is `text` if that has no port. An IPv6 address
/// keeps its brackets and its zone.
///
/// This is for addresses that must stay as they were written. [`Target`] and [`ProxyAddress`](crate::tunnel::ProxyAddress)
/// parse all others.
#[doc(hidden)]
#[must_use]
pub fn split_port(text: &str) -> (&str, Option<u16>) {
    text.rsplit_once(':')
        .and_then(|(host, port)| Some((host, Some(port.parse().ok()?))))
        .unwrap_or((text, None))
}

/// Removes the brackets of an IPv6 address from a host.
#[doc(hidden)]
#[must_use]
pub fn without_brackets(host: &str) -> &str {
    host.strip_circumfix('[', ']').unwrap_or(host)
}

/// The part of a target before its port.
pub(crate) enum HostText<'a> {
    /// The text between brackets.
    V6(&'a str),
    /// Anything else.
    Other(&'a str),
}

/// Splits `host:rest`, `[v6]:rest`, or either without `:rest`.
pub(crate) fn split_host_port(text: &str) -> Result<(HostText<'_>, Option<&str>), Diagnosis> {
    if let Some(inner) = text.strip_prefix('[') {
        let (address, rest) = inner
            .split_once(']')
            .ok_or_else(|| Diagnosis::new("the bracket is not closed", V6_RULE))?;
        return match rest.strip_prefix(':') {
            Some(port) => Ok((HostText::V6(address), Some(port))),
            None if rest.is_empty() => Ok((HostText::V6(address), None)),
            None => Err(Diagnosis::new("only :port may follow the bracket", V6_RULE)),
        };
    }
    match text.split_once(':') {
        None => Ok((HostText::Other(text), None)),
        Some((_, rest)) if rest.starts_with("//") => {
            Err(Diagnosis::new("it is a URL", "write host:port, without scheme and path"))
        }
        Some(("udp", rest)) if rest.contains(':') => Err(
            "UDP is not possible here; it needs an ingress of kind \"udp\", or a port of `mesh forward`".into(),
        ),
        Some((_, port)) if port.contains(':') => Err(Diagnosis::new("it has several colons", V6_RULE)),
        Some((host, port)) => Ok((HostText::Other(host), Some(port))),
    }
}

pub(crate) fn parse_v6(text: &str) -> Result<Ipv6Addr, Diagnosis> {
    text.parse().map_err(|_| {
        if text.contains('%') {
            ZONE_RULE.into()
        } else {
            Diagnosis::new("there is no IPv6 address between the brackets", V6_RULE)
        }
    })
}

/// Parses a port from 1 to 65535. Accepts only digits; `u16::from_str` would accept a plus sign.
pub(crate) fn parse_port(text: &str) -> Result<u16, String> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match text.parse() {
        Ok(port) if digits && port != 0 => Ok(port),
        _ => Err(PORT_RULE.to_owned()),
    }
}

pub(crate) fn parse_host_name(text: &str) -> Result<HostName, Diagnosis> {
    let name = text.strip_suffix('.').unwrap_or(text);
    if name.is_empty() {
        return Err(Diagnosis::new("the host is missing", FORMS));
    }
    if name.len() > DNS_NAME_BYTES_MAX {
        return Err(format!(
            "the host has {} bytes; the limit for a DNS name is {DNS_NAME_BYTES_MAX}",
            name.len()
        )
        .into());
    }
    if let Some(fault) = name.split('.').find_map(host_label_fault) {
        return Err(fault);
    }
    if name.rsplit('.').next().is_some_and(reads_as_number) {
        return Err(Diagnosis::new(
            "a host that ends in a number is an address",
            "write IPv4 in full, as 192.0.2.7",
        ));
    }
    let name = name.to_ascii_lowercase();
    if RESERVED_HOSTS.contains(&name.as_str()) {
        return Err(Diagnosis::new(
            format!("a target that begins with {name}: is not a host"),
            "write the host with its domain",
        ));
    }
    Ok(HostName(name.into()))
}

fn host_label_fault(label: &str) -> Option<Diagnosis> {
    if label.is_empty() {
        return Some(Diagnosis::new(
            "the host has an empty label",
            "write it as db.example.com",
        ));
    }
    if let Some(character) = label
        .chars()
        .find(|c| !(c.is_ascii_alphanumeric() || matches!(c, '-' | '_')))
    {
        return Some(if character.is_ascii() {
            format!(
                "'{}' is not allowed in a host name; use letters, digits, '-', '_' and '.'",
                character.escape_debug()
            )
            .into()
        } else {
            Diagnosis::new(
                "a host name is ASCII",
                "write an international one in its xn-- form",
            )
        });
    }
    if label.len() > LABEL_BYTES_MAX {
        return Some(
            format!(
                "a label of the host has {} bytes; the limit is {LABEL_BYTES_MAX}",
                label.len()
            )
            .into(),
        );
    }
    if label.starts_with('-') || label.ends_with('-') {
        return Some("no label of a host name begins or ends with '-'".into());
    }
    None
}

/// Whether resolvers parse a name with this last label as an IPv4 address: a decimal, octal or hexadecimal
/// number (`inet_aton`, and the "ends in a number" checker of the WHATWG URL standard).
fn reads_as_number(label: &str) -> bool {
    let hex = label
        .strip_prefix("0x")
        .or_else(|| label.strip_prefix("0X"));
    match hex {
        Some(digits) => digits.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => label.bytes().all(|byte| byte.is_ascii_digit()),
    }
}

pub(crate) fn parse_unix_path(text: &str) -> Result<UnixPath, String> {
    let fault = if !text.starts_with('/') {
        "it does not begin with '/'".to_owned()
    } else if text.len() > UNIX_PATH_BYTES_MAX {
        format!("it has {} bytes", text.len())
    } else if text.split('/').any(|part| part == "..") {
        "it has a '..'".to_owned()
    } else if text.chars().any(char::is_control) {
        "it has a control character".to_owned()
    } else {
        return Ok(UnixPath(text.into()));
    };
    Err(format!("{fault}; {UNIX_RULE}"))
}

#[cfg(test)]
mod tests;
