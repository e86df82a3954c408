//! Conversions between [`Settings`] and the config structs.

use std::sync::Arc;

use super::attachment::{Attachment, public_ingresses};
use super::extensions::{Extensions, split};
use super::{AgentConfig, NodeConfig, ProxyConfig};
use crate::{DenyEntry, Settings};

impl From<NodeConfig> for Settings {
    /// Adds the settings that `config` has no fields for: their defaults, or those of its file as
    /// [`Loaded::config`](crate::Loaded::config) describes.
    fn from(config: NodeConfig) -> Self {
        Extensions::for_start(config.common(), public_ingresses(&config)).merge(config)
    }
}

impl From<ProxyConfig> for Settings {
    fn from(config: ProxyConfig) -> Self {
        NodeConfig::Proxy(Box::new(config)).into()
    }
}

impl From<AgentConfig> for Settings {
    fn from(config: AgentConfig) -> Self {
        NodeConfig::Agent(Box::new(config)).into()
    }
}

impl Settings {
    /// Changes the settings that a [`NodeConfig`] has fields for, and keeps all others. Returns the result of `edit`.
    ///
    /// `edit` sees the whole identities of the deny list, and the first 256 ingresses that an
    /// [`IngressConfig`](crate::IngressConfig) can express. It cannot change the other entries and ingresses.
    pub fn edit_config<T>(&mut self, edit: impl FnOnce(&mut NodeConfig) -> T) -> T {
        let denied = self.0.deny.clone();
        let (mut config, extensions) = split(self.clone());
        let result = edit(&mut config);
        *self = extensions.merge(config);
        // Credentials that `edit` has set may bring the entries of an earlier file.
        Arc::make_mut(&mut self.0.deny).entries.retain(|entry| {
            matches!(entry, DenyEntry::Identity(_)) || denied.entries.contains(entry)
        });
        result
    }

    /// Returns the values of `Loaded::config` and `Loaded::extensions`.
    #[doc(hidden)]
    pub fn into_released(self) -> (NodeConfig, Extensions) {
        let (mut config, extensions) = split(self);
        Attachment::attach(&mut config, extensions.clone());
        (config, extensions)
    }

    /// The inverse of [`Self::into_released`].
    pub(crate) fn from_released(config: NodeConfig, extensions: Extensions) -> Self {
        extensions.merge(config)
    }
}
