//! The services that fail their health checks at the agents of one peer.
//!
//! An agent reports its health checks only to the proxies to which it is connected. Those pass the failures on to their
//! peers, so that any proxy can avoid a failing service when it chooses among the agents of a site. Each
//! [`PeerLink`](super::peer_links::PeerLink) has one list, which `peers/updates.rs` writes and
//! `router/balance/candidates.rs` reads.

use std::collections::BTreeMap;

use mesh_proto::name::{AgentName, ServiceName};

/// The most failing services that one peer can list. Further ones count as healthy.
const SERVICES_MAX: usize = 100_000;

/// The services that a peer has reported as failing.
#[derive(Debug, Default)]
pub(crate) struct FailingServices {
    by_agent: BTreeMap<AgentName, Vec<ServiceName>>,
    /// The number of services of all agents, at most [`SERVICES_MAX`].
    count: usize,
}

impl FailingServices {
    /// Replaces the failing services of an agent. If they do not all fit, none of them is listed.
    pub(crate) fn set(&mut self, agent: AgentName, services: Vec<ServiceName>) {
        self.count -= self
            .by_agent
            .remove(&agent)
            .map_or(0, |previous| previous.len());
        if !services.is_empty() && self.count + services.len() <= SERVICES_MAX {
            self.count += services.len();
            self.by_agent.insert(agent, services);
        }

        debug_assert!(self.count <= SERVICES_MAX);
        debug_assert!(
            self.by_agent.len() <= self.count,
            "no agent has an empty list"
        );
    }

    pub(crate) fn contains(&self, agent: &AgentName, service: &ServiceName) -> bool {
        self.by_agent
            .get(agent)
            .is_some_and(|failing| failing.contains(service))
    }
}
