//! Starts an agent with an [`AgentConfig`].

#![allow(deprecated, reason = "this module implements the deprecated items")]

use mesh_config::{AgentConfig, Extensions};

use crate::report::AgentReporter;
use crate::start::{Agent, AgentParts, StartError};

impl Agent {
    /// The former name of [`Self::reporter`].
    #[deprecated(note = "use `reporter`")]
    #[doc(hidden)]
    pub fn observer(&self) -> AgentReporter {
        self.reporter()
    }

    /// Starts an agent on the caller's runtime. It connects in the background and retries without a limit; see
    /// [`Agent::connected`].
    ///
    /// # Errors
    /// Returns a [`StartError`] if the agent cannot start.
    #[doc(hidden)]
    pub async fn start(config: AgentConfig) -> Result<Self, StartError> {
        Self::start_with(config, AgentParts::new()).await
    }

    /// Starts an agent with the given network, registry, hooks and runtimes.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the agent cannot start.
    #[doc(hidden)]
    pub async fn start_with(config: AgentConfig, parts: AgentParts) -> Result<Self, StartError> {
        let extensions = Extensions::for_start(&config.common, &[]);
        Self::start_extended(config, extensions, parts).await
    }

    /// Like [`Agent::start_with`], with the settings that are not part of `config`.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the agent cannot start.
    #[deprecated(note = "use `from_settings`")]
    #[expect(clippy::unused_async, reason = "the signature is released")]
    #[doc(hidden)]
    pub async fn start_extended(
        config: AgentConfig,
        extensions: Extensions,
        parts: AgentParts,
    ) -> Result<Self, StartError> {
        Self::from_spec(extensions.merge_agent(config), parts, None)
    }
}
