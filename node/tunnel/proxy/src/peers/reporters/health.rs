//! Reports to a peer which services of the agents here fail their health checks, so that it prefers other agents.
//!
//! Several processes can be connected under one agent's name, each with its own health. Requests go to the first of
//! them, so the peer gets the failing services of that one, except those that pass at another process.
//!
//! [`super::AgentReporters`] calls [`HealthReporter::changes_of`] at the start of a connection, and when an agent
//! reports a change. No such call occurs when another process becomes the first, so [`HealthReporter::next`] checks the
//! agents with failures periodically.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_io::tasks::sleep_until;
use mesh_proto::name::{AgentName, ServiceName};
use mesh_proto::wire::peer_update::PeerUpdate;
use tokio::time::Instant;

use crate::directory::agent_connection::AgentConnections;

/// How often the agents in [`HealthReporter::listed`] are checked for a process that has left or was replaced.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The services that this proxy has reported to one peer.
pub(super) struct HealthReporter<'a> {
    connections: &'a AgentConnections,
    /// The agents to check periodically, each with the failing services that the peer last received. That list is empty
    /// if only a process other than the first has failures, or if another one takes the dials of the first.
    listed: BTreeMap<AgentName, Vec<ServiceName>>,
    check_at: Instant,
}

impl<'a> HealthReporter<'a> {
    pub(super) fn new(connections: &'a AgentConnections) -> Self {
        Self {
            connections,
            listed: BTreeMap::new(),
            check_at: Instant::now(),
        }
    }

    /// Returns an update for each of `agents` whose failing services have changed since the last report. If `agents` is
    /// empty, checks all connected agents.
    pub(super) fn changes_of(&mut self, agents: &[AgentName]) -> Vec<PeerUpdate> {
        let agents = match agents {
            [] => self.connections.names().iter().map(Into::into).collect(),
            _ => agents.to_vec(),
        };
        agents
            .into_iter()
            .filter_map(|agent| self.change_of(agent))
            .collect()
    }

    /// Returns the changes of the listed agents at the next interval. Cancel safe.
    pub(super) async fn next(&mut self) -> Vec<PeerUpdate> {
        sleep_until((!self.listed.is_empty()).then_some(self.check_at)).await;
        self.check_at = Instant::now() + CHECK_INTERVAL;
        self.changes_of(&self.listed.keys().cloned().collect::<Vec<_>>())
    }

    /// Returns an update if the failing services of `agent` differ from the last report, and records them as reported.
    fn change_of(&mut self, agent: AgentName) -> Option<PeerUpdate> {
        let connections = self.connections.reachable(&agent);

        // There is one connection for each process, in the order in which requests try them.
        let mut failing = connections
            .first()
            .map_or_else(Vec::new, |connection| connection.failing());
        failing.retain(|service| {
            let mut others = connections.iter().skip(1);
            !others.any(|other| other.can_take_dials(service))
        });
        let reported = self.listed.remove(&agent).unwrap_or_default();
        // The agent stays listed if only another process has failures, because that process may become the first.
        if !failing.is_empty()
            || connections
                .iter()
                .any(|connection| !connection.failing().is_empty())
        {
            self.listed.insert(agent.clone(), failing.clone());
        }
        (failing != reported).then_some(PeerUpdate::Failing {
            agent,
            services: failing,
        })
    }
}
