//! Detects and reports [clones](crate::directory::clones): several live processes that use one agent's identity.
//!
//! Dials reach only one of the clones, which may be the wrong machine. The proxy therefore logs a warning, counts the
//! connection in its metrics, and sends the addresses of all clones to the agent.
//!
//! The event loop in `registered.rs` calls [`AgentServer::check_clones`] once the connection of a dead predecessor
//! would have timed out, or when another connection has found a clone. While there are clones, it repeats the check
//! every [`RECHECK_INTERVAL`].

use std::net::SocketAddr;
use std::time::Duration;

use mesh_link::observe::metrics::GaugeGuard;
use mesh_link::observe::problems::listed;

use super::{AgentServer, ControlStream};
use crate::directory::agent_connection::AgentConnection;
use crate::directory::clones::CloneGuard;
use crate::log_target;

/// How often the connection of a cloned agent checks which processes remain.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The state of a connection while its agent has other processes.
pub(super) struct Cloned {
    /// The remote address of this connection, followed by the known addresses of the other processes.
    pub(super) addresses: Vec<SocketAddr>,
    /// Keeps the connection in the list of clones that peers receive.
    _listed: CloneGuard,
    _counted: GaugeGuard,
}

impl AgentServer {
    /// Looks for other processes of the agent, here and at peers, and updates `control.cloned`. Returns `true` if the
    /// result has changed, so that the agent must be notified.
    pub(super) fn check_clones(
        &self,
        connection: &AgentConnection,
        control: &mut ControlStream,
    ) -> bool {
        let agent = &connection.agent;
        let processes = self.directory.processes(agent, &self.router.finder.links);
        if processes.len() < 2 || connection.is_leaving() {
            return control.cloned.take().is_some();
        }
        // A process that has stopped answering may have died. The other process is then its successor, and no clone.
        if control.cloned.is_none() && connection.quic.is_silent() {
            return false;
        }

        let cloned = control.cloned.get_or_insert_with(|| {
            self.env.metrics.clones.inc();
            // Earlier connections of the agent may have passed their check before this one existed, and must repeat it.
            self.directory.suspect_clones(agent);
            Box::new(Cloned {
                addresses: Vec::new(),
                _listed: self.directory.clones.add(connection),
                _counted: GaugeGuard::new(&self.env.metrics.cloned),
            })
        });

        let others = processes
            .iter()
            .filter(|process| process.instance != connection.instance);
        let mut addresses = vec![connection.remote];
        addresses.extend(others.filter_map(|process| process.address));
        if addresses == cloned.addresses {
            return false;
        }

        cloned.addresses = addresses;
        tracing::warn!(
            target: log_target::PROXY, agent = %connection.agent, session = connection.id, remote = %connection.remote, instances = processes.len(), addresses = listed(&processes),
            "several live processes have one agent's identity: issue each its own certificate, or stop the wrong one; the newest session is dialled"
        );
        true
    }
}
