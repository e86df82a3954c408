//! Lists of members that proxies send to agents: the full list after the hello, changes as they occur, and
//! a refresh well before the shortest TTL ends.

use std::net::SocketAddr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::frame::Ext;
use super::limits::{
    ADDRESS_BYTES_MAX, ADDRESSES_MAX, MEMBERS_MAX, SHARE_URL_BYTES_MAX, SHARE_URLS_MAX,
};
use super::{ext, list, tags};
use crate::name::{Generation, Group, NodeName};

/// A list of proxies, or of changes to it. Proxies that are not listed are unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The proxies: at most [`MEMBERS_MAX`].
    #[serde(with = "list")]
    pub members: Vec<Member>,
    /// How many proxies an agent connects to if its config sets no number; 0 means all desired ones.
    pub agent_connection_count: Option<u32>,
    /// Over how long agents spread their connection attempts after they have lost a connection, in milliseconds.
    pub reconnect_spread_ms: u64,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// The most addresses of an agent's processes in one frame.
pub(super) const CLONES_MAX: usize = 8;

/// Why the URL of a share has no certificate yet. A released code never changes.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CertificateWait {
    /// An order runs, or will soon. Codes of later versions count as this one.
    Ordering = 1,
    /// The last order has failed, and will be repeated.
    Failed = 2,
    /// The domain has reached its limit of new names.
    Limited = 3,
    /// No grant lets visitors reach the share, so there is no order.
    Forbidden = 4,
}

impl Members {
    /// Reports that other processes have the receiver's identity. The first address is the receiver's own, and the
    /// others are those that the sender knows. An empty list reports nothing.
    #[doc(hidden)]
    #[must_use]
    pub fn with_clones(mut self, addresses: &[SocketAddr]) -> Self {
        let words = Vec::from_iter(addresses.iter().take(CLONES_MAX).map(ToString::to_string));
        ext::set_words(
            &mut self.ext,
            tags::members::CLONES,
            words.iter().map(String::as_str),
        );
        self
    }

    /// See [`Self::with_clones`].
    #[doc(hidden)]
    #[must_use]
    pub fn clones(&self) -> Vec<SocketAddr> {
        let words = ext::get_words(&self.ext, tags::members::CLONES).take(CLONES_MAX);
        words.filter_map(|word| word.parse().ok()).collect()
    }

    /// Adds the reason for which a URL of the receiver's share is left out.
    #[doc(hidden)]
    #[must_use]
    pub fn with_certificate_wait(mut self, wait: Option<CertificateWait>) -> Self {
        if let Some(wait) = wait {
            ext::set(
                &mut self.ext,
                tags::members::CERTIFICATE_WAIT,
                &[wait as u8],
            );
        }
        self
    }

    /// See [`Self::with_certificate_wait`].
    #[doc(hidden)]
    #[must_use]
    pub fn certificate_wait(&self) -> Option<CertificateWait> {
        Some(
            match ext::get(&self.ext, tags::members::CERTIFICATE_WAIT)? {
                [2] => CertificateWait::Failed,
                [3] => CertificateWait::Limited,
                [4] => CertificateWait::Forbidden,
                _ => CertificateWait::Ordering,
            },
        )
    }

    /// Sets whether agents without a setting of their own move connections to their highest-ranked proxies.
    #[must_use]
    pub fn with_rebalancing(mut self, is_on: bool) -> Self {
        self.ext
            .retain(|(tag, _)| *tag != tags::members::NO_REBALANCING);
        self.ext
            .extend((!is_on).then_some((tags::members::NO_REBALANCING, Vec::new())));
        self
    }

    /// Whether the sender lets agents rebalance.
    #[must_use]
    pub fn allows_rebalancing(&self) -> bool {
        ext::get(&self.ext, tags::members::NO_REBALANCING).is_none()
    }

    /// Adds the URLs of the receiver's share: the first [`SHARE_URLS_MAX`] of those that are at most
    /// [`SHARE_URL_BYTES_MAX`] printable ASCII characters.
    #[must_use]
    pub fn with_share_urls(mut self, urls: &[String]) -> Self {
        let urls = valid_urls(urls.iter().map(String::as_str));
        ext::set_words(&mut self.ext, tags::members::SHARE_URLS, urls);
        self
    }

    /// The URLs at which the sender serves the receiver's share, within the same limits.
    #[must_use]
    pub fn share_urls(&self) -> Vec<String> {
        valid_urls(ext::get_words(&self.ext, tags::members::SHARE_URLS))
            .map(str::to_owned)
            .collect()
    }
}

fn valid_urls<'a>(urls: impl Iterator<Item = &'a str>) -> impl Iterator<Item = &'a str> {
    urls.filter(|url| (1..=SHARE_URL_BYTES_MAX).contains(&url.len()))
        .filter(|url| url.bytes().all(|byte| byte.is_ascii_graphic()))
        .take(SHARE_URLS_MAX)
}

/// A proxy in a list of members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The proxy's name.
    pub name: NodeName,
    /// The proxy's group.
    pub group: Group,
    /// The group's rollout number.
    pub generation: Generation,
    /// The epoch of the proxy's start. Later starts of the same name have higher epochs.
    pub epoch: u64,
    /// The addresses at which agents can connect to it, each as `host:port`: at most [`ADDRESSES_MAX`], each at most
    /// [`ADDRESS_BYTES_MAX`] printable ASCII characters.
    #[serde(with = "addresses")]
    pub addresses: Vec<String>,
    /// The proxy's state.
    pub state: MemberState,
    /// How long this entry is valid, in milliseconds.
    pub ttl_ms: u64,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl list::Entry for Member {
    const PLURAL: &str = "members";
    const COUNT_MAX: usize = MEMBERS_MAX;
}

/// The state of a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MemberState {
    /// It serves.
    Alive,
    /// It has not answered for a while.
    Suspect,
    /// It is about to stop.
    Draining,
    /// It has left.
    Left,
    /// It was declared dead.
    Down,
    /// A state of a later version, by its code.
    Other(u16),
}

impl MemberState {
    /// The code as sent on the wire. A released code never changes.
    #[must_use]
    pub const fn code(self) -> u16 {
        match self {
            Self::Alive => 1,
            Self::Suspect => 2,
            Self::Draining => 3,
            Self::Left => 4,
            Self::Down => 5,
            Self::Other(code) => code,
        }
    }

    /// Returns the state of a code, or [`MemberState::Other`] for a code of a later version.
    #[must_use]
    pub const fn from_code(code: u16) -> Self {
        match code {
            1 => Self::Alive,
            2 => Self::Suspect,
            3 => Self::Draining,
            4 => Self::Left,
            5 => Self::Down,
            _ => Self::Other(code),
        }
    }
}

impl Serialize for MemberState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u16(self.code())
    }
}

impl<'de> Deserialize<'de> for MemberState {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        u16::deserialize(deserializer).map(Self::from_code)
    }
}

/// Serde functions for lists of addresses.
pub(super) mod addresses {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

    use super::{ADDRESS_BYTES_MAX, ADDRESSES_MAX, list};

    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    struct Address<'a>(&'a str);

    impl list::Entry for Address<'_> {
        const PLURAL: &'static str = "addresses";
        const COUNT_MAX: usize = ADDRESSES_MAX;
    }

    /// Checks the length and the characters of an address. Its form is checked only when a node connects to it.
    pub(crate) fn check(text: &str) -> Result<&str, String> {
        if text.len() <= ADDRESS_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Ok(text);
        }
        Err(format!(
            "the address \"{}\" is not at most {ADDRESS_BYTES_MAX} printable ASCII characters",
            crate::text::quote(text)
        ))
    }

    pub(crate) fn serialize<S: Serializer>(
        texts: &[String],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let checked: Result<Vec<_>, _> =
            texts.iter().map(|text| check(text).map(Address)).collect();
        list::serialize(&checked.map_err(ser::Error::custom)?, serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<String>, D::Error> {
        list::deserialize(deserializer)?
            .into_iter()
            .map(|Address(text)| check(text).map(str::to_owned).map_err(de::Error::custom))
            .collect()
    }
}
