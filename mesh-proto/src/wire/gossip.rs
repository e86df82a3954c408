//! Gossip between proxies about all proxies. Each QUIC datagram has one frame.
//!
//! The sender's full profile is in each datagram, so that receivers always have its current state. Other
//! proxies are only identified by their [`ProfileId`]. A datagram with the longest names and one more full
//! profile therefore fits into [`GOSSIP_BYTES_MAX`].

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use super::frame::{Ext, Frame, FrameHeader, WireError};
use super::limits::{
    ADDRESSES_MAX, FRAME_HEADER_BYTES, GOSSIP_BYTES_MAX, GOSSIP_HEADS_MAX, GOSSIP_UPDATES_MAX,
    PROFILE_ADDRESSES_BYTES_MAX, PROFILE_EXT_BYTES_MAX,
};
use super::members::{MemberState, addresses};
use super::{codec, ext, list, tags};
use crate::name::{Generation, Group, NodeName};

/// The frame's type.
pub(crate) const GOSSIP: u16 = 0x0501;

/// The maximum size of an `ext` entry without its value: three bytes of tag and one of length.
const EXT_ENTRY_BYTES: usize = 4;

/// A proxy's description of itself, sent in gossip and in the hellos between proxies. Encoding and decoding
/// enforce the limits of [`check`](Self::check).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Profile {
    /// The proxy's name.
    pub name: NodeName,
    /// The epoch of the proxy's start. Later starts of the same name have higher epochs.
    pub epoch: u64,
    /// The number of changes to this profile since the start.
    pub revision: u32,
    /// The proxy's group.
    pub group: Group,
    /// The group's rollout number.
    pub generation: Generation,
    /// The addresses at which agents can connect to it, each as `host:port`.
    pub addresses: Vec<String>,
    /// The addresses at which other proxies can connect to it; empty if they are the same.
    pub peer_addresses: Vec<String>,
    /// Whether it is draining.
    pub draining: bool,
    /// Entries of later versions.
    pub ext: Ext,
}

/// Identifies a version of a [`Profile`]. For the same name, the one with the higher epoch is later, then the
/// one with the higher revision.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProfileId {
    /// The proxy's name.
    pub name: NodeName,
    /// The epoch of the proxy's start. Later starts of the same name have higher epochs.
    pub epoch: u64,
    /// The number of changes to the profile since the start.
    pub revision: u32,
}

/// The current state of a proxy's own routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RoutesHead {
    /// The epoch of the proxy's start.
    pub epoch: u64,
    /// The number of changes since the start.
    pub sequence: u64,
    /// The number of routes.
    pub count: u32,
}

/// Why a [`Profile`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProfileError {
    /// There are too many addresses.
    #[error("a proxy advertises {count} addresses; the limit is {ADDRESSES_MAX}")]
    AddressCount {
        /// The number of addresses in both lists.
        count: usize,
    },
    /// The addresses are too long.
    #[error(
        "the addresses of a proxy have {bytes} bytes in total; the limit is {PROFILE_ADDRESSES_BYTES_MAX}"
    )]
    AddressBytes {
        /// The total length in bytes.
        bytes: usize,
    },
    /// An address contains invalid characters.
    #[error("{0}")]
    Address(String),
    /// The revision cannot be raised further within this epoch.
    #[error(
        "the profile of this proxy has changed {} times, which is the limit; restart the proxy",
        u32::MAX
    )]
    Revisions,
    /// The `ext` entries are too long.
    #[error(
        "the ext entries of a proxy have {bytes} bytes in total; the limit is {PROFILE_EXT_BYTES_MAX}"
    )]
    Ext {
        /// The total length in bytes.
        bytes: usize,
    },
}

impl Profile {
    /// The id of this version of the profile.
    #[must_use]
    pub fn id(&self) -> ProfileId {
        ProfileId {
            name: self.name.clone(),
            epoch: self.epoch,
            revision: self.revision,
        }
    }

    /// Reports whether the proxy has begun the notice of a drain.
    #[doc(hidden)]
    pub fn set_notice(&mut self, has_begun: bool) {
        self.ext.retain(|(tag, _)| *tag != tags::profile::NOTICE);
        self.ext
            .extend(has_begun.then(|| (tags::profile::NOTICE, Vec::new())));
    }

    /// See [`Self::set_notice`].
    #[doc(hidden)]
    #[must_use]
    pub fn has_given_notice(&self) -> bool {
        ext::get(&self.ext, tags::profile::NOTICE).is_some()
    }

    /// Checks that the profile fits into a gossip datagram.
    ///
    /// # Errors
    /// Returns an error for the first limit that is exceeded.
    pub fn check(&self) -> Result<(), ProfileError> {
        let addresses = || self.addresses.iter().chain(&self.peer_addresses);
        let count = addresses().count();
        if count > ADDRESSES_MAX {
            return Err(ProfileError::AddressCount { count });
        }
        let bytes = addresses().map(String::len).sum();
        if bytes > PROFILE_ADDRESSES_BYTES_MAX {
            return Err(ProfileError::AddressBytes { bytes });
        }
        addresses()
            .try_for_each(|address| addresses::check(address).map(drop))
            .map_err(ProfileError::Address)?;
        let entries = self.ext.iter();
        let bytes = entries
            .map(|(_, value)| value.len() + EXT_ENTRY_BYTES)
            .sum();
        if bytes > PROFILE_EXT_BYTES_MAX {
            return Err(ProfileError::Ext { bytes });
        }
        Ok(())
    }
}

/// One gossip datagram.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gossip {
    /// The sender, the receiver and the purpose.
    pub message: GossipMessage,
    /// The current head of the sender's routes, if it sends one.
    pub head: Option<RoutesHead>,
    /// Updates about other proxies: at most [`GOSSIP_UPDATES_MAX`].
    #[serde(with = "list")]
    pub updates: Vec<MemberUpdate>,
    /// Heads of other proxies' routes: at most [`GOSSIP_HEADS_MAX`].
    #[serde(with = "list")]
    pub heads: Vec<MemberHead>,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// The header of a gossip datagram.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipMessage {
    /// The sender's current profile.
    pub from: Profile,
    /// The number of suspicions of this revision that the sender has refuted.
    pub incarnation: u16,
    /// The receiver, as known to the sender.
    pub to: ProfileId,
    /// The purpose of the message.
    pub kind: GossipKind,
    /// The number of the probe, to match answers with probes; 0 if this is not a probe.
    pub probe: u8,
    /// The third proxy of an indirect probe.
    pub about: Option<ProfileId>,
}

/// The purpose of a gossip datagram (SWIM, sections 3 and 4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum GossipKind {
    /// A probe. Answered by [`Ack`](Self::Ack).
    Ping,
    /// The answer to a [`Ping`](Self::Ping).
    Ack,
    /// A request to probe a third proxy.
    PingReq,
    /// A probe on behalf of a third proxy.
    IndirectPing,
    /// The answer to an [`IndirectPing`](Self::IndirectPing).
    IndirectAck,
    /// The [`IndirectAck`](Self::IndirectAck), forwarded to the third proxy.
    ForwardedAck,
    /// The sender has joined. Answered by [`Feed`](Self::Feed).
    Announce,
    /// A list of live proxies.
    Feed,
    /// Updates about proxies.
    Tell,
    /// Only heads of routes.
    TellHeads,
    /// The sender considers the receiver, at the given revision, dead.
    TurnUndead,
    /// A kind of a later version, by its code.
    Other(u16),
}

/// Whether a kind of message refers to a third proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum About {
    /// It must name a third proxy.
    Third,
    /// It names no third proxy. If it does, the name is ignored.
    Nobody,
}

impl GossipKind {
    /// All known kinds.
    pub const ALL: [Self; 11] = [
        Self::Ping,
        Self::Ack,
        Self::PingReq,
        Self::IndirectPing,
        Self::IndirectAck,
        Self::ForwardedAck,
        Self::Announce,
        Self::Feed,
        Self::Tell,
        Self::TellHeads,
        Self::TurnUndead,
    ];

    /// The code as sent on the wire. A released code never changes.
    #[must_use]
    pub const fn code(self) -> u16 {
        match self {
            Self::Ping => 1,
            Self::Ack => 2,
            Self::PingReq => 3,
            Self::IndirectPing => 4,
            Self::IndirectAck => 5,
            Self::ForwardedAck => 6,
            Self::Announce => 7,
            Self::Feed => 8,
            Self::Tell => 9,
            Self::TellHeads => 10,
            Self::TurnUndead => 11,
            Self::Other(code) => code,
        }
    }

    /// Returns the kind of a code, or [`GossipKind::Other`] for a code of a later version.
    #[must_use]
    pub fn from_code(code: u16) -> Self {
        let mut kinds = Self::ALL.into_iter();
        kinds
            .find(|kind| kind.code() == code)
            .unwrap_or(Self::Other(code))
    }

    /// Whether the message refers to a third proxy.
    #[must_use]
    pub const fn about(self) -> About {
        match self {
            Self::PingReq | Self::IndirectPing | Self::IndirectAck | Self::ForwardedAck => {
                About::Third
            }
            Self::Ping
            | Self::Ack
            | Self::Announce
            | Self::Feed
            | Self::Tell
            | Self::TellHeads
            | Self::TurnUndead
            | Self::Other(_) => About::Nobody,
        }
    }
}

/// The state of a proxy, as known to the sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberUpdate {
    /// The proxy.
    pub profile: Profile,
    /// The number of suspicions of this revision that the proxy has refuted.
    pub incarnation: u16,
    /// `Alive`, `Suspect` or `Down`. Other states are ignored.
    pub state: MemberState,
}

impl list::Entry for MemberUpdate {
    const PLURAL: &str = "updates";
    const COUNT_MAX: usize = GOSSIP_UPDATES_MAX;
}

/// The head of a proxy's routes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberHead {
    /// The proxy.
    pub name: NodeName,
    /// The head.
    pub head: RoutesHead,
}

impl list::Entry for MemberHead {
    const PLURAL: &str = "route heads";
    const COUNT_MAX: usize = GOSSIP_HEADS_MAX;
}

impl Gossip {
    /// A datagram without heads.
    pub(crate) fn new(message: GossipMessage, updates: Vec<MemberUpdate>) -> Self {
        Self {
            message,
            head: None,
            updates,
            heads: Vec::new(),
            ext: Ext::new(),
        }
    }

    /// Decodes a datagram. Returns `Ok(None)` for an optional frame of a later version: skip it.
    ///
    /// # Errors
    /// Returns an error if the datagram is not exactly one frame of a known type within its limits.
    pub fn from_datagram(datagram: &[u8]) -> Result<Option<Self>, WireError> {
        let Some((header, body)) = datagram.split_first_chunk::<FRAME_HEADER_BYTES>() else {
            return Err(WireError::Malformed {
                kind: GOSSIP,
                why: "the datagram is shorter than a frame's header".to_owned(),
            });
        };
        Self::decode(FrameHeader::decode(*header, Self::BODY_BYTES_MAX)?, body)
    }
}

impl Frame for Gossip {
    const BODY_BYTES_MAX: usize = GOSSIP_BYTES_MAX - FRAME_HEADER_BYTES;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        codec::encode_frame::<Self>(GOSSIP, self, out)
    }

    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            GOSSIP => codec::decode_frame(header, body, |gossip| gossip),
            _ => codec::unknown(header, body),
        }
    }
}

impl Serialize for GossipKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u16(self.code())
    }
}

impl<'de> Deserialize<'de> for GossipKind {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        u16::deserialize(deserializer).map(Self::from_code)
    }
}

/// The encoding of a [`Profile`], without [`Profile::check`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "Profile")]
struct ProfileEncoding {
    name: NodeName,
    epoch: u64,
    revision: u32,
    group: Group,
    generation: Generation,
    #[serde(with = "addresses")]
    addresses: Vec<String>,
    #[serde(with = "addresses")]
    peer_addresses: Vec<String>,
    draining: bool,
    #[serde(with = "ext")]
    ext: Ext,
}

impl Serialize for Profile {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.check().map_err(ser::Error::custom)?;
        ProfileEncoding::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Profile {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let profile = ProfileEncoding::deserialize(deserializer)?;
        profile.check().map_err(de::Error::custom)?;
        Ok(profile)
    }
}
