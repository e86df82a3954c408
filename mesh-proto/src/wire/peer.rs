//! The control stream between two proxies, on which each sends its profile.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::frame::{Ext, Frame, FrameHeader, WireError};
use super::gossip::Profile;
use super::limits::{CONTROL_BYTES_MAX, SERVICES_MAX};
use super::members::{CLONES_MAX, MemberState};
use super::{codec, ext, tags};
use crate::name::{AgentName, ServiceName};

const PEER_HELLO: u16 = 0x0401;
const PEER_CHANGED: u16 = 0x0402;
const PEER_TAKEN_FOR_DEAD: u16 = 0x0403;

type ProcessAddress = ([u8; 16], SocketAddr);

/// A frame from one proxy to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerFrame {
    /// The first frame, which identifies the proxy.
    Hello(PeerHello),
    /// The sender's profile has changed.
    Changed(PeerChanged),
    /// The sender considers the receiver dead. The receiver must announce a later revision.
    TakenForDead(TakenForDead),
}

/// A proxy's first message to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// The sender's profile. Its name must be that of the certificate.
    pub profile: Profile,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// A changed profile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerChanged {
    /// The sender's current profile.
    pub profile: Profile,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// The receiver is not the start of its name that the sender knows. With the receiver's own epoch: that
/// start is marked dead at this revision, and the receiver has to announce a later one. With a higher
/// epoch: a later start is known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakenForDead {
    /// The epoch of the start that the sender knows.
    pub epoch: u64,
    /// The revision that is marked dead.
    pub revision: u32,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

fn set_part(ext: &mut Ext, tag: u16, text: &str, has_more: bool) {
    ext::set_owned(ext, tag, [&[u8::from(has_more)], text.as_bytes()].concat());
}

fn get_part(ext: &Ext, tag: u16) -> Option<(&str, bool)> {
    let (has_more, text) = ext::get(ext, tag)?.split_first()?;
    Some((std::str::from_utf8(text).ok()?, *has_more != 0))
}

/// Declares the methods for the digests that both [`PeerHello`] and [`PeerChanged`] carry.
macro_rules! digest_accessors {
    () => {
        /// Adds the SHA-256 hash of the sender's current certificate, which may be newer than that of the connection.
        #[must_use]
        pub fn with_certificate(mut self, hash: [u8; 32]) -> Self {
            ext::set(&mut self.ext, tags::peer::CERTIFICATE, &hash);
            self
        }

        /// The hash of the sender's current certificate, if the frame reports it.
        #[must_use]
        pub fn certificate(&self) -> Option<[u8; 32]> {
            ext::get_array(&self.ext, tags::peer::CERTIFICATE)
        }

        /// Adds a part of the sender's deny list.
        #[doc(hidden)]
        #[must_use]
        pub fn with_deny_part(mut self, lines: &str, has_more: bool) -> Self {
            set_part(&mut self.ext, tags::peer::DENY_PART, lines, has_more);
            self
        }

        /// The lines of a part of the sender's deny list and whether more parts follow, if the frame has a part.
        #[doc(hidden)]
        #[must_use]
        pub fn deny_part(&self) -> Option<(&str, bool)> {
            get_part(&self.ext, tags::peer::DENY_PART)
        }

        /// Adds a part of the summary of the sender's access rules.
        #[doc(hidden)]
        #[must_use]
        pub fn with_access_part(mut self, lines: &str, has_more: bool) -> Self {
            set_part(&mut self.ext, tags::peer::ACCESS_PART, lines, has_more);
            self
        }

        /// Like [`Self::deny_part`], for that summary.
        #[doc(hidden)]
        #[must_use]
        pub fn access_part(&self) -> Option<(&str, bool)> {
            get_part(&self.ext, tags::peer::ACCESS_PART)
        }

        /// Adds the sender's report about its snapshot.
        #[doc(hidden)]
        #[must_use]
        pub fn with_snapshot_report(mut self, json: &[u8]) -> Self {
            ext::set(&mut self.ext, tags::peer::SNAPSHOT_REPORT, json);
            self
        }

        /// The sender's report about its snapshot, if the frame has one.
        #[doc(hidden)]
        #[must_use]
        pub fn snapshot_report(&self) -> Option<&[u8]> {
            ext::get(&self.ext, tags::peer::SNAPSHOT_REPORT)
        }

        /// Adds the digests of the sender's grants and sites.
        #[doc(hidden)]
        #[must_use]
        pub fn with_config_digests(mut self, [grants, sites]: [[u8; 32]; 2]) -> Self {
            ext::set(&mut self.ext, tags::peer::GRANTS, &grants);
            ext::set(&mut self.ext, tags::peer::SITES, &sites);
            self
        }

        /// The digests of the sender's grants and sites, if the frame reports both.
        #[doc(hidden)]
        #[must_use]
        pub fn config_digests(&self) -> Option<[[u8; 32]; 2]> {
            Some([
                ext::get_array(&self.ext, tags::peer::GRANTS)?,
                ext::get_array(&self.ext, tags::peer::SITES)?,
            ])
        }
    };
}

impl PeerHello {
    digest_accessors!();
}

impl PeerChanged {
    digest_accessors!();

    /// Adds a part of the deny entries that the sender relays to its source or to its followers.
    #[doc(hidden)]
    #[must_use]
    pub fn with_relayed_part(mut self, lines: &str, has_more: bool) -> Self {
        set_part(&mut self.ext, tags::peer::RELAYED_PART, lines, has_more);
        self
    }

    /// Like [`Self::deny_part`], for those entries.
    #[doc(hidden)]
    #[must_use]
    pub fn relayed_part(&self) -> Option<(&str, bool)> {
        get_part(&self.ext, tags::peer::RELAYED_PART)
    }

    /// Asks the receiver to begin or end its reports of [round trips](Self::of_round_trips).
    #[doc(hidden)]
    #[must_use]
    pub fn wanting_round_trips(profile: Profile, is_wanted: bool) -> Self {
        let ext = vec![(tags::peer::WANTS_ROUND_TRIPS, vec![u8::from(is_wanted)])];
        Self { profile, ext }
    }

    /// See [`Self::wanting_round_trips`].
    #[doc(hidden)]
    #[must_use]
    pub fn wants_round_trips(&self) -> Option<bool> {
        ext::get_array(&self.ext, tags::peer::WANTS_ROUND_TRIPS).map(|[byte]| byte == 1)
    }

    /// Reports the shortest round trips from the sender to agents, in milliseconds. 0 withdraws one.
    #[doc(hidden)]
    #[must_use]
    pub fn of_round_trips(profile: Profile, agents: &[(AgentName, u16)]) -> Self {
        let words = Vec::from_iter(agents.iter().map(|(agent, ms)| format!("{agent}={ms}")));
        let mut ext = Ext::new();
        ext::set_words(
            &mut ext,
            tags::peer::ROUND_TRIPS,
            words.iter().map(String::as_str),
        );
        Self { profile, ext }
    }

    /// See [`Self::of_round_trips`]. Invalid words are skipped.
    #[doc(hidden)]
    pub fn round_trips(&self) -> impl Iterator<Item = (AgentName, u16)> {
        ext::get_words(&self.ext, tags::peer::ROUND_TRIPS).filter_map(|word| {
            let (agent, ms) = word.split_once('=')?;
            Some((agent.parse().ok()?, ms.parse().ok()?))
        })
    }

    /// Reports the instance and the address of a cloned agent's processes at the sender. An empty list withdraws them.
    #[doc(hidden)]
    #[must_use]
    pub fn of_clones(profile: Profile, agent: &AgentName, processes: &[ProcessAddress]) -> Self {
        let words = processes.iter().take(CLONES_MAX);
        let words = words.map(|(id, address)| format!(" {:x}={address}", u128::from_be_bytes(*id)));
        let text = agent.to_string() + &words.collect::<String>();
        let ext = vec![(tags::peer::CLONES, text.into_bytes())];
        Self { profile, ext }
    }

    /// See [`Self::of_clones`]. Invalid words are skipped.
    #[doc(hidden)]
    #[must_use]
    pub fn clones(&self) -> Option<(AgentName, Vec<ProcessAddress>)> {
        let mut words = ext::get_words(&self.ext, tags::peer::CLONES);
        let agent = words.next()?.parse().ok()?;
        let processes = words.take(CLONES_MAX).filter_map(|word| {
            let (id, address) = word.split_once('=')?;
            let id = u128::from_str_radix(id, 16).ok()?;
            Some((id.to_be_bytes(), address.parse().ok()?))
        });
        Some((agent, processes.collect()))
    }

    /// Reports all services of an agent that fail their health checks. An empty list withdraws an earlier one.
    #[must_use]
    pub fn of_failing(profile: Profile, agent: &AgentName, services: &[ServiceName]) -> Self {
        let services = services.iter().map(ServiceName::as_str);
        let mut ext = Ext::new();
        ext::set_words(
            &mut ext,
            tags::peer::FAILING,
            [agent.as_str()].into_iter().chain(services),
        );
        Self { profile, ext }
    }

    /// An agent and its failing services, if the frame reports them.
    #[must_use]
    pub fn failing(&self) -> Option<(AgentName, Vec<ServiceName>)> {
        let mut words = ext::get_words(&self.ext, tags::peer::FAILING);
        let agent = words.next()?.parse().ok()?;
        let services = words.take(SERVICES_MAX).filter_map(|it| it.parse().ok());
        Some((agent, services.collect()))
    }

    /// Reports whether all connections of an agent to the sender are [silent](crate::silence).
    #[must_use]
    pub fn of_silence(profile: Profile, agent: &AgentName, is_silent: bool) -> Self {
        let value = [&[u8::from(is_silent)], agent.as_str().as_bytes()].concat();
        Self {
            profile,
            ext: vec![(tags::peer::SILENCE, value)],
        }
    }

    /// An agent and whether it is silent, if the frame reports that.
    #[must_use]
    pub fn silence(&self) -> Option<(AgentName, bool)> {
        let (state, name) = ext::get(&self.ext, tags::peer::SILENCE)?.split_first()?;
        Some((std::str::from_utf8(name).ok()?.parse().ok()?, *state == 1))
    }

    /// Reports that the config of agents connected to the sender has changed, and thus possibly their answers to
    /// dials. An empty list means any agent.
    #[must_use]
    pub fn reconfigured(profile: Profile, agents: &[AgentName]) -> Self {
        let names: Vec<&str> = agents.iter().map(AgentName::as_str).collect();
        Self {
            profile,
            ext: vec![(tags::peer::RECONFIGURED, names.join(" ").into_bytes())],
        }
    }

    /// The agents whose config has changed, if the frame reports any. An empty list means any agent.
    #[must_use]
    pub fn reconfigured_agents(&self) -> Option<Vec<AgentName>> {
        let names = ext::get(&self.ext, tags::peer::RECONFIGURED)?;
        let names = std::str::from_utf8(names).unwrap_or_default();
        let agents: Result<_, _> = names.split_ascii_whitespace().map(str::parse).collect();
        // An invalid list may have named any agent.
        Some(agents.unwrap_or_default())
    }
}

impl TakenForDead {
    /// Reports a later start of the receiver's name, and its state if that is known.
    #[must_use]
    pub fn later_start(epoch: u64, state: Option<MemberState>) -> Self {
        let state = state.map(|state| {
            (
                tags::taken_for_dead::STATE,
                state.code().to_be_bytes().to_vec(),
            )
        });
        Self {
            epoch,
            revision: 0,
            ext: state.into_iter().collect(),
        }
    }

    /// The state of that start, if the sender knows it.
    #[must_use]
    pub fn state(&self) -> Option<MemberState> {
        let code = u16::from_be_bytes(ext::get_array(&self.ext, tags::taken_for_dead::STATE)?);
        Some(MemberState::from_code(code))
    }
}

impl Frame for PeerFrame {
    const BODY_BYTES_MAX: usize = CONTROL_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Hello(body) => codec::encode_frame::<Self>(PEER_HELLO, body, out),
            Self::Changed(body) => codec::encode_frame::<Self>(PEER_CHANGED, body, out),
            Self::TakenForDead(body) => codec::encode_frame::<Self>(PEER_TAKEN_FOR_DEAD, body, out),
        }
    }

    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            PEER_HELLO => codec::decode_frame(header, body, Self::Hello),
            PEER_CHANGED => codec::decode_frame(header, body, Self::Changed),
            PEER_TAKEN_FOR_DEAD => codec::decode_frame(header, body, Self::TakenForDead),
            _ => codec::unknown(header, body),
        }
    }
}
