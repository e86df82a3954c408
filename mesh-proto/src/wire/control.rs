//! The control stream between an agent and a proxy.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use super::frame::{Ext, Frame, FrameHeader, WireError};
use super::limits::{CONTROL_BYTES_MAX, SERVICES_MAX, VERSION_BYTES_MAX};
use super::members::Members;
use super::{codec, ext, list, tags};
use crate::name::{Cluster, Generation, Group, NodeName, ServiceName};
use crate::text::quote;

const AGENT_HELLO: u16 = 0x0201;
const AGENT_SERVICES: u16 = 0x0202;
const AGENT_LEAVING: u16 = 0x0203;
const AGENT_CONNECTIONS: u16 = 0x0204;
const PROXY_HELLO: u16 = 0x0301;
pub(super) const PROXY_DRAINING: u16 = 0x0302;
const PROXY_RELEASED: u16 = 0x0303;
const PROXY_MEMBERS: u16 = 0x0304;

/// A frame from an agent to a proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentFrame {
    /// The first frame, which identifies the agent.
    Hello(AgentHello),
    /// The agent's services have changed.
    Services(Services),
    /// The agent wants to disconnect.
    Leaving(Leaving),
    /// The number of the agent's connections. The frame is optional.
    Connections(Connections),
}

/// The agent's first message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentHello {
    /// A random number chosen at the start of the process, to distinguish processes with the same name.
    pub instance: [u8; 16],
    /// The agent's version: at most [`VERSION_BYTES_MAX`] printable ASCII characters.
    #[serde(
        serialize_with = "serialize_version",
        deserialize_with = "deserialize_version"
    )]
    pub version: String,
    /// The agent's services: at most [`SERVICES_MAX`].
    #[serde(with = "list")]
    pub services: Vec<Service>,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// The longest host name, in bytes, as in Linux.
const HOST_BYTES_MAX: usize = 64;

impl AgentHello {
    /// Adds the name of the agent's host.
    #[must_use]
    pub fn with_host(mut self, host: &str) -> Self {
        ext::set(
            &mut self.ext,
            tags::agent_hello::HOST,
            printable_host(host.as_bytes()).as_bytes(),
        );
        self
    }

    /// The host name that an enrolled agent claims: at most 64 visible ASCII characters. It is not verified.
    #[must_use]
    pub fn host(&self) -> Option<String> {
        ext::get(&self.ext, tags::agent_hello::HOST).map(printable_host)
    }

    /// Adds the names of the services that fail their health check.
    #[doc(hidden)]
    #[must_use]
    pub fn with_failing(mut self, failing: &[ServiceName]) -> Self {
        set_service_names(&mut self.ext, tags::agent_hello::FAILING, failing);
        self
    }

    /// The services that fail their health check.
    #[doc(hidden)]
    #[must_use]
    pub fn failing(&self) -> Vec<ServiceName> {
        service_names(&self.ext, tags::agent_hello::FAILING)
    }
}

fn set_service_names(ext: &mut Ext, tag: u16, names: &[ServiceName]) {
    ext::set_words(ext, tag, names.iter().map(ServiceName::as_str));
}

/// Reads at most [`SERVICES_MAX`] names, and skips the invalid ones.
fn service_names(ext: &Ext, tag: u16) -> Vec<ServiceName> {
    let names = ext::get_words(ext, tag).take(SERVICES_MAX);
    names.filter_map(|name| name.parse().ok()).collect()
}

fn printable_host(bytes: &[u8]) -> String {
    let printable = |byte: &u8| {
        if byte.is_ascii_graphic() {
            char::from(*byte)
        } else {
            '?'
        }
    };
    bytes.iter().take(HOST_BYTES_MAX).map(printable).collect()
}

/// One service that an agent offers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The name of the service, unique for that agent.
    pub name: ServiceName,
    /// The application protocol.
    pub protocol: Protocol,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl Service {
    /// Adds a second name, which dials may use and lists do not show.
    #[doc(hidden)]
    #[must_use]
    pub fn with_alias(mut self, alias: Option<&ServiceName>) -> Self {
        if let Some(alias) = alias {
            ext::set(
                &mut self.ext,
                tags::service::ALIAS,
                alias.as_str().as_bytes(),
            );
        }
        self
    }

    /// Returns the second name, if it has a valid one.
    #[doc(hidden)]
    #[must_use]
    pub fn alias(&self) -> Option<ServiceName> {
        let bytes = ext::get(&self.ext, tags::service::ALIAS)?;
        std::str::from_utf8(bytes).ok()?.parse().ok()
    }

    /// Whether this is its name or its alias.
    #[doc(hidden)]
    #[must_use]
    pub fn is_named(&self, name: &ServiceName) -> bool {
        self.name == *name
            || ext::get(&self.ext, tags::service::ALIAS) == Some(name.as_str().as_bytes())
    }
}

impl list::Entry for Service {
    const PLURAL: &str = "services";
    const COUNT_MAX: usize = SERVICES_MAX;
}

/// The application protocol of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Protocol {
    /// Any protocol over TCP.
    Tcp,
    /// HTTP without TLS.
    Http,
    /// HTTP over TLS.
    Https,
    /// A protocol of a later version, by its code.
    Other(u16),
}

/// A new list of services, which replaces the previous one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Services {
    /// All services of the agent: at most [`SERVICES_MAX`].
    #[serde(with = "list")]
    pub services: Vec<Service>,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl Services {
    /// Lists the services of an agent whose certificate expires at `certificate_end`, in Unix seconds. That
    /// certificate may be newer than the connection's.
    #[must_use]
    pub fn new(services: Vec<Service>, certificate_end: i64) -> Self {
        Self {
            services,
            ext: vec![(
                tags::services::CERTIFICATE_END,
                certificate_end.to_be_bytes().to_vec(),
            )],
        }
    }

    /// When the agent's certificate ends, in Unix seconds.
    #[must_use]
    pub fn certificate_end(&self) -> Option<i64> {
        ext::get_array(&self.ext, tags::services::CERTIFICATE_END).map(i64::from_be_bytes)
    }

    /// Adds the names of the services that fail their health check.
    #[must_use]
    pub fn with_failing(mut self, failing: &[ServiceName]) -> Self {
        set_service_names(&mut self.ext, tags::services::FAILING, failing);
        self
    }

    /// The services that fail their health check: at most [`SERVICES_MAX`]. Invalid names are skipped.
    #[must_use]
    pub fn failing(&self) -> Vec<ServiceName> {
        service_names(&self.ext, tags::services::FAILING)
    }
}

/// Announces that the agent will disconnect. The proxy stops dialling it and answers with [`Released`].
///
/// An agent whose process stops sends this twice. The first one is [`Leaving::accepting_dials`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaving {
    /// The time until the agent closes the connection, even if streams are open, in milliseconds. `u64::MAX` means no
    /// deadline.
    pub deadline_ms: u64,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl Leaving {
    /// For an agent that still accepts dials. The proxy dials it only if no other process with its name is
    /// connected, and answers only the following `Leaving` with [`Released`].
    #[must_use]
    pub fn accepting_dials(deadline_ms: u64) -> Self {
        Self {
            deadline_ms,
            ext: vec![(tags::leaving::ACCEPTS_DIALS, Vec::new())],
        }
    }

    /// Whether the agent still accepts dials.
    #[must_use]
    pub fn accepts_dials(&self) -> bool {
        self.ext
            .contains(&(tags::leaving::ACCEPTS_DIALS, Vec::new()))
    }
}

/// The numbers of connections to proxies that the agent wants and has. Proxies only display them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connections {
    /// The number of wanted connections.
    pub desired: u32,
    /// The number of wanted connections that are open.
    pub connected: u32,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl Frame for AgentFrame {
    const BODY_BYTES_MAX: usize = CONTROL_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Hello(body) => codec::encode_frame::<Self>(AGENT_HELLO, body, out),
            Self::Services(body) => codec::encode_frame::<Self>(AGENT_SERVICES, body, out),
            Self::Leaving(body) => codec::encode_frame::<Self>(AGENT_LEAVING, body, out),
            Self::Connections(body) => {
                codec::encode_optional_frame::<Self>(AGENT_CONNECTIONS, body, out)
            }
        }
    }

    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            AGENT_HELLO => codec::decode_frame(header, body, Self::Hello),
            AGENT_SERVICES => codec::decode_frame(header, body, Self::Services),
            AGENT_LEAVING => codec::decode_frame(header, body, Self::Leaving),
            AGENT_CONNECTIONS => codec::decode_frame(header, body, Self::Connections),
            _ => codec::unknown(header, body),
        }
    }
}

/// A frame from a proxy to an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProxyFrame {
    /// The first frame, which identifies the proxy. The connection is established when it arrives.
    Hello(ProxyHello),
    /// The proxy is about to stop.
    Draining(Draining),
    /// The proxy no longer dials this agent, which has sent [`Leaving`], and all earlier dials have their answers.
    Released(Released),
    /// The proxies of the cluster, or changes to them.
    Members(Members),
}

/// The proxy's first message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyHello {
    /// The proxy's name.
    pub name: NodeName,
    /// The proxy's cluster.
    pub cluster: Cluster,
    /// The epoch of the proxy's start. Later starts of the same name have higher epochs.
    pub epoch: u64,
    /// The proxy's group.
    pub group: Group,
    /// The group's rollout number.
    pub generation: Generation,
    /// How many proxies an agent connects to if its config sets no number; 0 means all desired ones.
    pub agent_connection_count: Option<u32>,
    /// The proxy's version: at most [`VERSION_BYTES_MAX`] printable ASCII characters.
    #[serde(
        serialize_with = "serialize_version",
        deserialize_with = "deserialize_version"
    )]
    pub version: String,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// Announces that the proxy will stop. The agent should connect to another proxy now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Draining {
    /// The time until the proxy closes the remaining streams, in milliseconds.
    pub deadline_ms: u64,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// The answer to [`Leaving`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Released {
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl Frame for ProxyFrame {
    const BODY_BYTES_MAX: usize = CONTROL_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Hello(body) => codec::encode_frame::<Self>(PROXY_HELLO, body, out),
            Self::Draining(body) => codec::encode_frame::<Self>(PROXY_DRAINING, body, out),
            Self::Released(body) => codec::encode_frame::<Self>(PROXY_RELEASED, body, out),
            Self::Members(body) => codec::encode_frame::<Self>(PROXY_MEMBERS, body, out),
        }
    }

    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            PROXY_HELLO => codec::decode_frame(header, body, Self::Hello),
            PROXY_DRAINING => codec::decode_frame(header, body, Self::Draining),
            PROXY_RELEASED => codec::decode_frame(header, body, Self::Released),
            PROXY_MEMBERS => codec::decode_frame(header, body, Self::Members),
            _ => codec::unknown(header, body),
        }
    }
}

impl Protocol {
    /// Any protocol over UDP.
    pub const UDP: Self = Self::Other(4);

    /// How a service of this protocol is reached.
    #[must_use]
    pub fn ip_protocol(self) -> crate::IpProtocol {
        if self == Self::UDP {
            crate::IpProtocol::Udp
        } else {
            crate::IpProtocol::Tcp
        }
    }

    /// The code as sent on the wire. A released code never changes.
    #[must_use]
    pub const fn code(self) -> u16 {
        match self {
            Self::Tcp => 1,
            Self::Http => 2,
            Self::Https => 3,
            Self::Other(code) => code,
        }
    }

    /// Returns the protocol of a code, or [`Protocol::Other`] for a code of a later version.
    #[must_use]
    pub const fn from_code(code: u16) -> Self {
        match code {
            1 => Self::Tcp,
            2 => Self::Http,
            3 => Self::Https,
            _ => Self::Other(code),
        }
    }
}

/// A text that is not the name of a [`Protocol`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{value}\" is not a protocol; write tcp, http, https or udp")]
pub struct UnknownProtocol {
    /// The rejected text, escaped and truncated to 80 characters.
    pub value: String,
}

impl fmt::Display for Protocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp => formatter.pad("tcp"),
            Self::Http => formatter.pad("http"),
            Self::Https => formatter.pad("https"),
            &Self::UDP => formatter.pad("udp"),
            Self::Other(code) => write!(formatter, "protocol {code}"),
        }
    }
}

/// Parses the names used in config files. Protocols of later versions have none.
impl FromStr for Protocol {
    type Err = UnknownProtocol;

    fn from_str(text: &str) -> Result<Self, UnknownProtocol> {
        match text {
            "tcp" => Ok(Self::Tcp),
            "http" => Ok(Self::Http),
            "https" => Ok(Self::Https),
            "udp" => Ok(Self::UDP),
            _ => Err(UnknownProtocol { value: quote(text) }),
        }
    }
}

/// As a name in human-readable formats (JSON, TOML), as a code on the wire.
impl Serialize for Protocol {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            serializer.serialize_u16(self.code())
        }
    }
}

impl<'de> Deserialize<'de> for Protocol {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            crate::text::deserialize(deserializer, "tcp, http, https or udp")
        } else {
            u16::deserialize(deserializer).map(Self::from_code)
        }
    }
}

fn check_version(version: &str) -> Result<(), String> {
    if version.len() <= VERSION_BYTES_MAX && version.bytes().all(|byte| matches!(byte, b' '..=b'~'))
    {
        return Ok(());
    }
    Err(format!(
        "the version \"{}\" is not at most {VERSION_BYTES_MAX} printable ASCII characters",
        quote(version)
    ))
}

fn serialize_version<S: Serializer>(version: &str, serializer: S) -> Result<S::Ok, S::Error> {
    check_version(version).map_err(ser::Error::custom)?;
    serializer.serialize_str(version)
}

fn deserialize_version<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let version = <&str>::deserialize(deserializer)?;
    check_version(version).map_err(de::Error::custom)?;
    Ok(version.to_owned())
}

#[cfg(test)]
mod tests;
