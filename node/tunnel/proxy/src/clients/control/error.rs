//! The reasons why the exchange of hellos with an agent ends without a registered connection.
//!
//! `hello.rs` returns them. [`AgentServer::serve`](super::AgentServer::serve) logs the error, counts it, and closes the
//! connection with its text. In these texts, "it" is the agent.

use std::time::Duration;

use mesh_link::quic::frames::FrameError;
use mesh_link::quic::{CloseReason, ConnectionError, WriteError};
use mesh_proto::close::CloseCode;
use mesh_proto::wire::WireError;

use crate::context::metrics::HandshakeRefusal;

/// Why an agent's connection was not registered.
#[derive(Debug, thiserror::Error)]
pub(super) enum HelloError {
    #[error("its hello took longer than quic.handshake_timeout ({0:?})")]
    Timeout(Duration),
    #[error("its first stream is not a control stream")]
    NotControl,
    /// Not a failure: `mesh doctor` has received its answer, and wants no registration.
    #[error("it only checks whether it would be accepted")]
    CheckOnly,
    /// Not a failure: an agent measures its round trip to this proxy, and wants no registration.
    #[error("it only measures its distance")]
    Probe,
    #[error("another process is connected under its name (proxy.duplicate_names)")]
    Duplicate,
    /// A share, the temporary agent of `mesh share`, never accepts a second process of its name.
    #[error("it is a share, and another process is connected under its name")]
    DuplicateShare,
    /// The client is a proxy of another cluster, and the trust in that cluster has changed since the handshake.
    #[error("it is no longer trusted: {0}")]
    Untrusted(String),
    /// The deny list has an entry for the client, or the embedding program denies it. The string is the reason.
    #[error("{0}")]
    Denied(String),
    #[error("the application cannot decide about agents now")]
    Undecided,
    #[error("its first message is not a hello")]
    NotHello,
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Encode(#[from] WireError),
}

impl HelloError {
    /// The close code for the agent, and the reason that the metrics count.
    pub(super) fn classify(&self) -> (CloseCode, HandshakeRefusal) {
        match self {
            Self::Timeout(_) => (CloseCode::HandshakeTimeout, HandshakeRefusal::Timeout),
            // These are never counted, because the caller handles them before it classifies an error.
            Self::CheckOnly | Self::Probe => (CloseCode::Done, HandshakeRefusal::Abandoned),
            // This proxy closes all connections at the end of its drain.
            Self::Connection(error) if CloseReason::of(error) == CloseReason::Local => {
                (CloseCode::Draining, HandshakeRefusal::Overloaded)
            }
            Self::Connection(_) | Self::Write(_) | Self::Frame(FrameError::Read(_)) => {
                (CloseCode::ProtocolError, HandshakeRefusal::Abandoned)
            }
            Self::Duplicate | Self::DuplicateShare => {
                (CloseCode::Superseded, HandshakeRefusal::Duplicate)
            }
            Self::Untrusted(_) => (CloseCode::Untrusted, HandshakeRefusal::UnknownAuthority),
            Self::Denied(_) => (CloseCode::Untrusted, HandshakeRefusal::Denied),
            Self::Undecided => (CloseCode::Overloaded, HandshakeRefusal::Overloaded),
            Self::NotControl | Self::NotHello | Self::Frame(_) | Self::Encode(_) => {
                (CloseCode::ProtocolError, HandshakeRefusal::Protocol)
            }
        }
    }
}
