//! The problems that the agent reports to its proxies, such as an invalid config or a failed renewal.
//!
//! An operator often cannot reach an agent's host, and must see its problems at the proxies. The parts of the agent set
//! them here, and each connection sends their kinds to its proxy (`proxy_connection/reporter.rs`).

use std::collections::BTreeMap;

use mesh_api::admin_api::{Problem, ProblemKind};
use mesh_api::agent_problems::remedy;
use mesh_io::changes::{Changes, Watcher};
use mesh_proto::wire::problems::{AgentProblem, AgentProblems};
use parking_lot::Mutex;

/// The current problems of an agent, at most one of each kind.
///
/// Proxies receive only the kinds. So watchers are notified when a problem begins or ends, but not when its text
/// changes.
#[derive(Debug, Default)]
pub struct ReportedProblems {
    /// The texts are for the agent's own status, and never leave its host.
    current: Mutex<BTreeMap<AgentProblem, Option<String>>>,
    changes: Changes,
}

impl ReportedProblems {
    /// Begins or ends a problem that is only reported to the proxies. It has no text, so [`Self::described`] omits it.
    pub fn set(&self, kind: AgentProblem, exists: bool) {
        self.update(kind, exists, None);
    }

    /// Begins a problem that the agent's own status shows as `what`. `None` ends it.
    pub fn set_described(&self, kind: AgentProblem, what: Option<String>) {
        self.update(kind, what.is_some(), what);
    }

    fn update(&self, kind: AgentProblem, exists: bool, what: Option<String>) {
        let before = match exists {
            true => self.current.lock().insert(kind, what),
            false => self.current.lock().remove(&kind),
        };
        if before.is_some() != exists {
            self.changes.notify();
        }
    }

    /// Returns the problems that have a text, for the agent's own status.
    pub fn described(&self) -> Vec<Problem> {
        let problem = |(kind, what): (&AgentProblem, &Option<String>)| {
            Some(Problem::new(own_kind(*kind), what.clone()?, remedy(*kind)))
        };
        self.current.lock().iter().filter_map(problem).collect()
    }

    /// Returns the kinds of all current problems, for the proxies.
    pub(super) fn kinds(&self) -> AgentProblems {
        self.current.lock().keys().copied().collect()
    }

    /// Watches [`Self::kinds`].
    pub(super) fn changes(&self) -> Watcher {
        self.changes.watch()
    }
}

/// Returns the kind under which the agent's own status shows a problem.
const fn own_kind(problem: AgentProblem) -> ProblemKind {
    match problem {
        AgentProblem::Config => ProblemKind::Config,
        AgentProblem::DenyList => ProblemKind::DenyList,
        AgentProblem::ProxyAddresses => ProblemKind::ProxyAddresses,
        AgentProblem::RenewalFailed | AgentProblem::SignerUnreachable => ProblemKind::RenewalFailed,
        AgentProblem::RenewalUnsaved => ProblemKind::RenewalUnsaved,
        AgentProblem::RestartPending => ProblemKind::RestartPending,
        AgentProblem::FutureCertificate => ProblemKind::FutureCertificate,
    }
}
