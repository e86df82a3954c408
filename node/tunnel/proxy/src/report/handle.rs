//! The reports of a proxy for an embedding application.

use mesh_api::admin_api::{Agents, AgentsQuery, Peer, Route, Status};
use mesh_proto::name::AgentName;

use super::{InvalidQuery, ProxyReporter, View};

/// The reports of a running proxy, with all fields of the admin API. Each call returns the current state.
#[derive(Debug, Clone, Copy)]
pub struct Reports<'a>(pub(crate) &'a ProxyReporter);

impl Reports<'_> {
    /// The state of the proxy and its problems, as `mesh status` shows them.
    #[must_use]
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// The other proxies, as `mesh peers` shows them.
    #[must_use]
    pub fn peers(&self) -> Vec<Peer> {
        self.0.peers()
    }

    /// The proxies to which an agent is connected, as `mesh routes` shows them.
    #[must_use]
    pub fn route(&self, agent: &AgentName) -> Route {
        self.0.route(agent)
    }

    /// The agents of the cluster that this proxy knows, as `mesh agents` shows them.
    ///
    /// # Errors
    /// When a pattern or a name in `query` is invalid.
    pub fn agents(&self, query: &AgentsQuery) -> Result<Agents, InvalidQuery> {
        self.0.agents(&View::Everything, query)
    }
}
