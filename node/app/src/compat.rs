//! Starts and reloads a node with a [`NodeConfig`].

#![allow(deprecated, reason = "this module implements the deprecated items")]

#[cfg(test)]
mod tests;

use mesh_config::compat::attachment::Attachment;
use mesh_config::{AgentSpec, ConfigErrors, Extensions, NodeConfig, ProxySpec, Reloaded, Settings};

use crate::{Bound, BuildError, Parts, ReloadError, Role, start};

/// Like [`build_with`], on the caller's runtime.
///
/// # Errors
/// Returns a [`BuildError`] if the node cannot start.
#[doc(hidden)]
pub async fn build(config: NodeConfig) -> Result<Bound, BuildError> {
    build_with(config, Parts::current()).await
}

/// Like [`start`], with the defaults of all settings that `config` has no fields for.
///
/// # Errors
/// Returns a [`BuildError`] if the node cannot start.
#[doc(hidden)]
pub async fn build_with(config: NodeConfig, parts: Parts) -> Result<Bound, BuildError> {
    start(config.into(), parts).await
}

/// Like [`build_with`], with the settings that are not part of `config`.
///
/// # Errors
/// Returns a [`BuildError`] if the node cannot start.
#[deprecated(note = "use `app::start`")]
#[doc(hidden)]
pub async fn build_extended(
    config: NodeConfig,
    extensions: Extensions,
    parts: Parts,
) -> Result<Bound, BuildError> {
    start(extensions.merge(config), parts).await
}

impl Bound {
    /// Like [`Bound::apply`], or [`Bound::reject`] for errors. The settings that a [`NodeConfig`] has no fields for
    /// keep their values, except the restrictions of a loaded config.
    ///
    /// # Errors
    /// Returns a [`ReloadError`] if the config is invalid or does not fit the running node.
    pub fn reload(
        &mut self,
        loaded: Result<NodeConfig, ConfigErrors>,
    ) -> Result<Reloaded, ReloadError> {
        let config = loaded.map_err(|errors| self.reject(errors))?;
        let running = Extensions::of(self.running_settings());
        let extensions = running.for_reload(&self.supplied_credentials, &config);
        self.reload_extended(Ok((config, extensions)))
    }

    /// Like [`Bound::reload`], and also replaces the extensions.
    ///
    /// # Errors
    /// As [`Bound::reload`].
    #[deprecated(note = "use `Bound::apply`")]
    pub fn reload_extended(
        &mut self,
        loaded: Result<(NodeConfig, Extensions), ConfigErrors>,
    ) -> Result<Reloaded, ReloadError> {
        let (config, extensions) = loaded.map_err(|errors| self.reject(errors))?;
        let before = self.supplied_credentials.clone();
        let reloaded = self.apply(extensions.merge(config))?;
        if Attachment::of(&self.supplied_credentials).is_none() {
            // The next loaded config is compared with the last loaded one.
            self.supplied_credentials = before;
        }
        Ok(reloaded)
    }

    /// Returns the running settings.
    fn running_settings(&self) -> Settings {
        match &self.role {
            Role::Proxy(proxy) => ProxySpec::clone(&proxy.settings().config()).into_settings(),
            Role::Agent(agent) => AgentSpec::clone(&agent.shared().config()).into_settings(),
        }
    }
}
