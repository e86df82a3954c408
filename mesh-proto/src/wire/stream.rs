//! The start of each stream: an [`Open`], answered with `Opened` or `Refused`. Raw bytes follow.

mod attributes;
mod open;
mod refused;
mod trace;

use std::net::IpAddr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

pub use self::open::{DialKind, Open};
pub use self::refused::Refused;
pub use self::trace::{InvalidTraceContext, TraceContext, TraceId};
use super::frame::{Ext, Frame, FrameHeader, WireError};
use super::limits::{HOPS_LEFT_MAX, MESSAGE_BYTES_MAX, OPEN_BYTES_MAX};
use super::{codec, ext, tags};
use crate::name::AgentRef;
use crate::principal::Principal;
use crate::target::Target;

const OPENED: u16 = 0x0101;
const REFUSED: u16 = 0x0102;

/// Opens the control stream of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenControl {
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl OpenControl {
    /// For a connection that only checks whether the proxy would accept the agent. The agent does not
    /// register.
    #[must_use]
    pub fn check_only() -> Self {
        Self {
            ext: vec![(tags::open_control::CHECK_ONLY, Vec::new())],
        }
    }

    /// Whether the connection is only a check.
    #[must_use]
    pub fn is_check_only(&self) -> bool {
        self.ext
            .contains(&(tags::open_control::CHECK_ONLY, Vec::new()))
    }
}

/// Requests the admin API of a proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenAdmin {
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// A *dial*: the request for a connection to a target.
///
/// The sender opens a stream with this frame, and waits for an [`Answer`]. The bytes after the answer belong to the
/// connection to the target. The word has no other meaning: a node that tries to reach a proxy makes a *connection
/// attempt*.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dial {
    /// The target that the agent should dial.
    pub target: Target,
    /// The agent.
    pub agent: AgentRef,
    /// The original principal, also if another proxy forwards the dial.
    pub principal: Principal,
    /// How many more hops between proxies are allowed: 0 or 1. A higher number is malformed.
    #[serde(
        serialize_with = "serialize_hops",
        deserialize_with = "deserialize_hops"
    )]
    pub hops_left: u8,
    /// The time left for the answer, in milliseconds.
    pub deadline_ms: u64,
    /// The trace of this dial.
    pub trace: Option<TraceContext>,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// The longest name of a probe's requester.
const REQUESTER_BYTES_MAX: usize = 128;

impl Dial {
    /// Makes the agent refuse the dial if its target is the alias of a service.
    #[doc(hidden)]
    pub fn forbid_alias(&mut self) {
        ext::set(&mut self.ext, tags::dial::NO_ALIAS, &[]);
    }

    /// Like [`Self::forbid_alias`], but only for an alias of the form `NAME-PORT`.
    #[doc(hidden)]
    pub fn forbid_port_alias(&mut self) {
        ext::set(&mut self.ext, tags::dial::NO_ALIAS, &[1]);
    }

    /// Whether [`Self::forbids_alias`] applies only to an alias of the form `NAME-PORT`.
    #[doc(hidden)]
    #[must_use]
    pub fn forbids_only_port_alias(&self) -> bool {
        ext::get(&self.ext, tags::dial::NO_ALIAS) == Some(&[1])
    }

    /// See [`Self::forbid_alias`].
    #[doc(hidden)]
    #[must_use]
    pub fn forbids_alias(&self) -> bool {
        ext::get(&self.ext, tags::dial::NO_ALIAS).is_some()
    }

    /// Adds the certificate, in DER, that a machine had before it enrols again.
    #[must_use]
    pub fn with_previous_certificate(mut self, certificate: &[u8]) -> Self {
        ext::set(&mut self.ext, tags::dial::PREVIOUS_CERTIFICATE, certificate);
        self
    }

    /// The certificate that the sender claims to have had. It is not verified.
    #[must_use]
    pub fn previous_certificate(&self) -> Option<&[u8]> {
        ext::get(&self.ext, tags::dial::PREVIOUS_CERTIFICATE)
    }

    /// Adds the address of the ingress's client, so that a peer can distinguish the clients of one principal.
    #[must_use]
    pub fn with_client(mut self, address: IpAddr) -> Self {
        let bytes = match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        ext::set(&mut self.ext, tags::dial::CLIENT, &bytes);
        self
    }

    /// The address of the ingress's client. Ignore it unless a proxy of the same cluster sent the dial.
    #[must_use]
    pub fn client(&self) -> Option<IpAddr> {
        let v4 = ext::get_array::<4>(&self.ext, tags::dial::CLIENT).map(IpAddr::from);
        v4.or_else(|| ext::get_array::<16>(&self.ext, tags::dial::CLIENT).map(IpAddr::from))
    }

    /// Like [`Self::as_probe`], with the name of the caller that has requested the probe.
    #[doc(hidden)]
    #[must_use]
    pub fn as_probe_by(mut self, requester: &str) -> Self {
        ext::set(&mut self.ext, tags::dial::PROBE, requester.as_bytes());
        self
    }

    /// The requester, if this dial [is a probe](Self::is_probe). It is `unknown` if the sender has given no valid name.
    #[doc(hidden)]
    #[must_use]
    pub fn probe_by(&self) -> Option<&str> {
        let name = std::str::from_utf8(ext::get(&self.ext, tags::dial::PROBE)?).ok();
        let name = name.filter(|name| (1..=REQUESTER_BYTES_MAX).contains(&name.len()));
        Some(name.unwrap_or("unknown"))
    }
}

/// The answer to an [`Open`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The stream is open. Raw bytes follow.
    Opened(Opened),
    /// The stream was refused.
    Refused(Refused),
}

/// The stream is connected to the requested destination.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opened {
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl Opened {
    /// Adds how many processes are connected under the name of the agent that checks its path.
    #[doc(hidden)]
    #[must_use]
    pub fn with_processes(mut self, count: usize) -> Self {
        if count > 0 {
            ext::set(
                &mut self.ext,
                tags::opened::PROCESSES,
                &[count.try_into().unwrap_or(u8::MAX)],
            );
        }
        self
    }

    /// The count of [`Self::with_processes`].
    #[doc(hidden)]
    #[must_use]
    pub fn processes(&self) -> u8 {
        ext::get_array(&self.ext, tags::opened::PROCESSES).map_or(0, u8::from_be_bytes)
    }

    /// Adds the time of the answering node's clock, in Unix milliseconds.
    #[must_use]
    pub fn with_clock(unix_ms: u64) -> Self {
        Self {
            ext: vec![(tags::opened::CLOCK, unix_ms.to_be_bytes().to_vec())],
        }
    }

    /// The time of the answering node's clock in Unix milliseconds, if it was sent.
    #[must_use]
    pub fn clock(&self) -> Option<u64> {
        ext::get_array(&self.ext, tags::opened::CLOCK).map(u64::from_be_bytes)
    }
}

impl Frame for Answer {
    const BODY_BYTES_MAX: usize = OPEN_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Opened(body) => codec::encode_frame::<Self>(OPENED, body, out),
            Self::Refused(body) => codec::encode_frame::<Self>(REFUSED, body, out),
        }
    }

    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            OPENED => codec::decode_frame(header, body, Self::Opened),
            REFUSED => codec::decode_frame(header, body, Self::Refused),
            _ => codec::unknown(header, body),
        }
    }
}

fn check_hops(hops_left: u8) -> Result<u8, String> {
    if hops_left <= HOPS_LEFT_MAX {
        Ok(hops_left)
    } else {
        Err(format!(
            "it has {hops_left} hops left, and at most {HOPS_LEFT_MAX} is allowed"
        ))
    }
}

// `serialize_with` requires this signature.
#[expect(clippy::trivially_copy_pass_by_ref)]
fn serialize_hops<S: Serializer>(hops_left: &u8, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u8(check_hops(*hops_left).map_err(ser::Error::custom)?)
}

fn deserialize_hops<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u8, D::Error> {
    check_hops(u8::deserialize(deserializer)?).map_err(de::Error::custom)
}

/// Cleans a message from an untrusted sender for terminals and logs: replaces control characters with spaces,
/// and truncates it to [`MESSAGE_BYTES_MAX`].
#[must_use]
pub fn clean_message(message: &str) -> String {
    let mut clean = String::new();
    for character in message.chars() {
        let character = if character.is_control() {
            ' '
        } else {
            character
        };
        if clean.len() + character.len_utf8() > MESSAGE_BYTES_MAX {
            break;
        }
        clean.push(character);
    }
    clean
}

#[cfg(test)]
mod tests;
