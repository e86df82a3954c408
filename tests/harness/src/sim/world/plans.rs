//! The settings of a node that a scenario can change before the node starts.

use std::sync::Arc;

use mesh_proto::allow::AllowList;
use node::config::{AgentConfig, NodeConfig, ProxyConfig, Settings};
use node::hooks::Hooks;
use node::store::Store;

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
    /// The store of tunnels, in place of a configured one.
    pub store: Option<Arc<dyn Store>>,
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

impl ProxyPlan {
    /// Takes the settings of a proxy's file. The proxy keeps its identity, its place in the fleet, and its grants.
    ///
    /// # Panics
    /// If the file is an agent's.
    pub fn load(&mut self, file: &Settings) {
        let NodeConfig::Proxy(mut config) = file.0.base.clone() else {
            unreachable!("a proxy needs the file of a proxy");
        };
        keep_place(&self.config, &mut config);
        self.config = *config;
        self.settings = file.clone();
    }
}

/// Copies the values that the world assigns to a proxy.
pub(super) fn keep_place(own: &ProxyConfig, loaded: &mut ProxyConfig) {
    loaded.common = own.common.clone();
    loaded.group = own.group.clone();
    loaded.generation = own.generation;
    loaded.peers = own.peers.clone();
    loaded.state_dir = own.state_dir.clone();
    loaded.grants = own.grants.clone();
}

impl AgentPlan {
    /// Takes the settings of an agent's file. The agent keeps its identity, its connections, and its targets.
    ///
    /// # Panics
    /// If the file is a proxy's.
    pub fn load(&mut self, file: &Settings) {
        let NodeConfig::Agent(mut config) = file.0.base.clone() else {
            unreachable!("an agent needs the file of an agent");
        };
        config.common = self.config.common.clone();
        config.proxies = self.config.proxies.clone();
        config.connection_count = self.config.connection_count;
        config.allow = self.config.allow.clone();
        config.services = self.config.services.clone();
        self.config = *config;
        self.settings = file.clone();
    }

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
