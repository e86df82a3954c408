//! Problems of a node or its mesh, with their remedies.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A problem that an operator should know about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Problem {
    /// The kind of the problem, which is also the label of `mesh_problems`.
    #[serde(default)]
    pub kind: ProblemKind,
    /// The description of the problem.
    pub what: String,
    /// What to do.
    pub remedy: String,
}

/// The kinds of problems. Later versions add kinds, which earlier versions parse as [`ProblemKind::Other`].
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// `tls.deny` could not be read, and the previous list stays in force.
    DenyList,
    /// The config, or a file that it names, was rejected, and the previous one stays in force.
    Config,
    /// A certificate of the node has expired or will soon.
    Certificates,
    /// Peers know a later start of this proxy.
    Superseded,
    /// A proxy cannot write its state directory.
    StateDir,
    /// Other proxies are down or not connected.
    Peers,
    /// Agents leave proxies whose generation is not the highest of their group.
    Generation,
    /// Expected agents are connected to no proxy.
    AgentsMissing,
    /// Several processes have the identity of one agent.
    AgentsCloned,
    /// Certificates of connected agents have expired or will soon.
    AgentCertificates,
    /// The store of tunnels cannot be read.
    Store,
    /// Tunnels fail or are invalid.
    Tunnels,
    /// An agent is connected to fewer proxies than it should be.
    Connections,
    /// A kind that this version does not know.
    #[default]
    #[serde(other)]
    Other,
}

impl ProblemKind {
    /// All kinds that this version reports.
    pub const ALL: [Self; 13] = [
        Self::DenyList,
        Self::Config,
        Self::Certificates,
        Self::Superseded,
        Self::StateDir,
        Self::Peers,
        Self::Generation,
        Self::AgentsMissing,
        Self::AgentsCloned,
        Self::AgentCertificates,
        Self::Store,
        Self::Tunnels,
        Self::Connections,
    ];

    /// The value of the label `kind`, as in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::DenyList => "deny_list",
            Self::Config => "config",
            Self::Certificates => "certificates",
            Self::Superseded => "superseded",
            Self::StateDir => "state_dir",
            Self::Peers => "peers",
            Self::Generation => "generation",
            Self::AgentsMissing => "agents_missing",
            Self::AgentsCloned => "agents_cloned",
            Self::AgentCertificates => "agent_certificates",
            Self::Store => "store",
            Self::Tunnels => "tunnels",
            Self::Connections => "connections",
            Self::Other => "other",
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn names_are_the_same_in_json_and_metrics() {
        for kind in ProblemKind::ALL {
            let json = serde_json::to_string(&kind).unwrap();
            assert_eq!(json, format!("\"{}\"", kind.as_str()));
        }
    }

    /// `node status` may have another version than the node.
    #[test]
    fn problems_of_other_versions_can_be_parsed() {
        for (kind, json) in [
            (ProblemKind::Other, r#"{"what":"a","remedy":"b"}"#),
            (
                ProblemKind::Other,
                r#"{"kind":"later","what":"a","remedy":"b"}"#,
            ),
            (
                ProblemKind::Store,
                r#"{"kind":"store","what":"a","remedy":"b"}"#,
            ),
        ] {
            assert_eq!(serde_json::from_str::<Problem>(json).unwrap().kind, kind);
        }
    }
}
