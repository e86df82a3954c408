//! The messages that travel in a [`PeerChanged`].
//!
//! That frame carries the sender's profile, and in its tags anything else that one proxy reports to another. Proxies
//! convert it at the edge, so that their code matches on one enum, and the compiler shows each place for a new message.

use std::net::SocketAddr;

use super::denials::DenialStatus;
use super::{PeerChanged, Profile};
use crate::name::{AgentName, ServiceName};

/// The most agents in one [`PeerUpdate::RoundTrips`], so that it fits into a frame.
pub const ROUND_TRIPS_MAX: usize = 128;

/// One message from a proxy to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerUpdate {
    /// A part of a list that can exceed a frame. The receiver applies the list after its last part.
    ListPart {
        list: PeerList,
        lines: String,
        has_more: bool,
    },
    /// Each is `None` if the sender's version does not report it.
    Digests {
        /// The hash of the sender's current certificate.
        certificate: Option<[u8; 32]>,
        /// Those of the grants, and of the sites.
        config: Option<[[u8; 32]; 2]>,
    },
    /// The sender's deny list has changed.
    Denials(DenialStatus),
    /// The sender's report about its snapshot, in JSON.
    SnapshotReport(Vec<u8>),
    /// Whether all connections of an agent to the sender are silent.
    Silence { agent: AgentName, is_silent: bool },
    /// All services of an agent that fail their health checks.
    Failing {
        agent: AgentName,
        services: Vec<ServiceName>,
    },
    /// Whether the sender needs [`Self::RoundTrips`].
    WantsRoundTrips(bool),
    /// The shortest round trips from the sender to agents, in milliseconds. 0 withdraws one.
    RoundTrips(Vec<(AgentName, u16)>),
    /// The instance and the address of each process of a cloned agent at the sender.
    Clones {
        agent: AgentName,
        processes: Vec<([u8; 16], SocketAddr)>,
    },
    /// The config of these agents has changed. An empty list means any agent.
    Reconfigured(Vec<AgentName>),
}

/// A list that travels in parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerList {
    /// The lines that the sender denies. Only for a proxy that has no [`PeerUpdate::Denials`].
    Denied,
    /// Like [`Self::Denied`], for the lines that the receiver enforces if it is the sender's source or follower.
    Relayed,
    /// The summary of the sender's access rules.
    Access,
}

impl PeerUpdate {
    /// Returns the frame with this message, for a sender with this `profile`.
    #[must_use]
    pub fn into_frame(self, profile: Profile) -> PeerChanged {
        let bare = |profile| PeerChanged {
            profile,
            ext: Vec::new(),
        };
        match self {
            Self::ListPart {
                list,
                lines,
                has_more,
            } => match list {
                PeerList::Denied => bare(profile).with_deny_part(&lines, has_more),
                PeerList::Relayed => bare(profile).with_relayed_part(&lines, has_more),
                PeerList::Access => bare(profile).with_access_part(&lines, has_more),
            },
            Self::Digests {
                certificate,
                config,
            } => {
                let mut frame = bare(profile);
                if let Some(hash) = certificate {
                    frame = frame.with_certificate(hash);
                }
                if let Some(digests) = config {
                    frame = frame.with_config_digests(digests);
                }
                frame
            }
            Self::Denials(status) => bare(profile).with_denial_status(status),
            Self::SnapshotReport(json) => bare(profile).with_snapshot_report(&json),
            Self::Silence { agent, is_silent } => {
                PeerChanged::of_silence(profile, &agent, is_silent)
            }
            Self::Failing { agent, services } => {
                PeerChanged::of_failing(profile, &agent, &services)
            }
            Self::WantsRoundTrips(is_wanted) => {
                PeerChanged::wanting_round_trips(profile, is_wanted)
            }
            Self::RoundTrips(agents) => PeerChanged::of_round_trips(profile, &agents),
            Self::Clones { agent, processes } => {
                PeerChanged::of_clones(profile, &agent, &processes)
            }
            Self::Reconfigured(agents) => PeerChanged::reconfigured(profile, &agents),
        }
    }

    /// Returns the messages of a frame, in the order in which they apply: denials come before the snapshot that has them.
    #[must_use]
    pub fn all_of(frame: &PeerChanged) -> Vec<Self> {
        let list_part = |list, part: Option<(&str, bool)>| {
            part.map(|(lines, has_more)| Self::ListPart {
                list,
                lines: lines.to_owned(),
                has_more,
            })
        };
        let certificate = frame.certificate();
        let config = frame.config_digests();
        let has_digest = certificate.is_some() || config.is_some();
        let round_trips: Vec<_> = frame.round_trips().collect();
        let updates = [
            list_part(PeerList::Denied, frame.deny_part()),
            list_part(PeerList::Relayed, frame.relayed_part()),
            list_part(PeerList::Access, frame.access_part()),
            has_digest.then_some(Self::Digests {
                certificate,
                config,
            }),
            frame.denial_status().map(Self::Denials),
            frame
                .snapshot_report()
                .map(|json| Self::SnapshotReport(json.to_vec())),
            frame
                .silence()
                .map(|(agent, is_silent)| Self::Silence { agent, is_silent }),
            frame
                .failing()
                .map(|(agent, services)| Self::Failing { agent, services }),
            frame.wants_round_trips().map(Self::WantsRoundTrips),
            (!round_trips.is_empty()).then_some(Self::RoundTrips(round_trips)),
            frame
                .clones()
                .map(|(agent, processes)| Self::Clones { agent, processes }),
            frame.reconfigured_agents().map(Self::Reconfigured),
        ];
        updates.into_iter().flatten().collect()
    }
}
