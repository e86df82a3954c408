//! Problems of a node or its mesh, with their remedies.

use mesh_proto::wire::problems::AgentProblem;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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

/// The kind for streams that were reset because they were stalled.
pub(crate) const SLOW_READERS: &str = "slow_readers";

/// The kind for proxies that hold uneven shares of the agents.
pub const IMBALANCE: &str = "imbalance";

/// The kind for the problems that agents report. They belong to the mesh, and to no proxy.
pub const AGENT_PROBLEMS: &str = "agent_problems";

/// The kind for agents that have lost their near proxies, and use far ones.
pub const FAILED_OVER: &str = "failed_over";

/// The kind for proxies whose deny lists have different entries.
pub const DENY_LISTS_DIFFER: &str = "deny_lists_differ";

/// The kind for proxies whose grants, sites, tokens or client CAs differ.
pub const ACCESS_DIFFERS: &str = "access_differs";

/// The kind for a source or a follower whose config is not in step with the other's.
pub const SHARED_CONFIG: &str = "shared_config";

/// The kind for a signer that has been connected, and is gone.
pub const SIGNER_MISSING: &str = "signer_missing";

/// The kind for new entries of the deny list that are only in memory.
pub(crate) const DENIALS_UNSAVED: &str = "denials_unsaved";

/// The kind for changed keys that take effect at the next start.
pub(crate) const RESTART_PENDING: &str = "restart_pending";

/// The kind for files of the config whose writer has not finished.
pub(crate) const RELOAD_DELAYED: &str = "reload_delayed";

/// The kind for file operations that do not end.
pub(crate) const FILE_OVERDUE: &str = "file_overdue";

/// The kind for principals to which a reload has given their default right to dial everything.
pub const DEFAULT_ACCESS: &str = "default_access";

/// The kind for limits of new ACME certificates that are near.
pub const ACME_LIMIT: &str = "acme_limit";

/// The kind for sites without a healthy agent.
pub const SITES_UNAVAILABLE: &str = "sites_unavailable";

/// The kind for sites most of whose requests fail.
pub const SITES_FAILING: &str = "sites_failing";

/// The kind for `tcp` and `udp` ingresses without a healthy agent.
pub const PORTS_UNAVAILABLE: &str = "ports_unavailable";

/// The kind for `tcp` and `udp` ingresses most of whose connections fail.
pub const PORTS_FAILING: &str = "ports_failing";

/// The kind for sites and ports whose traffic goes to a standby agent.
pub const STANDBY_IN_USE: &str = "standby_in_use";

/// The kind for sites and ports none of whose standby agents is healthy.
pub const STANDBY_MISSING: &str = "standby_missing";

/// The kind for services that fail their health checks.
pub(crate) const HEALTH_CHECKS: &str = "health_checks";

impl Problem {
    #[doc(hidden)]
    pub fn new(kind: ProblemKind, what: String, remedy: String) -> Self {
        Self {
            kind,
            what,
            remedy,
            other_kind: None,
        }
    }

    /// Creates a problem whose kind may have no variant.
    #[doc(hidden)]
    pub fn named(name: &str, what: String, remedy: String) -> Self {
        match ProblemKind::ALL
            .into_iter()
            .find(|kind| kind.as_str() == name)
        {
            Some(kind) => Self::new(kind, what, remedy),
            None => Self {
                other_kind: Some(name.to_owned()),
                ..Self::new(ProblemKind::Other, what, remedy)
            },
        }
    }

    /// Returns the names of all kinds that this version reports.
    pub(crate) fn kind_names() -> impl Iterator<Item = &'static str> {
        ProblemKind::ALL
            .map(ProblemKind::as_str)
            .into_iter()
            .chain([
                SLOW_READERS,
                IMBALANCE,
                FAILED_OVER,
                RESTART_PENDING,
                RELOAD_DELAYED,
                DENY_LISTS_DIFFER,
                ACCESS_DIFFERS,
                SHARED_CONFIG,
                DENIALS_UNSAVED,
                DEFAULT_ACCESS,
                SIGNER_MISSING,
            ])
            .chain(
                [
                    AgentProblem::ProxyAddresses,
                    AgentProblem::RenewalFailed,
                    AgentProblem::RenewalUnsaved,
                ]
                .map(AgentProblem::as_str),
            )
            .chain([STANDBY_IN_USE, STANDBY_MISSING])
            .chain([SITES_UNAVAILABLE, SITES_FAILING, HEALTH_CHECKS])
            .chain([PORTS_UNAVAILABLE, PORTS_FAILING, FILE_OVERDUE, ACME_LIMIT])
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
            None => Self::new(ProblemKind::Other, json.what, json.remedy),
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
        }
    }

    #[test]
    fn kinds_without_a_variant_keep_their_name() {
        let json = r#"{"kind":"slow_readers","what":"a","remedy":"b"}"#;
        let problem: Problem = serde_json::from_str(json).unwrap();
        assert_eq!(
            (problem.kind, problem.kind_name()),
            (ProblemKind::Other, SLOW_READERS)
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
