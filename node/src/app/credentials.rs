//! The credentials of a running node, which both renewals and reloads replace.

use std::sync::Arc;

use certs::Credentials;

use super::{Bound, ReloadError, Role};
use crate::config::{Extensions, NodeConfig, Reloaded, ReplacedCertificates};
use crate::renewal::RenewalHistory;

impl Bound {
    /// Returns the credentials that new connections use.
    #[must_use]
    pub fn credentials(&self) -> Arc<Credentials> {
        match &self.role {
            Role::Proxy(proxy) => proxy.settings().config().common.credentials.clone(),
            Role::Agent(agent) => agent.shared().config().common.credentials.clone(),
        }
    }

    pub(crate) fn renewals(&self) -> RenewalHistory {
        match &self.role {
            Role::Proxy(proxy) => proxy.settings().renewals.clone(),
            Role::Agent(agent) => agent.shared().renewals.clone(),
        }
    }

    /// Applies a config. If the node has renewed its certificate, the renewed one stays, unless the config no longer
    /// trusts its authority.
    pub(super) fn apply_reload_keeping_renewal(
        &mut self,
        mut config: NodeConfig,
        extensions: Option<Extensions>,
    ) -> Result<Reloaded, ReloadError> {
        let history = self.renewals();
        let mut replaced = history.lock();
        let running = self.credentials();
        let loaded = match &mut config {
            NodeConfig::Proxy(proxy) => &mut proxy.common.credentials,
            NodeConfig::Agent(agent) => &mut agent.common.credentials,
        };
        if let Some(kept) = replaced.successor(loaded) {
            *loaded = Arc::new(kept);
        }
        let reloaded = self.apply_reload(config, extensions)?;
        if self.credentials().chain() != running.chain() {
            *replaced = ReplacedCertificates::default();
        }
        Ok(reloaded)
    }
}
