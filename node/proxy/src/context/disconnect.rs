//! The reasons for which connections of agents end.

use mesh_core::link::quic::{CloseReason, ConnectionError};
use mesh_proto::close::{CloseCode, EXITED};

/// Why a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DisconnectReason {
    /// The agent announced that it leaves.
    Left,
    /// This proxy closed it at the end of a drain.
    Drained,
    /// No packet arrived from the agent for the idle timeout.
    IdleTimeout,
    /// The agent closed the connection without announcing that it leaves.
    ClosedByAgent,
    /// The agent's host sent a stateless reset, because it no longer knows the connection.
    Reset,
    /// The agent violated the protocol.
    ProtocolError,
    /// Another failure of QUIC.
    TransportError,
    /// The agent is denied, its certificate has reached its final end, or its cluster is no longer trusted.
    Untrusted,
    /// An operator closed it.
    Kicked,
}

impl DisconnectReason {
    /// All reasons.
    pub const ALL: [Self; 9] = [
        Self::Left,
        Self::Drained,
        Self::IdleTimeout,
        Self::ClosedByAgent,
        Self::Reset,
        Self::ProtocolError,
        Self::TransportError,
        Self::Untrusted,
        Self::Kicked,
    ];

    /// The value of the label `reason`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Left => "left",
            Self::Drained => "drained",
            Self::IdleTimeout => "idle_timeout",
            Self::ClosedByAgent => "closed_by_agent",
            Self::Reset => "reset",
            Self::ProtocolError => "protocol_error",
            Self::TransportError => "transport_error",
            Self::Untrusted => "untrusted",
            Self::Kicked => "kicked",
        }
    }

    pub(crate) fn of(error: &ConnectionError) -> Self {
        if matches!(error, ConnectionError::ApplicationClosed(close) if close.error_code == EXITED.into())
        {
            return Self::Left;
        }
        match CloseReason::of(error) {
            CloseReason::Peer(Some(CloseCode::Left)) => Self::Left,
            CloseReason::Peer(_) | CloseReason::Refused | CloseReason::AbortedByPeer(_) => {
                Self::ClosedByAgent
            }
            CloseReason::TimedOut => Self::IdleTimeout,
            CloseReason::Reset => Self::Reset,
            CloseReason::Local => Self::Drained,
            CloseReason::Aborted(_) => Self::TransportError,
        }
    }
}
