//! Reasons for which a dial is refused. The agent sends them, and the proxy forwards them to the user.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::labels;
use crate::text::quote;

labels! {
    /// Why a dial was refused.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum Reason {
        /// The target is malformed, or the agent offers no such service.
        BadTarget = "bad_target",
        /// The principal has no permission, or the agent's allow list does not permit the target.
        NotAllowed = "not_allowed",
        /// No proxy has a connection to an agent of that name.
        NoAgent = "no_agent",
        /// The target refused the connection.
        Refused = "refused",
        /// The target's host or network is unreachable.
        Unreachable = "unreachable",
        /// The target's name does not resolve.
        ResolveFailed = "resolve_failed",
        /// The connection to the agent or the peer was lost before the answer arrived.
        Lost = "lost",
        /// The other node does not support this request.
        Unsupported = "unsupported",
        /// The other node is draining and accepts no new streams.
        Draining = "draining",
        /// The other node has reached a limit.
        Overloaded = "overloaded",
        /// The deadline passed before the answer arrived.
        Timeout = "timeout",
        /// An internal error of the mesh.
        Internal = "internal",
    }
    pub const ALL;
}

/// A text that is not the name of a [`Reason`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{value}\" is not a refusal reason; use one of {}", names())]
pub struct UnknownReason {
    /// The rejected text, escaped and truncated to 80 characters.
    pub value: String,
}

impl Reason {
    /// The code as sent on the wire. A released code never changes.
    #[must_use]
    pub const fn code(self) -> u16 {
        match self {
            Self::BadTarget => 1,
            Self::NotAllowed => 2,
            Self::NoAgent => 3,
            Self::Refused => 4,
            Self::Unreachable => 5,
            Self::ResolveFailed => 6,
            Self::Lost => 7,
            Self::Unsupported => 8,
            Self::Draining => 9,
            Self::Overloaded => 10,
            Self::Timeout => 11,
            Self::Internal => 12,
        }
    }

    /// Returns the reason of a code, or `None` for a code of a later version.
    #[must_use]
    pub fn from_code(code: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.code() == code)
    }

    /// The HTTP status that an ingress returns for this reason (RFC 9110, section 15).
    #[must_use]
    pub const fn http_status(self) -> u16 {
        match self {
            Self::BadTarget => 400,
            Self::NotAllowed => 403,
            Self::Internal => 500,
            Self::NoAgent
            | Self::Refused
            | Self::Unreachable
            | Self::ResolveFailed
            | Self::Lost
            | Self::Unsupported => 502,
            Self::Draining | Self::Overloaded => 503,
            Self::Timeout => 504,
        }
    }

    /// Whether to retry the dial on another connection or peer before the user receives an error: this node
    /// attempted nothing, and another one may have capacity.
    #[must_use]
    pub const fn may_try_elsewhere(self) -> bool {
        matches!(self, Self::Draining | Self::Overloaded)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl FromStr for Reason {
    type Err = UnknownReason;

    fn from_str(text: &str) -> Result<Self, UnknownReason> {
        Self::ALL
            .into_iter()
            .find(|reason| reason.as_str() == text)
            .ok_or_else(|| UnknownReason { value: quote(text) })
    }
}

/// As a name in human-readable formats (JSON, TOML), as a code on the wire.
impl Serialize for Reason {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.serialize_str(self.as_str())
        } else {
            serializer.serialize_u16(self.code())
        }
    }
}

/// An unknown code becomes [`Reason::Internal`]: it is a reason of a later version, and the message of the
/// refusal describes it.
impl<'de> Deserialize<'de> for Reason {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            crate::text::deserialize(deserializer, "a refusal reason")
        } else {
            Ok(Self::from_code(u16::deserialize(deserializer)?).unwrap_or(Self::Internal))
        }
    }
}

fn names() -> String {
    Reason::ALL.map(Reason::as_str).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_pinned() {
        let table: Vec<_> = Reason::ALL
            .map(|reason| {
                (
                    reason.code(),
                    reason.as_str(),
                    reason.http_status(),
                    reason.may_try_elsewhere(),
                )
            })
            .into();
        assert_eq!(
            table,
            [
                (1, "bad_target", 400, false),
                (2, "not_allowed", 403, false),
                (3, "no_agent", 502, false),
                (4, "refused", 502, false),
                (5, "unreachable", 502, false),
                (6, "resolve_failed", 502, false),
                (7, "lost", 502, false),
                (8, "unsupported", 502, false),
                (9, "draining", 503, true),
                (10, "overloaded", 503, true),
                (11, "timeout", 504, false),
                (12, "internal", 500, false),
            ]
        );
    }

    #[test]
    fn codes_and_names_survive_a_round_trip() {
        for reason in Reason::ALL {
            assert_eq!(Reason::from_code(reason.code()), Some(reason));
            assert_eq!(reason.to_string().parse(), Ok(reason));
        }
        for code in [0, 13, u16::MAX] {
            assert_eq!(Reason::from_code(code), None);
        }
        let error = "Lost".parse::<Reason>().unwrap_err().to_string();
        assert!(
            error.starts_with("\"Lost\" is not a refusal reason; use one of bad_target, "),
            "{error}"
        );
    }
}
