//! The reasons for which connections to proxies end.

use mesh_link::quic::{CloseReason, ConnectionError};
use mesh_proto::close::CloseCode;
use mesh_proto::labels;

labels! {
    /// Why a connection to a proxy ended.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum DisconnectReason {
        /// The agent closed the connection, because it leaves or does not need the proxy any more.
        Left = "left",
        /// The proxy left after it had announced that.
        ProxyLeft = "proxy_left",
        /// The proxy sent nothing within the idle timeout.
        IdleTimeout = "idle_timeout",
        /// The proxy closed the connection without an announcement.
        ClosedByProxy = "closed_by_proxy",
        /// The proxy's host sent a stateless reset, because it does not know the connection.
        Reset = "reset",
        /// The proxy violated the protocol.
        ProtocolError = "protocol_error",
        /// Another failure of QUIC.
        TransportError = "transport_error",
    }
    pub(crate) const ALL;
}

impl DisconnectReason {
    pub(crate) fn of(error: &ConnectionError) -> Self {
        match CloseReason::of(error) {
            CloseReason::Peer(Some(CloseCode::Draining)) => Self::ProxyLeft,
            CloseReason::Peer(_) | CloseReason::Refused | CloseReason::AbortedByPeer(_) => {
                Self::ClosedByProxy
            }
            CloseReason::TimedOut => Self::IdleTimeout,
            CloseReason::Reset => Self::Reset,
            // If this side closes for another reason, the caller sets the reason itself.
            CloseReason::Local => Self::Left,
            CloseReason::Aborted(_) => Self::TransportError,
        }
    }
}
