//! The services that fail their health checks at a peer.

use std::collections::BTreeMap;

use mesh_proto::name::{AgentName, ServiceName};

/// The most failing services that one peer can list. Further ones count as healthy.
const SERVICES_MAX: usize = 100_000;

/// The services that a peer has reported as failing.
#[derive(Debug, Default)]
pub(crate) struct FailingServices {
    by_agent: BTreeMap<AgentName, Vec<ServiceName>>,
    count: usize,
}

impl FailingServices {
    pub(crate) fn set(&mut self, agent: AgentName, services: Vec<ServiceName>) {
        self.count -= self.by_agent.remove(&agent).map_or(0, |it| it.len());
        if !services.is_empty() && self.count + services.len() <= SERVICES_MAX {
            self.count += services.len();
            self.by_agent.insert(agent, services);
        }
    }

    pub(crate) fn contains(&self, agent: &AgentName, service: &ServiceName) -> bool {
        self.by_agent
            .get(agent)
            .is_some_and(|it| it.contains(service))
    }
}
