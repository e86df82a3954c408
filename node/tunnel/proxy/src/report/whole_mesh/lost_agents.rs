//! The problem of agents that have gone offline without a clean shutdown.
//!
//! Each proxy has a record of every offline agent of the mesh, so the queried proxy finds them without its peers. They
//! are a problem of the mesh and of no node: the health check of a proxy must not fail because an agent's host is down.

use std::time::Duration;

use mesh_api::admin_api::{MeshProblem, Problem, ProblemKind};
use mesh_link::observe::problems::listed;

use crate::context::lifecycle::Phase;
use crate::report::ProxyReporter;

/// How long an agent may take to connect again, as after the restart of its proxy. The page also learns within this
/// time whether an agent has left a peer cleanly.
const RETURN_TIME: Duration = Duration::from_secs(10);

/// How long a lost agent is a problem. Without a limit, each discarded host would be one until an operator removes it.
const LOSS_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

impl ProxyReporter {
    /// Omits the expected agents and the signer, whose absence is a problem of its own.
    pub(super) fn lost_agents(&self) -> Option<MeshProblem> {
        // A joining proxy does not know the agents of its peers yet.
        if self.lifecycle.phase() == Phase::Joining
            || self.lifecycle.started.elapsed() < RETURN_TIME
        {
            return None;
        }
        let absent = &self.directory.absent;
        let expected = absent.expected();
        let config = self.settings.config();
        let mut agents = absent.lost_between(RETURN_TIME..LOSS_AGE_MAX);
        agents.retain(|agent| {
            !expected.contains(agent)
                && config.renewal.signer.as_ref() != Some(agent)
                && !self.directory.is_connected(&agent.into())
        });

        let names = listed(&agents)?;
        let what = match agents.len() {
            1 => format!("an agent was lost in the last day, and has not returned: {names}"),
            count => {
                format!("{count} agents were lost in the last day, and have not returned: {names}")
            }
        };
        let remedy = "check that they run, and read their logs; `mesh agents` shows when and why they were lost; \
            remove a retired one with `mesh agents forget`";
        Some(MeshProblem {
            problem: Problem::new(ProblemKind::AgentsLost, what, remedy),
            proxies: vec![self.settings.name.to_string()],
        })
    }
}
