//! The settings of a node that a scenario can change before the node starts.

use mesh_proto::allow::AllowList;
use node::config::{AgentConfig, ProxyConfig, Settings};
use node::hooks::Hooks;

use crate::Result;
use crate::sim::state::NatId;

/// The config of a proxy before it starts.
#[derive(Debug)]
pub struct ProxyPlan {
    /// The config, with a separate state directory.
    pub config: ProxyConfig,
    /// The settings that `config` has no fields for, such as the transport. `config` replaces the others.
    pub settings: Settings,
    /// The hooks.
    pub hooks: Hooks,
}

/// The config of an agent before it starts.
#[derive(Debug)]
pub struct AgentPlan {
    /// The config, with the addresses of all proxies of the world.
    pub config: AgentConfig,
    /// The settings that `config` has no fields for, such as the transport. `config` replaces the others.
    pub settings: Settings,
    /// The hooks.
    pub hooks: Hooks,
    /// The NAT in front of the agent.
    pub behind: Option<NatId>,
}

impl AgentPlan {
    /// Adds rules to the agent's allow list.
    ///
    /// # Errors
    /// If a rule is invalid.
    pub fn allow(&mut self, rules: &[String]) -> Result {
        let AllowList(allowed) = &mut self.config.allow;
        for rule in rules {
            allowed.push(rule.parse()?);
        }
        Ok(())
    }
}
