//! `agent.rebalance` and `proxy.agent_rebalance`

use super::agent::AgentSection;
use super::proxy::ProxySection;
use crate::config::reload::Reloaded;

/// Whether agents move connections, so that the proxies hold even shares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RebalanceSettings {
    /// Whether this agent does; `None` follows its proxies.
    pub own: Option<bool>,
    /// What this proxy announces to agents.
    pub announced: bool,
}

impl Default for RebalanceSettings {
    fn default() -> Self {
        Self {
            own: None,
            announced: true,
        }
    }
}

impl RebalanceSettings {
    /// Reports the keys in which `new` differs.
    pub(in crate::config) fn reload(self, new: &mut Self, report: &mut Reloaded) {
        AgentSection::rebalance().reload(&self.own, &mut new.own, "agent", report);
        ProxySection::agent_rebalance().reload(
            &self.announced,
            &mut new.announced,
            "proxy",
            report,
        );
    }
}
