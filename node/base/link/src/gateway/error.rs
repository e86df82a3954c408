//! Why a client gets no connection to its target.

use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_proto::wire::TraceId;

use super::HANDSHAKE_TIMEOUT;

/// A refusal. Its text is logged and sent to HTTP clients, so it contains no credentials.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    #[error(
        "the client speaks {found}, which this port does not: begin its proxy URL with {remedy}"
    )]
    OtherProtocol {
        found: &'static str,
        remedy: &'static str,
    },
    #[error("the handshake was not complete within {HANDSHAKE_TIMEOUT:?}")]
    Timeout,
    #[error("the handshake failed: {0}; check the client's proxy settings")]
    Handshake(String),
    #[error("{0}")]
    Unsupported(&'static str),
    /// Other credentials could succeed.
    #[error("{0}")]
    Credentials(&'static str),
    /// The client has sent no password.
    #[error("{0}")]
    NoCredentials(&'static str),
    #[error("{0}")]
    NotAllowed(&'static str),
    #[error("{0}")]
    BadTarget(String),
    #[error(
        "the request for {0} names no agent: put one in the proxy URL, \
         as in socks5h://a1@… or http://a1:x@… (some clients need any password), \
         or request a host such as a1.example.com, with the name of your cluster"
    )]
    AgentMissing(Target),
    /// The dial, or the exchange with the target, has failed.
    #[error("{diagnosis}")]
    Target {
        reason: Reason,
        diagnosis: Diagnosis,
        trace: Option<TraceId>,
    },
}

impl GatewayError {
    pub fn reason(&self) -> Reason {
        match self {
            Self::OtherProtocol { .. } | Self::Unsupported(_) => Reason::Unsupported,
            Self::Timeout => Reason::Timeout,
            Self::Credentials(_) | Self::NoCredentials(_) | Self::NotAllowed(_) => {
                Reason::NotAllowed
            }
            Self::Handshake(_) | Self::BadTarget(_) | Self::AgentMissing(_) => Reason::BadTarget,
            Self::Target { reason, .. } => *reason,
        }
    }

    /// Returns a name from a closed set, by which reports are limited. A flood of one error then hides no other.
    pub fn class(&self) -> &'static str {
        match self {
            Self::OtherProtocol { found, .. } => found,
            Self::Unsupported(text)
            | Self::Credentials(text)
            | Self::NoCredentials(text)
            | Self::NotAllowed(text) => text,
            Self::Handshake(_) => "handshake",
            Self::AgentMissing(_) => "agent_missing",
            Self::Timeout => "handshake_timeout",
            Self::BadTarget(_) | Self::Target { .. } => self.reason().as_str(),
        }
    }
}
