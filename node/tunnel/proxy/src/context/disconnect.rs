//! The reasons for which connections of agents end.

use mesh_link::quic::{CloseReason, ConnectionError};
use mesh_proto::close::CloseCode;
use mesh_proto::labels;

labels! {
    /// Why a connection ended.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum DisconnectReason {
        /// The agent announced that it leaves, or did not need this connection.
        Left = "left",
        /// This proxy closed it at the end of a drain.
        Drained = "drained",
        /// No packet arrived from the agent for the idle timeout.
        IdleTimeout = "idle_timeout",
        /// The agent closed the connection without announcing that it leaves.
        ClosedByAgent = "closed_by_agent",
        /// The agent's host sent a stateless reset, because it no longer knows the connection.
        Reset = "reset",
        /// The agent violated the protocol.
        ProtocolError = "protocol_error",
        /// Another failure of QUIC.
        TransportError = "transport_error",
        /// The agent is denied, its certificate has reached its final end, or its cluster is no longer trusted.
        Untrusted = "untrusted",
        /// An operator closed it.
        Kicked = "kicked",
    }
    pub const ALL;
}

impl DisconnectReason {
    pub(crate) fn of(error: &ConnectionError) -> Self {
        match CloseReason::of(error) {
            CloseReason::Peer(Some(
                CloseCode::Left | CloseCode::Exited | CloseCode::Superseded,
            )) => Self::Left,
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
