//! The errors that an embedding program receives.

use std::{fmt, io};

use mesh_proto::name::{AgentRef, InvalidName};
use mesh_proto::refusal::Reason;
use mesh_proto::target::{InvalidTarget, Target};

/// A dial has failed. No byte of the program has reached the target.
///
/// It converts into an [`io::Error`] of the matching kind. To answer an HTTP request, use [`Reason::http_status`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DialError {
    /// The reason, for programs. `no_agent` also means that this agent or user is connected to no proxy.
    pub reason: Reason,
    /// The reason and the remedy, for people.
    pub message: String,
    /// The id under which all nodes on the path have logged the dial. Only the dials of a proxy have one.
    pub trace: Option<String>,
    /// `None` if the agent's name or the target was invalid.
    destination: Option<Box<(AgentRef, Target)>>,
}

impl DialError {
    #[doc(hidden)]
    pub fn new(reason: Reason, message: impl fmt::Display) -> Self {
        Self {
            reason,
            message: message.to_string(),
            trace: None,
            destination: None,
        }
    }

    /// Adds the destination to the error's text.
    #[doc(hidden)]
    #[must_use]
    pub fn of(mut self, agent: &AgentRef, target: &Target) -> Self {
        self.destination = Some(Box::new((agent.clone(), target.clone())));
        self
    }

    /// Finds a `DialError` among the sources of `error`, such as the error of an HTTP client with a `Connector`.
    #[must_use]
    pub fn find_in<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Self> {
        mesh_quic::stream::find_source(error)
    }
}

impl fmt::Display for DialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((agent, target)) = self.destination.as_deref() {
            write!(f, "cannot reach {target} through agent {agent}: ")?;
        }
        write!(f, "{}: {}", self.reason, self.message)
    }
}

impl std::error::Error for DialError {}

impl From<InvalidName> for DialError {
    fn from(error: InvalidName) -> Self {
        Self::new(Reason::BadTarget, error)
    }
}

impl From<InvalidTarget> for DialError {
    fn from(error: InvalidTarget) -> Self {
        Self::new(Reason::BadTarget, error)
    }
}

impl From<DialError> for io::Error {
    fn from(error: DialError) -> Self {
        let kind = match error.reason {
            Reason::BadTarget => io::ErrorKind::InvalidInput,
            Reason::NotAllowed => io::ErrorKind::PermissionDenied,
            Reason::NoAgent | Reason::Unreachable => io::ErrorKind::HostUnreachable,
            Reason::Refused => io::ErrorKind::ConnectionRefused,
            Reason::ResolveFailed => io::ErrorKind::NotFound,
            Reason::Lost => io::ErrorKind::ConnectionAborted,
            Reason::Unsupported => io::ErrorKind::Unsupported,
            Reason::Draining | Reason::Overloaded => io::ErrorKind::ResourceBusy,
            Reason::Timeout => io::ErrorKind::TimedOut,
            Reason::Internal => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}

/// The error of every call except a dial. Its text has the cause and the remedy.
#[derive(thiserror::Error)]
#[error(transparent)]
pub struct Error(Box<dyn std::error::Error + Send + Sync>);

impl Error {
    #[doc(hidden)]
    pub fn new(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self(error.into())
    }
}

/// The same as `Display`, because `main` and `unwrap` print this form.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
