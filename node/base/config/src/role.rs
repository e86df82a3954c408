//! The role of a node.

use std::fmt;
use std::str::FromStr;

use mesh_proto::labels;

use super::errors::quoted;

labels! {
    /// The role of a node.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    #[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
    pub enum Role {
        /// Accepts agents and users.
        Proxy = "proxy",
        /// Dials proxies, and targets for them.
        Agent = "agent",
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A text that is not a role.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{value} is not a role: write proxy or agent")]
pub struct UnknownRole {
    /// The text, quoted and truncated.
    value: String,
}

impl FromStr for Role {
    type Err = UnknownRole;

    fn from_str(text: &str) -> Result<Self, UnknownRole> {
        match text {
            "proxy" => Ok(Self::Proxy),
            "agent" => Ok(Self::Agent),
            _ => Err(UnknownRole {
                value: quoted(text),
            }),
        }
    }
}
