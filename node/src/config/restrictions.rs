//! The settings in [`Extensions`] whose defaults permit more than a config file may.
//!
//! A program can start a node with [`Loaded::config`](super::Loaded::config) alone, and the config structs cannot get
//! new fields. These settings are therefore attached to the credentials, which every loaded config contains.

use std::sync::Arc;

use super::{
    CommonConfig, DenyList, Extensions, NodeConfig, RebalanceSettings, RenewalSettings,
    TransportSettings,
};

/// The restricting settings of a loaded config.
#[derive(Debug, Default)]
pub(crate) struct Restrictions {
    deny: DenyList,
    transport: TransportSettings,
    renewal: RenewalSettings,
    rebalance: RebalanceSettings,
}

impl Restrictions {
    /// Attaches the restrictions in `extensions` to `config`.
    pub(super) fn attach(config: &mut NodeConfig, extensions: &Extensions) {
        let credentials = match config {
            NodeConfig::Proxy(proxy) => &mut proxy.common.credentials,
            NodeConfig::Agent(agent) => &mut agent.common.credentials,
        };
        Arc::make_mut(credentials).attach(Arc::new(Self {
            deny: extensions.deny.clone(),
            transport: extensions.transport.clone(),
            renewal: extensions.renewal.clone(),
            rebalance: extensions.rebalance,
        }));
    }

    /// Returns `None` for a config that was not loaded.
    pub(crate) fn of(common: &CommonConfig) -> Option<Arc<Self>> {
        common.credentials.attachment()
    }
}

impl Extensions {
    /// Returns the defaults, with the restrictions of a loaded config.
    pub(crate) fn restricting(common: &CommonConfig) -> Self {
        let loaded = Restrictions::of(common).unwrap_or_default();
        Self::default().with_changes(&Restrictions::default(), &loaded)
    }

    /// Adds the deny list of a loaded config, which also applies beside the program's own extensions.
    pub(crate) fn with_deny_list_of(mut self, common: &CommonConfig) -> Self {
        if let Some(loaded) = Restrictions::of(common) {
            self.deny
                .entries
                .extend(loaded.deny.entries.iter().cloned());
        }
        self
    }

    /// Applies the differences between two loaded configs, and keeps what the program has set itself.
    pub(crate) fn with_changes(mut self, before: &Restrictions, after: &Restrictions) -> Self {
        let entries = &mut self.deny.entries;
        entries.retain(|entry| !before.deny.entries.contains(entry));
        entries.extend(after.deny.entries.iter().cloned());
        self.deny.file.clone_from(&after.deny.file);
        if before.transport != after.transport {
            self.transport = after.transport.clone();
        }
        if before.rebalance != after.rebalance {
            self.rebalance = after.rebalance;
        }
        if before.renewal.signer != after.renewal.signer {
            self.renewal.signer.clone_from(&after.renewal.signer);
        }
        self
    }
}
