//! The errors of outgoing connections.

use std::time::Duration;
use std::{fmt, io};

use certs::Identity;
use mesh_proto::close::CloseCode;
use mesh_proto::labels;

use super::WebSocketError;
use crate::quic::endpoint::EndpointError;
use crate::quic::{CloseReason, ConnectionError};

/// By this host's clock, the proxy's certificate has expired or is not valid yet. TLS has one alert for both.
pub const REFUSED_BY_CLOCK: CloseReason =
    CloseReason::Aborted(Some(rustls::AlertDescription::CertificateExpired));

/// An error of an attempt to connect.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The name has no address.
    #[error(
        "`{address}` cannot be resolved ({error}); check how it is spelled, and the resolver of this host"
    )]
    Resolve {
        /// The name with its port.
        address: String,
        /// The resolver's error.
        error: io::Error,
    },
    /// There was no response.
    #[error(
        "nothing answered within {timeout:?}; check that a proxy listens there, and that UDP or TCP reaches it"
    )]
    Timeout {
        /// The duration of the wait.
        timeout: Duration,
    },
    /// One side does not trust the other.
    #[error(
        "{identity} and the peer do not trust each other ({error}); check both certificates with `mesh certs show`: \
         the same cluster, the same authority, not expired or revoked"
    )]
    Untrusted {
        /// This side's identity.
        identity: Identity,
        /// The error of the handshake.
        error: String,
    },
    /// The peer does not support the protocol for users.
    #[error(
        "the peer does not accept users (mesh-user/1); check that it is a proxy of this mesh, and its version"
    )]
    ServesNoUsers,
    /// The proxy does not accept connections now.
    #[error("the proxy is not accepting connections ({0})")]
    Refused(String),
    /// The connection failed.
    #[error("the connection failed: {0}")]
    Connection(ConnectionError),
    /// The proxy violated the protocol.
    #[error("the proxy violated the protocol: {0}")]
    Protocol(String),
    /// The endpoint could not be created.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
}

labels! {
    /// The kind of a failed attempt. It is equal for all attempts with the same cause.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub enum ConnectErrorKind {
        /// The name has no address.
        ResolveFailed = "resolve_failed",
        /// There was no response.
        Timeout = "timeout",
        /// One side does not trust the other's certificate. Further attempts cannot succeed.
        Untrusted = "untrusted",
        /// The proxy is overloaded or about to leave.
        Refused = "refused",
        /// Another failure.
        Failed = "failed",
    }
}

impl ConnectErrorKind {
    /// Classifies the end of a connection that the proxy had not accepted yet.
    pub(crate) fn of(reason: CloseReason) -> Self {
        if reason == CloseReason::TimedOut {
            Self::Timeout
        } else if reason.is_untrusted() {
            Self::Untrusted
        } else if reason.is_unavailable()
            || reason == CloseReason::Peer(Some(CloseCode::Superseded))
        {
            Self::Refused
        } else {
            Self::Failed
        }
    }
}

impl ConnectError {
    /// Returns the kind of the failure.
    #[must_use]
    pub fn kind(&self) -> ConnectErrorKind {
        match self {
            Self::Resolve { .. } => ConnectErrorKind::ResolveFailed,
            Self::Timeout { .. } => ConnectErrorKind::Timeout,
            Self::Untrusted { .. } | Self::ServesNoUsers => ConnectErrorKind::Untrusted,
            Self::Refused(_) => ConnectErrorKind::Refused,
            Self::Connection(_) | Self::Protocol(_) | Self::Endpoint(_) => ConnectErrorKind::Failed,
        }
    }

    #[doc(hidden)]
    pub fn protocol(error: impl fmt::Display) -> Self {
        Self::Protocol(error.to_string())
    }
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The connection ended; [`super::Connector::classify`] explains the reason.
    #[error(transparent)]
    Closed(ConnectionError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    WebSocket(#[from] WebSocketError),
}

impl HandshakeError {
    /// Returns whether the proxy was reached, and the other transport would fail in the same way.
    pub(super) fn is_rejection(&self) -> bool {
        let kind = match self {
            Self::Closed(error) => ConnectErrorKind::of(CloseReason::of(error)),
            Self::Connect(error) => error.kind(),
            Self::WebSocket(error) => error.kind(),
        };
        matches!(
            kind,
            ConnectErrorKind::Refused | ConnectErrorKind::Untrusted
        )
    }

    /// Returns whether the error has a more specific cause than an unreachable port.
    pub(super) fn is_answer(&self) -> bool {
        match self {
            Self::Closed(error) => CloseReason::of(error) != CloseReason::TimedOut,
            Self::Connect(_) | Self::WebSocket(WebSocketError::Io(_)) => false,
            Self::WebSocket(_) => true,
        }
    }
}

impl From<EndpointError> for HandshakeError {
    fn from(error: EndpointError) -> Self {
        Self::Connect(error.into())
    }
}

impl WebSocketError {
    pub fn kind(&self) -> ConnectErrorKind {
        if matches!(self, Self::Status { status, .. } if *status == http::StatusCode::SERVICE_UNAVAILABLE)
        {
            ConnectErrorKind::Refused
        } else {
            ConnectErrorKind::Failed
        }
    }

    /// Returns the error with a remedy.
    pub fn explain(&self) -> String {
        if let Self::Io(error) = self {
            return format!(
                "cannot open a WebSocket ({error}): check that the proxy runs and that its TCP port is open"
            );
        }
        self.to_string()
    }
}

#[cfg(test)]
mod tests {
    use rustls::AlertDescription::UnknownCA;

    use super::*;

    #[test]
    fn close_reasons_are_classified() {
        let closed = |code| CloseReason::Peer(Some(code));
        for (reason, kind) in [
            (CloseReason::TimedOut, "timeout"),
            (CloseReason::Aborted(Some(UnknownCA)), "untrusted"),
            (CloseReason::AbortedByPeer(Some(UnknownCA)), "untrusted"),
            (closed(CloseCode::WrongKind), "untrusted"),
            (CloseReason::Refused, "refused"),
            (closed(CloseCode::Draining), "refused"),
            (closed(CloseCode::Overloaded), "refused"),
            (closed(CloseCode::Superseded), "refused"),
            (closed(CloseCode::Kicked), "failed"),
            (CloseReason::Peer(None), "failed"),
            (CloseReason::AbortedByPeer(None), "failed"),
            (CloseReason::Reset, "failed"),
        ] {
            assert_eq!(ConnectErrorKind::of(reason).as_str(), kind, "{reason:?}");
        }
    }
}
