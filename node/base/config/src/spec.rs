//! All settings of a node as one value, which a running role keeps and a reload replaces.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use mesh_proto::ServiceName;
use mesh_proto::site::SiteTable;

use super::config_digest::LoadedDigests;
use super::sections::grant::GrantOrigins;
use super::sections::sets::Sets;
use super::sections::stored::NodeKeys;
use super::{
    AgentConfig, CommonConfig, DenyList, HealthCheck, IngressConfig, NodeConfig, ProxyConfig,
    Reloaded, RenewalSettings, Role, SessionsConfig, Settings, Sharing, Site, TransportSettings,
};

/// The settings of a proxy.
pub type ProxySpec = NodeSpec<ProxyConfig>;

/// The settings of an agent, or of the pool of a tunnel.
pub type AgentSpec = NodeSpec<AgentConfig>;

/// The contents of [`Settings`]. A new key needs no new field here: its declaration stores it.
#[derive(Debug, Clone, Default)]
pub struct NodeSpec<C> {
    /// The settings of the role, to which this struct dereferences.
    pub base: C,
    /// `tls.deny`. All tunnels of a proxy share it.
    pub deny: Arc<DenyList>,
    pub transport: TransportSettings,
    pub renewal: RenewalSettings,
    pub keys: NodeKeys,
    /// The sites of a proxy.
    pub sites: Arc<SiteTable<Site>>,
    /// `[sets]`, for the report of a reload. The patterns that name a set contain its members.
    pub sets: Arc<Sets>,
    /// The config file leaves `quic.connections_per_identity` out, so that users get a higher limit.
    pub has_default_identity_limit: bool,
    /// The config file sets `proxy.drain_deadline`: see [`ProxySpec::has_default_drain_deadline`].
    pub sets_drain_deadline: bool,
    /// The places of a proxy's grants in its config.
    pub grant_origins: GrantOrigins,
    pub sharing: Sharing,
    /// What an agent offers to developer sessions.
    pub sessions: SessionsConfig,
    /// The health checks of an agent's services.
    pub checks: BTreeMap<ServiceName, HealthCheck>,
    /// Only the binary's loads have them, because a program can change its settings after a load.
    pub loaded_digests: Option<LoadedDigests>,
}

/// The settings of a node, with the type of its role.
#[derive(Debug)]
pub enum RoleSpec {
    Proxy(Box<ProxySpec>),
    Agent(Box<AgentSpec>),
}

/// The settings of a role.
pub trait RoleConfig {
    fn common(&self) -> &CommonConfig;
    fn common_mut(&mut self) -> &mut CommonConfig;

    /// An agent has none.
    fn ingresses(&self) -> &[IngressConfig] {
        &[]
    }

    fn ingresses_mut(&mut self) -> &mut [IngressConfig] {
        &mut []
    }
}

impl RoleConfig for ProxyConfig {
    fn common(&self) -> &CommonConfig {
        &self.common
    }

    fn common_mut(&mut self) -> &mut CommonConfig {
        &mut self.common
    }

    fn ingresses(&self) -> &[IngressConfig] {
        &self.ingresses
    }

    fn ingresses_mut(&mut self) -> &mut [IngressConfig] {
        &mut self.ingresses
    }
}

impl RoleConfig for AgentConfig {
    fn common(&self) -> &CommonConfig {
        &self.common
    }

    fn common_mut(&mut self) -> &mut CommonConfig {
        &mut self.common
    }
}

impl<C> Deref for NodeSpec<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.base
    }
}

impl<C> NodeSpec<C> {
    /// Returns `base` with the defaults of all other settings.
    pub fn new(base: C) -> Self {
        NodeSpec::<()>::default().with_base(base)
    }

    /// Separates the settings of the role from the other settings.
    pub fn split(self) -> (C, NodeSpec<()>) {
        self.replace_base(())
    }

    fn replace_base<D>(self, base: D) -> (C, NodeSpec<D>) {
        let spec = NodeSpec {
            base,
            deny: self.deny,
            transport: self.transport,
            renewal: self.renewal,
            keys: self.keys,
            sites: self.sites,
            sets: self.sets,
            has_default_identity_limit: self.has_default_identity_limit,
            sets_drain_deadline: self.sets_drain_deadline,
            grant_origins: self.grant_origins,
            sharing: self.sharing,
            sessions: self.sessions,
            checks: self.checks,
            loaded_digests: self.loaded_digests,
        };
        (self.base, spec)
    }

    /// Reports the keys outside of the role's own sections in which `new` differs, and reverts those that need a
    /// restart. It is the last step of a reload.
    pub(super) fn reload_other_keys(&self, new: &mut Self, report: &mut Reloaded) {
        self.renewal.reload(&mut new.renewal, report);
        self.transport.reload(&mut new.transport, report);
        self.sessions.reload(&mut new.sessions, report);
        self.keys.reload(&mut new.keys, report);
        let mut changed = Vec::new();
        changed.extend((self.checks != new.checks).then(|| "service".to_owned()));
        changed.extend((self.sites != new.sites).then(|| "site".to_owned()));
        changed.extend((self.sets != new.sets).then(|| "sets".to_owned()));
        report.add_changed(changed);
        let digests = new.loaded_digests.zip(self.loaded_digests);
        new.loaded_digests = digests.map(|(loaded, running)| loaded.applied_to(running, report));
    }
}

impl NodeSpec<()> {
    /// The inverse of [`NodeSpec::split`].
    pub(crate) fn with_base<C>(self, base: C) -> NodeSpec<C> {
        self.replace_base(base).1
    }
}

impl ProxySpec {
    pub fn into_settings(self) -> Settings {
        let (base, rest) = self.split();
        Settings(rest.with_base(NodeConfig::Proxy(Box::new(base))))
    }
}

impl AgentSpec {
    pub fn into_settings(self) -> Settings {
        let (base, rest) = self.split();
        Settings(rest.with_base(NodeConfig::Agent(Box::new(base))))
    }
}

impl NodeSpec<NodeConfig> {
    pub(crate) fn role(&self) -> Role {
        match self.base {
            NodeConfig::Proxy(_) => Role::Proxy,
            NodeConfig::Agent(_) => Role::Agent,
        }
    }

    pub fn into_role(self) -> RoleSpec {
        match self.split() {
            (NodeConfig::Proxy(base), rest) => RoleSpec::Proxy(Box::new(rest.with_base(*base))),
            (NodeConfig::Agent(base), rest) => RoleSpec::Agent(Box::new(rest.with_base(*base))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{TransportMode, WebSocketListen};

    #[test]
    fn only_the_listener_needs_a_restart() {
        let mut running = NodeSpec::new(());
        running.transport.http_proxy = "http://me:old@squid:3128".parse().ok();
        let mut new = NodeSpec::new(());
        new.transport.http_proxy = "http://me:new@squid:3128".parse().ok();
        new.transport.mode = TransportMode::WebSocket;
        new.transport.websocket_listen = WebSocketListen::Off;

        let (mut applied, mut report) = (new.clone(), Reloaded::default());
        running.reload_other_keys(&mut applied, &mut report);
        assert_eq!(report.changed, ["quic.transport", "quic.http_proxy"]);
        assert_eq!(report.needs_restart, ["quic.websocket_listen"]);
        new.transport.websocket_listen = WebSocketListen::SameAsQuic;
        assert_eq!(applied.transport, new.transport);
    }
}
