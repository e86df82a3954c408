//! The events that a client reports to the application.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_link::connect::ConnectErrorKind;
use mesh_proto::labels;
use mesh_proto::name::NodeName;
use mesh_proto::transport_selection::PacketTransport;

/// Called for each event. It runs on the client's task and must not block.
pub type OnEvent = Arc<dyn Fn(&Event) + Send + Sync>;

/// Called for each [`TransportEvent`]. It runs on the client's task and must not block.
pub type OnTransport = Arc<dyn Fn(&TransportEvent) + Send + Sync>;

/// An event about the transport of the client's connection, its replacement while it still works, or a pause of its streams.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum TransportEvent {
    /// The transport of the connection in the [`Event::Connected`] or [`Event::Moved`] that follows.
    Selected(PacketTransport),
    /// New streams use UDP again. Open streams continue over WebSocket, unless they are resumable and move.
    ReturnedToUdp {
        /// The proxy's name in its certificate.
        proxy: NodeName,
        /// The proxy's address.
        remote: SocketAddr,
    },
    /// New streams use another connection. Open streams continue on the previous one, unless they are resumable and move.
    #[non_exhaustive]
    Replaced {
        /// The previous proxy.
        from: NodeName,
        /// The new proxy's name in its certificate.
        proxy: NodeName,
        /// The new proxy's address.
        remote: SocketAddr,
        /// The transport of the new connection.
        transport: PacketTransport,
        /// The reason for the replacement.
        why: ReplaceReason,
    },
    /// A resumable stream has lost its path, while no other one was paused.
    #[non_exhaustive]
    Paused {
        /// How the path was lost.
        why: String,
        /// How long the stream waits for a new one.
        timeout: Duration,
    },
    /// No stream is paused any more.
    #[non_exhaustive]
    PauseEnded {
        /// The time since [`Self::Paused`].
        after: Duration,
        /// The number of streams that continue.
        resumed: u64,
        /// The number of streams that were reset.
        reset: u64,
        /// Why the last of those could not resume.
        why: Option<String>,
    },
}

/// Why a connection that still works is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplaceReason {
    /// None of the proxy's peers and agents responds.
    Isolated,
    /// The client has another certificate.
    NewCertificate,
    /// A stream could not resume through the proxy, which does not support that or does not find the agent.
    CannotResume,
    /// Another proxy is clearly nearer.
    Nearer,
}

impl ReplaceReason {
    /// Returns the name for JSON, and a text. `from` is the previous proxy.
    #[doc(hidden)]
    pub fn describe(self, from: &str) -> (&'static str, String) {
        match self {
            Self::Isolated => (
                "isolated",
                format!("{from} reaches no agent and no other proxy"),
            ),
            Self::NewCertificate => ("new_certificate", "the certificate was replaced".to_owned()),
            Self::CannotResume => (
                "cannot_resume",
                format!("a connection could not resume through {from}"),
            ),
            Self::Nearer => ("nearer", format!("it is nearer than {from}")),
        }
    }
}

/// An event that is worth showing to a user at a terminal.
#[derive(Debug, Clone)]
pub enum Event {
    /// A connection was opened while there was none.
    Connected {
        /// The proxy's name in its certificate.
        proxy: NodeName,
        /// The proxy's address.
        remote: SocketAddr,
    },
    /// The connection was replaced. New streams use the new connection, and resumable ones move to it.
    Moved {
        /// The previous proxy.
        from: NodeName,
        /// The new proxy's name in its certificate.
        proxy: NodeName,
        /// The new proxy's address.
        remote: SocketAddr,
        /// The reason for the replacement.
        why: MoveReason,
    },
    /// The connection was lost with its streams, except the resumable ones.
    Lost {
        /// The proxy.
        proxy: NodeName,
        /// How the connection ended.
        why: String,
    },
    /// All candidates failed. Reported the first time, when the failures change, and then at most once a minute.
    Unreachable {
        /// The failure of each candidate.
        failures: Vec<ConnectFailure>,
        /// The time until the next round of attempts.
        retry_in: Duration,
    },
    /// A local connection was closed because its dial failed. Reported once for each forward and reason, and again if
    /// it still happens after 30 s.
    Refused {
        /// The local side of the forward.
        local: String,
        /// The remote side of the forward, `AGENT/TARGET`.
        remote: String,
        /// The reason, for programs, from a closed set.
        reason: &'static str,
        /// The reason, for people.
        message: String,
        /// The number of refusals with this reason since the last report, without this one.
        untold: u64,
    },
    /// A local listener cannot accept connections at the moment. It continues to try.
    AcceptFailed {
        /// The local side of the forward.
        local: String,
        /// The listener's error.
        error: String,
    },
}

/// A failed attempt to connect to a candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectFailure {
    /// The candidate: an address, or a name that did not resolve.
    pub at: String,
    /// The kind of the failure.
    pub kind: ConnectErrorKind,
    /// The reason and the remedy, for people.
    pub message: String,
}

labels! {
    /// Why an open connection is replaced.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum MoveReason {
        /// The proxy is about to leave: it has announced this, or refuses new streams.
        Draining = "draining",
        /// The proxy does not respond.
        Silent = "silent",
    }
}

impl fmt::Display for MoveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Draining => "is about to leave",
            Self::Silent => "stopped responding",
        })
    }
}
