//! Starts a proxy with a [`ProxyConfig`], and returns its reports in their released forms.

#![allow(deprecated, reason = "this module implements the deprecated items")]

pub mod report;
mod unwind;

use mesh_config::api::admin_api::{Agents, AgentsQuery, Peer, Route, Status};
use mesh_config::{Extensions, ProxyConfig};
use mesh_proto::name::AgentName;

use crate::Proxy;
use crate::report::{InvalidQuery, ProxyReporter};
use crate::start::{ProxyParts, StartError};

impl Proxy {
    /// The former name of [`Self::reporter`].
    #[deprecated(note = "use `reporter`")]
    #[doc(hidden)]
    pub fn observer(&self) -> ProxyReporter {
        self.reporter()
    }

    /// Starts a proxy on the runtime of the caller. All listeners are bound when this returns.
    ///
    /// # Errors
    /// [`StartError`].
    #[doc(hidden)]
    pub async fn start(config: ProxyConfig) -> Result<Self, StartError> {
        Self::start_with(config, ProxyParts::new()).await
    }

    /// Starts a proxy with its own network, registry, hooks and runtimes.
    ///
    /// # Errors
    /// [`StartError`].
    #[doc(hidden)]
    pub async fn start_with(config: ProxyConfig, parts: ProxyParts) -> Result<Self, StartError> {
        let extensions = Extensions::for_start(&config.common, &config.ingresses);
        Self::from_spec(extensions.merge_proxy(config), parts, false).await
    }

    /// Like [`Proxy::start_with`], with the settings that are not part of `config`.
    ///
    /// # Errors
    /// [`StartError`].
    #[deprecated(note = "use `from_settings`")]
    #[doc(hidden)]
    pub async fn start_extended(
        config: ProxyConfig,
        extensions: Extensions,
        parts: ProxyParts,
    ) -> Result<Self, StartError> {
        Self::from_spec(extensions.merge_proxy(config), parts, false).await
    }

    /// Like [`Reports::status`](crate::report::Reports::status), with the fields of the first release.
    #[must_use]
    pub fn status(&self) -> report::Status {
        self.reports().status().into()
    }

    /// Alias of [`Reports::status`](crate::report::Reports::status).
    #[must_use]
    #[deprecated(note = "use `reports().status()`")]
    pub fn status_extended(&self) -> Status {
        self.reports().status()
    }

    /// Like [`Reports::peers`](crate::report::Reports::peers), with the fields of the first release.
    #[must_use]
    pub fn peers(&self) -> Vec<report::Peer> {
        report::convert_all(self.reports().peers())
    }

    /// Alias of [`Reports::peers`](crate::report::Reports::peers).
    #[must_use]
    #[deprecated(note = "use `reports().peers()`")]
    pub fn peers_extended(&self) -> Vec<Peer> {
        self.reports().peers()
    }

    /// Like [`Reports::route`](crate::report::Reports::route), with the fields of the first release.
    #[must_use]
    pub fn route(&self, agent: &AgentName) -> report::Route {
        self.reports().route(agent).into()
    }

    /// Alias of [`Reports::route`](crate::report::Reports::route).
    #[must_use]
    #[deprecated(note = "use `reports().route(agent)`")]
    pub fn route_extended(&self, agent: &AgentName) -> Route {
        self.reports().route(agent)
    }

    /// Like [`Reports::agents`](crate::report::Reports::agents), with the fields of the first release.
    ///
    /// # Errors
    /// When a pattern or a name in `query` is invalid.
    pub fn agents(&self, query: &AgentsQuery) -> Result<report::Agents, InvalidQuery> {
        self.reports().agents(query).map(Into::into)
    }

    /// Alias of [`Reports::agents`](crate::report::Reports::agents).
    ///
    /// # Errors
    /// When a pattern or a name in `query` is invalid.
    #[deprecated(note = "use `reports().agents(query)`")]
    pub fn agents_extended(&self, query: &AgentsQuery) -> Result<Agents, InvalidQuery> {
        self.reports().agents(query)
    }
}
