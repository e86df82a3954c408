//! Reports an agent whose identity several processes use.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_link::observe::metrics::GaugeGuard;
use mesh_link::observe::problems::listed;

use super::{AgentServer, ControlStream};
use crate::directory::agent_connection::AgentConnection;
use crate::directory::clones::CloneGuard;

/// The target that operators name in `log.level`.
const LOG_TARGET: &str = "node::proxy::control";

/// How often the connection of a cloned agent checks which processes remain.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The state of a connection while its agent has other processes.
pub(super) struct Cloned {
    /// That of this connection, and then the known ones of the other processes.
    pub(super) addresses: Vec<SocketAddr>,
    _listed: CloneGuard,
    _counted: GaugeGuard,
}

impl AgentServer {
    /// Updates the state of `control`. Returns whether the agent must be notified.
    pub(super) fn check_clones(
        &self,
        connection: &AgentConnection,
        control: &mut ControlStream,
    ) -> bool {
        let agent = &connection.agent;
        let processes = self.directory.processes(agent, &self.router.links);
        if processes.len() < 2 || connection.is_leaving() {
            return control.cloned.take().is_some();
        }
        // This process may have died, and the other one is then its successor.
        if control.cloned.is_none() && connection.quic.is_silent() {
            return false;
        }
        let cloned = control.cloned.get_or_insert_with(|| {
            self.env.metrics.clones.inc();
            // Earlier connections have passed their own check before this one existed.
            self.directory.suspect_clones(agent);
            Box::new(Cloned {
                addresses: Vec::new(),
                _listed: self.directory.clones.add(connection),
                _counted: GaugeGuard::new(&self.env.metrics.cloned),
            })
        });
        let others = processes
            .iter()
            .filter(|it| it.instance != connection.instance);
        let mut addresses = vec![connection.remote];
        addresses.extend(others.filter_map(|it| it.address));
        if addresses == cloned.addresses {
            return false;
        }
        cloned.addresses = addresses;
        tracing::warn!(
            target: LOG_TARGET, agent = %connection.agent, session = connection.id, remote = %connection.remote, instances = processes.len(), addresses = listed(&processes),
            "several live processes have one agent's identity: issue each its own certificate, or stop the wrong one; the newest session is dialled"
        );
        true
    }
}
