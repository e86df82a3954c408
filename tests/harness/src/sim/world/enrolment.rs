//! Agents that obtain their identities from the signer.

use std::sync::Arc;

use certs::Credentials;
use node::app;
use node::config::AgentConfig;
use node::hooks::Hooks;
use tokio::task::JoinSet;

use super::{AGENT_STREAMS, MTU, NodeId, World};
use crate::Result;

impl World {
    /// Switches on `count` machines with the same enrolment certificate at once, and returns when all have started as
    /// agents. They keep their identities for restarts.
    ///
    /// # Errors
    /// If an enrolment is refused, or an agent cannot start.
    pub async fn enrol_agents(
        &mut self,
        count: usize,
        file: &Arc<Credentials>,
    ) -> Result<Vec<NodeId>> {
        let proxies = self
            .proxies
            .iter()
            .map(|proxy| self.quic_addr(*proxy).to_string());
        let mut config = AgentConfig::new(file.clone(), proxies.collect());
        config.common.quic.mtu_max = MTU;
        config.common.quic.streams_max = AGENT_STREAMS;
        let mut enrolments = JoinSet::new();
        for _ in 0..count {
            self.agents += 1;
            let name = format!("a-{}", self.agents);
            let host = self.net.add_host(&name);
            let node = self.add(name, host, config.clone().into(), Hooks::default());
            let (parts, settings) = (self.next_parts(node), config.clone().into());
            enrolments.spawn(async move { (node, app::enrol(settings, &parts).await) });
        }
        let mut started = Vec::new();
        while let Some(finished) = enrolments.join_next().await {
            let (node, settings) = finished?;
            let (credentials, common) = (
                settings?.credentials().clone(),
                self.config(node).common_mut(),
            );
            common.name = credentials.identity().name.clone();
            common.credentials = credentials;
            self.build(node).await?;
            started.push(node);
        }
        Ok(started)
    }
}
