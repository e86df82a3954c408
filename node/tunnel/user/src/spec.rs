//! Parses forwards, `[BIND:]PORT:AGENT/TARGET` or `unix:/PATH:AGENT/TARGET`, and addresses of proxies.

mod forward;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use mesh_io::message::shortened;
use mesh_proto::name::{AgentRef, InvalidName};
use mesh_proto::target::{
    InvalidTarget, IpProtocol, Target, TargetRange, UnequalPorts, UnixPath, split_range,
};
use mesh_proto::text::truncated;
use mesh_proto::tunnel::{ProxyAddress, mask_password};

pub use self::forward::ForwardSpec;
use super::dial::Request;

/// The default port of proxies.
const PROXY_PORT: u16 = 7443;

/// The most characters of an invalid value that an error shows.
const SHOWN_CHARS_MAX: usize = 120;

/// The longest explanation in an error. It may quote the invalid value again.
const WHY_BYTES_MAX: usize = 600;

const FORM: &str = "write [BIND:]PORT:AGENT/TARGET, as 5432:a1/10.0.0.7:5432";
const REMOTE_FORM: &str = "write AGENT/TARGET, as a1/10.0.0.7:5432";
const LOCAL_FORM: &str =
    "the local side is PORT, ADDRESS:PORT, [V6]:PORT or unix:/path; port 0 selects a free port";
const UDP_FORM: &str =
    "the target selects UDP: write [BIND:]PORT:AGENT/udp:TARGET, as 5353:a1/udp:10.0.0.7:53";
const NO_UDP: &str = "a byte stream cannot carry UDP: forward a local port, as `mesh forward 5353:a1/udp:10.0.0.7:53`";
const NO_RANGE: &str = "a range is not possible here: write one port";

/// The local side of a forward.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Local {
    /// A port on both 127.0.0.1 and ::1, because clients of `localhost` may connect to either.
    Localhost(u16),
    /// A TCP address. Port 0 selects a free port.
    Tcp(SocketAddr),
    /// A Unix socket.
    Unix(PathBuf),
}

impl Local {
    /// Returns whether other hosts can connect to it.
    #[must_use]
    pub fn is_exposed(&self) -> bool {
        match self {
            Self::Tcp(address) => !address.ip().to_canonical().is_loopback(),
            Self::Localhost(_) | Self::Unix(_) => false,
        }
    }

    /// Returns the address, unless it is a Unix socket. For [`Self::Localhost`], it is that of IPv4.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Localhost(port) => Some((Ipv4Addr::LOCALHOST, *port).into()),
            Self::Tcp(address) => Some(*address),
            Self::Unix(_) => None,
        }
    }
}

impl fmt::Display for Local {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Localhost(port) => write!(f, "localhost:{port}"),
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// An invalid forward or address of a proxy. The text names the invalid part and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{value}`: {why}")]
pub struct InvalidSpec {
    /// The invalid text, escaped and truncated.
    pub value: String,
    /// The invalid part, and the remedy.
    pub why: String,
}

impl InvalidSpec {
    pub(super) fn new(value: &str, why: impl Into<String>) -> Self {
        let shown = truncated(value, SHOWN_CHARS_MAX);
        Self {
            value: shown.escape_debug().to_string(),
            // It quotes parts of the value, whose control characters must not reach a terminal.
            why: shortened(why.into(), WHY_BYTES_MAX).replace(char::is_control, "?"),
        }
    }
}

/// Parses the remote side of a connection, `AGENT/TARGET`.
///
/// # Errors
/// Returns an [`InvalidSpec`] if the text does not have this form.
pub fn remote(text: &str) -> Result<Request, InvalidSpec> {
    if has_udp_suffix(text) {
        return Err(InvalidSpec::new(text, NO_UDP));
    }
    let (agent, targets) =
        parse_remote(text, REMOTE_FORM).map_err(|why| InvalidSpec::new(text, why))?;
    if targets.first().protocol == IpProtocol::Udp {
        return Err(InvalidSpec::new(text, NO_UDP));
    }
    if targets.count() > 1 {
        return Err(InvalidSpec::new(text, NO_RANGE));
    }
    let target = targets.at(0).target;
    Ok(Request { agent, target })
}

/// Returns whether the text ends in `/udp`, which selects UDP in other tools.
fn has_udp_suffix(text: &str) -> bool {
    text.ends_with("/udp") && !text.contains("/unix:")
}

fn parse(text: &str) -> Result<ForwardSpec, String> {
    if text.starts_with("udp:") || has_udp_suffix(text) {
        return Err(UDP_FORM.to_owned());
    }
    let (first, ports, rest) = match text.strip_prefix("unix:") {
        Some(rest) => {
            let (path, rest) = rest
                .split_once(':')
                .ok_or_else(|| format!("the agent is missing after the local path; {FORM}"))?;
            let path: UnixPath = path.parse().map_err(|error: InvalidTarget| {
                format!("the local path \"{path}\": {}", error.rule)
            })?;
            (Local::Unix(PathBuf::from(path.as_str())), 1, rest)
        }
        None => {
            let (head, rest) = split_local(text)?;
            let (first, ports) =
                split_range(head).map_err(|rule| format!("the local side \"{head}\": {rule}"))?;
            (parse_local(first)?, ports, rest)
        }
    };
    let (agent, targets) = parse_remote(rest, FORM)?;
    if targets.first().protocol == IpProtocol::Udp && matches!(first, Local::Unix(_)) {
        return Err(
            "a Unix socket cannot carry UDP: forward a local port, as 5353:a1/udp:10.0.0.7:53"
                .into(),
        );
    }
    targets.check_count(ports).map_err(|unequal| {
        format!(
            "the target has {} ports, and the local side has {ports}: {}",
            unequal.target,
            UnequalPorts::REMEDY
        )
    })?;
    Ok(ForwardSpec {
        local: first,
        ports,
        agent,
        targets,
    })
}

/// Parses `AGENT/TARGET`. `form` is the form of the whole text, for errors.
fn parse_remote(rest: &str, form: &str) -> Result<(AgentRef, TargetRange), String> {
    let (agent, target) = rest
        .split_once('/')
        .ok_or_else(|| match rest.parse::<AgentRef>() {
            Ok(agent) => {
                format!("the target is missing: add it after a slash, as {agent}/127.0.0.1:22")
            }
            Err(_) => format!("there is no slash between agent and target; {form}"),
        })?;
    if agent.is_empty() {
        return Err(format!("the agent is missing before the slash; {form}"));
    }
    let agent = agent
        .parse()
        .map_err(|error: InvalidName| format!("the agent \"{}\": {}", error.value, error.rule))?;
    if target.is_empty() {
        return Err("the target is missing after the slash: write host:port, [v6]:port, unix:/path or service:name".into());
    }
    let targets = target.parse().map_err(|error: InvalidTarget| {
        format!("the target \"{}\": {}", error.value, error.rule)
    })?;
    Ok((agent, targets))
}

/// Splits the local side from the rest, at the last colon before the first slash. Names of agents contain no colon.
fn split_local(text: &str) -> Result<(&str, &str), String> {
    let end = text.find('/').unwrap_or(text.len());
    let head = &text[..end];
    // This is the form of `ssh -L`, which has no agent.
    if end == text.len()
        && let Some((port, target)) = head.split_once(':')
        && target.contains(':')
        && !head.starts_with('[')
    {
        return Err(format!(
            "there is no agent before the target: write {port}:AGENT/{target}, or {port}:AGENT/127.0.0.1:PORT for a port of the agent's own host"
        ));
    }
    if let Some(inner) = head.strip_prefix('[')
        && !inner.contains(']')
    {
        return Err(format!(
            "the bracket of the local address is not closed; {LOCAL_FORM}"
        ));
    }
    match head.rfind(':') {
        // A colon within brackets does not separate the agent.
        Some(colon) if !head[colon..].contains(']') => Ok((&text[..colon], &text[colon + 1..])),
        Some(_) => Err(format!("the port and the agent are missing; {FORM}")),
        None if head
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte == b'-') =>
        {
            Err(format!("the agent is missing; {FORM}"))
        }
        None => Err(format!(
            "the local port is missing before the agent: write 5432:{text}, or 0:{text} for any free port"
        )),
    }
}

pub(super) fn parse_local(text: &str) -> Result<Local, String> {
    if text.is_empty() {
        return Err(format!("the local port is missing; {LOCAL_FORM}"));
    }
    let (bind, port) = match text.strip_prefix('[') {
        Some(inner) => {
            let (address, rest) = inner.split_once(']').ok_or_else(|| {
                format!("the bracket of the local address is not closed; {LOCAL_FORM}")
            })?;
            let address: Ipv6Addr = address.parse().map_err(|_| {
                format!("the local address \"[{address}]\" is not an IPv6 address; {LOCAL_FORM}")
            })?;
            let port = rest.strip_prefix(':').ok_or_else(|| {
                format!("the local port is missing after the bracket; {LOCAL_FORM}")
            })?;
            (IpAddr::V6(address), port)
        }
        None => match text.split_once(':') {
            None => return parse_port(text).map(Local::Localhost),
            Some((_, rest)) if rest.contains(':') => {
                return Err(format!(
                    "the local side \"{text}\" has too many colons: write an IPv6 address in brackets, and one agent; {FORM}"
                ));
            }
            Some(("localhost", port)) => return parse_port(port).map(Local::Localhost),
            Some(("*" | "", _)) => {
                return Err("the local address is missing: to listen on all addresses, write 0.0.0.0 or [::]".into());
            }
            Some((address, port)) => {
                let address: Ipv4Addr = address.parse().map_err(|_| {
                    format!("the local address \"{address}\" is not an IPv4 address: write it as a number; {LOCAL_FORM}")
                })?;
                (IpAddr::V4(address), port)
            }
        },
    };
    Ok(Local::Tcp(SocketAddr::new(bind, parse_port(port)?)))
}

/// Parses a port. Accepts only digits, because `u16::from_str` also accepts a plus sign.
fn parse_port(text: &str) -> Result<u16, String> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match text.parse() {
        Ok(port) if digits => Ok(port),
        Ok(_) | Err(_) => Err(format!(
            "the local port \"{text}\" is not a number from 0 to 65535; {LOCAL_FORM}"
        )),
    }
}

/// Parses the address of a proxy, `host[:port]`. Returns it as `host:port`, with the default port if it has none.
/// An `https://` or `http://` URL is returned in its canonical form.
///
/// # Errors
/// Returns an [`InvalidSpec`] if the text does not have this form.
pub fn proxy_address(text: &str) -> Result<String, InvalidSpec> {
    let invalid = |why: String| InvalidSpec::new(text, why);
    if text.is_empty() {
        return Err(invalid(
            "the proxy's address is missing: write host:port, as proxy.example.com:7443".into(),
        ));
    }
    if text.contains("://") {
        return match text.parse::<ProxyAddress>() {
            Ok(url) => Ok(url.to_string()),
            Err(error) => Err(InvalidSpec::new(&mask_password(text), error.rule)),
        };
    }
    match Target::default_port(text, PROXY_PORT) {
        Ok(Target::Address(address)) => match address.to_string().parse::<ProxyAddress>() {
            Ok(_) => Ok(address.to_string()),
            Err(error) => Err(invalid(error.rule)),
        },
        Ok(target @ Target::Host { .. }) => Ok(target.to_string()),
        Ok(Target::Unix(_) | Target::Service(_)) => Err(invalid(
            "a proxy is reached by UDP or TCP: write host:port, as proxy.example.com:7443".into(),
        )),
        Err(error) => Err(invalid(error.rule)),
    }
}

#[cfg(test)]
mod tests;
