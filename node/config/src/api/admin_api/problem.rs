//! Problems of a node or its mesh, with their remedies.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::KnownKind;

/// A problem that an operator should know about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(from = "ProblemJson", into = "ProblemJson")]
#[non_exhaustive]
pub struct Problem {
    /// The kind of the problem, which is also the label of `mesh_problems`. Later versions add kinds.
    #[serde(default)]
    #[schema(value_type = String)]
    pub kind: ProblemKind,
    /// The description of the problem.
    pub what: String,
    /// What to do.
    pub remedy: String,
    /// The name of a kind without a variant.
    #[serde(skip)]
    other_kind: Option<String>,
}

impl Problem {
    #[doc(hidden)]
    pub fn new(kind: KnownKind, what: String, remedy: String) -> Self {
        Self::named(kind.as_str(), what, remedy)
    }

    /// Creates a problem whose kind may be one of a later version.
    fn named(name: &str, what: String, remedy: String) -> Self {
        let mut released = ProblemKind::ALL.into_iter().chain([ProblemKind::Other]);
        let kind = released.find(|kind| kind.as_str() == name);
        Self {
            kind: kind.unwrap_or_default(),
            what,
            remedy,
            other_kind: kind.is_none().then(|| name.to_owned()),
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn is(&self, kind: KnownKind) -> bool {
        self.kind_name() == kind.as_str()
    }

    /// Returns the kind as JSON and metrics name it, also for [`ProblemKind::Other`].
    #[must_use]
    pub fn kind_name(&self) -> &str {
        self.other_kind.as_deref().unwrap_or(self.kind.as_str())
    }
}

#[derive(Serialize, Deserialize)]
struct ProblemJson {
    kind: Option<String>,
    what: String,
    remedy: String,
}

impl From<ProblemJson> for Problem {
    fn from(json: ProblemJson) -> Self {
        match json.kind {
            Some(name) => Self::named(&name, json.what, json.remedy),
            None => Self::new(KnownKind::Other, json.what, json.remedy),
        }
    }
}

impl From<Problem> for ProblemJson {
    fn from(problem: Problem) -> Self {
        Self {
            kind: Some(problem.kind_name().to_owned()),
            what: problem.what,
            remedy: problem.remedy,
        }
    }
}

/// The kinds of problems. Programs match it exhaustively, so that later kinds are [`ProblemKind::Other`], and have only a
/// [name](Problem::kind_name).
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
    /// Other proxies are down, not connected, or too old for single sign-on.
    Peers,
    /// Agents leave proxies whose generation is not the highest of their group.
    Generation,
    /// Expected agents are connected to no proxy.
    AgentsMissing,
    /// Several processes have the identity of one agent.
    AgentsCloned,
    /// Certificates of agents have expired or will soon.
    AgentCertificates,
    /// The store of tunnels cannot be read.
    Store,
    /// Tunnels fail or are invalid.
    Tunnels,
    /// An agent is connected to fewer proxies than it should be.
    Connections,
    /// A kind without a variant.
    #[default]
    #[serde(other)]
    Other,
}

impl ProblemKind {
    /// All variants except `Other`.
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
            assert!(KnownKind::with_series().any(|known| known.as_str() == kind.as_str()));
        }
    }

    #[test]
    fn kinds_without_a_variant_keep_their_name() {
        let json = r#"{"kind":"slow_readers","what":"a","remedy":"b"}"#;
        let problem: Problem = serde_json::from_str(json).unwrap();
        assert_eq!(
            (problem.kind, problem.kind_name()),
            (ProblemKind::Other, "slow_readers")
        );
        assert_eq!(serde_json::to_string(&problem).unwrap(), json);
    }

    /// `mesh status` may have another version than the node.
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
