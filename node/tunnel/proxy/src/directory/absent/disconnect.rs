//! The record of an agent's last disconnect: when it happened, at which proxy, and why.
//!
//! [`AbsentAgents`](super::AbsentAgents) keeps one record for each agent. Its JSON is stored in `agents.json` and
//! passes between peers, so other versions of the program read it. Several proxies can record the same disconnect with
//! more or less detail; [`Disconnect::merge`] decides which record is kept.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_proto::name::NodeName;
use mesh_proto::wire::problems::{AgentProblem, AgentProblems};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::context::disconnect::DisconnectReason;
use crate::directory::agent_connection::AgentConnection;

/// Two proxies that record a disconnect of one agent within this time have probably seen the same event.
pub(super) const LATE_REPORT_WINDOW: Duration = Duration::from_secs(60);

/// How often `agents.json` is written to update the time at which connected agents were last seen. After a crash, the
/// stored time is too early by at most this.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);

/// Why an agent is no longer connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "&'static str", from = "String")]
pub(crate) enum DisconnectCause {
    /// A connection ended for this reason.
    Connection(DisconnectReason),
    /// A peer has removed its route to the agent. Only that peer knows why the connection ended.
    AtPeer,
    /// The agent was connected only to a peer, and that peer has left the mesh or is down.
    WithPeer,
    /// The agent has tried to connect with an expired certificate.
    Expired,
    /// The agent was still connected when the proxy that made the record stopped. A running proxy writes this record to
    /// `agents.json` in advance for each connected agent, so that it also exists after a crash.
    ProxyStopped,
    /// An operator has removed the agent from the list. This record keeps a peer's copy from bringing it back.
    Forgotten,
}

impl DisconnectCause {
    /// The name of the cause in the admin API and in the file.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Connection(reason) => reason.as_str(),
            Self::AtPeer => "at_peer",
            Self::WithPeer => "with_peer",
            Self::Expired => "expired",
            Self::ProxyStopped => "proxy_stopped",
            Self::Forgotten => "forgotten",
        }
    }
}

impl From<DisconnectCause> for &'static str {
    fn from(cause: DisconnectCause) -> Self {
        cause.as_str()
    }
}

/// An unknown cause, which a later version may write, becomes [`DisconnectCause::AtPeer`], so that its record stays
/// valid.
impl From<String> for DisconnectCause {
    fn from(name: String) -> Self {
        [
            Self::WithPeer,
            Self::Expired,
            Self::ProxyStopped,
            Self::Forgotten,
        ]
        .into_iter()
        .chain(DisconnectReason::ALL.map(Self::Connection))
        .find(|cause| cause.as_str() == name)
        .unwrap_or(Self::AtPeer)
    }
}

/// The last disconnect of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Disconnect {
    /// When the proxy noticed the disconnect, in Unix seconds. Proxies notice a timeout at about the same time, so
    /// their records are compared by this field. Reports show [`Self::last_seen`].
    pub(crate) seen: i64,
    /// How long nothing had arrived from the agent by then, in whole seconds.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) quiet_seconds: u32,
    /// The same time on the monotonic clock, if this process has made the record.
    #[serde(skip)]
    pub(crate) at: Option<Instant>,
    pub(crate) cause: DisconnectCause,
    /// The proxy to which the agent was connected.
    pub(crate) proxy: NodeName,
    /// When the agent's certificate expires, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) certificate_end: Option<i64>,
    /// Details, if `proxy` has made the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) connection: Option<EndedConnection>,
    /// The agent was run by `mesh share`, and ends with that command. Its record is neither stored nor sent to peers.
    #[serde(skip)]
    pub(super) is_share: bool,
}

/// The details of an ended connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedConnection {
    pub(crate) remote: SocketAddr,
    pub(crate) version: String,
    pub(crate) lasted_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<Box<str>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) problems: Vec<String>,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Disconnect {
    pub(super) fn new(cause: DisconnectCause, proxy: &NodeName, now: i64) -> Self {
        Self {
            seen: now,
            quiet_seconds: 0,
            at: Some(Instant::now()),
            cause,
            proxy: proxy.clone(),
            certificate_end: None,
            connection: None,
            is_share: false,
        }
    }

    /// Records that nothing has arrived from the agent for this time.
    pub(super) fn after_quiet(self, quiet: Duration) -> Self {
        Self {
            quiet_seconds: u32::try_from(quiet.as_secs()).unwrap_or(u32::MAX),
            ..self
        }
    }

    /// Adds the details that only the proxy with the connection knows.
    pub(super) fn with_connection(self, connection: &AgentConnection) -> Self {
        // An unreachable signer is left out, because the record cannot show whether the cluster had a signer at all.
        let problems = connection
            .problems()
            .kinds()
            .filter(|kind| *kind != AgentProblem::SignerUnreachable);
        let lasted = connection.since.elapsed().saturating_sub(self.quiet());
        Self {
            certificate_end: connection
                .certificate_lifetime()
                .map(|lifetime| lifetime.not_after),
            connection: Some(EndedConnection {
                remote: connection.remote,
                version: connection.version.clone(),
                host: connection.host.clone(),
                lasted_ms: mesh_io::clock::whole_ms(lasted),
                problems: problems.collect::<AgentProblems>().names(),
            }),
            is_share: connection.is_share,
            ..self
        }
    }

    /// The time since the disconnect. `now` is in Unix seconds, and is used only for a record of another process.
    pub(crate) fn age(&self, now: i64) -> Duration {
        let by_clock = u64::try_from(now.saturating_sub(self.seen)).unwrap_or(0);
        self.at
            .map_or(Duration::from_secs(by_clock), |at| at.elapsed())
    }

    /// When the agent was last seen, in Unix seconds.
    pub(crate) fn last_seen(&self) -> i64 {
        self.seen.saturating_sub(self.quiet_seconds.into())
    }

    /// The time since the agent was last seen. `now` is as for [`Self::age`].
    pub(crate) fn unseen_for(&self, now: i64) -> Duration {
        self.age(now).saturating_add(self.quiet())
    }

    fn quiet(&self) -> Duration {
        Duration::from_secs(self.quiet_seconds.into())
    }

    /// Whether the agent was lost. It was not if its owner has stopped it, or if its certificate is revoked or expired.
    pub(super) fn is_loss(&self) -> bool {
        let is_expected_end = matches!(
            self.cause,
            DisconnectCause::Connection(DisconnectReason::Left | DisconnectReason::Untrusted)
                | DisconnectCause::Expired
                | DisconnectCause::Forgotten
        );
        !is_expected_end && !self.is_share
    }

    /// Whether this process has made the record less than `age` ago.
    pub(crate) fn is_within(&self, age: Duration) -> bool {
        self.at.is_some_and(|at| at.elapsed() < age)
    }

    pub(super) fn is_forgotten(&self) -> bool {
        self.cause == DisconnectCause::Forgotten
    }

    /// Combines two records of one agent. The later record wins, except where both probably describe the same
    /// disconnect:
    ///
    /// - The earlier record has the details of the connection, and the later one is *hearsay*: its proxy only saw the
    ///   agent at a peer. The earlier record wins if they are within [`LATE_REPORT_WINDOW`].
    /// - As above, but the earlier cause is [`DisconnectCause::ProxyStopped`]. The window is then longer by
    ///   [`REFRESH_INTERVAL`], and the earlier record takes the time of the later one.
    /// - The earlier record is an operator's removal. It wins if they are within [`LATE_REPORT_WINDOW`].
    pub(super) fn merge(self, other: Self) -> Self {
        let gap = Duration::from_secs(self.seen.abs_diff(other.seen));
        let (earlier, later) = if other.seen <= self.seen {
            (other, self)
        } else {
            (self, other)
        };

        // Only a proxy that has seen the agent itself knows when its certificate ends.
        let is_hearsay = later.certificate_end.is_none() && !later.is_forgotten();
        let only_earlier_has_details = is_hearsay && earlier.connection.is_some();
        // After a crash, a `ProxyStopped` record has the time of the last write of `agents.json`, which can be
        // `REFRESH_INTERVAL` too early. A peer's record of the same disconnect has the more accurate time.
        if only_earlier_has_details
            && earlier.cause == DisconnectCause::ProxyStopped
            && gap < REFRESH_INTERVAL + LATE_REPORT_WINDOW
        {
            Self {
                seen: later.seen,
                quiet_seconds: later.quiet_seconds,
                ..earlier
            }
        } else if (only_earlier_has_details || earlier.is_forgotten()) && gap < LATE_REPORT_WINDOW {
            earlier
        } else {
            later
        }
    }
}
