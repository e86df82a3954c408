//! The settings of a node, as programs see them.

use std::sync::Arc;

use certs::{Authority, Credentials};
use mesh_proto::name::NodeName;

use super::{
    AgentConfig, DenyEntry, HttpProxy, InvalidDenyEntry, LogConfig, NodeConfig, NodeSpec,
    ProxyConfig, QuicConfig, RenewalSettings, Role, SessionsConfig, TransportMode,
    TransportSettings, WebSocketListen,
};

/// All settings of a node, for `app::start` and `Bound::apply`.
///
/// [`Loaded::into_settings`](super::Loaded::into_settings) returns those of a config file. In code, convert a
/// [`ProxyConfig`] or an [`AgentConfig`] with `Settings::from`. [`Settings::edit_config`]
/// changes the fields of these structs, and the setters change further keys.
#[derive(Debug, Clone)]
pub struct Settings(#[doc(hidden)] pub NodeSpec<NodeConfig>);

impl From<NodeConfig> for Settings {
    /// Adds the defaults of the settings that `config` has no fields for.
    fn from(config: NodeConfig) -> Self {
        Self(NodeSpec::new(config))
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
    /// Changes the fields of the role's config, and keeps all other settings. Returns the result of `edit`.
    pub fn edit_config<T>(&mut self, edit: impl FnOnce(&mut NodeConfig) -> T) -> T {
        edit(&mut self.0.base)
    }

    /// The role of the node.
    #[must_use]
    pub fn role(&self) -> Role {
        self.0.role()
    }

    /// The node's identity, and the authority that it trusts.
    #[must_use]
    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.0.common().credentials
    }

    /// QUIC limits and timers, and the number of shards.
    #[must_use]
    pub fn quic(&self) -> &QuicConfig {
        &self.0.common().quic
    }

    /// The log filter and format.
    #[must_use]
    pub fn log(&self) -> &LogConfig {
        &self.0.common().log
    }

    /// How QUIC packets travel between nodes.
    #[must_use]
    pub fn transport(&self) -> &TransportSettings {
        &self.0.transport
    }

    /// How the node renews its certificate.
    #[must_use]
    pub fn renewal(&self) -> &RenewalSettings {
        &self.0.renewal
    }

    /// What an agent offers to developer sessions.
    #[must_use]
    pub fn sessions(&self) -> &SessionsConfig {
        &self.0.sessions
    }

    /// Adds an entry of `tls.deny`, such as `user:alice` or `agent:a1 issued-before 2026-12-20T10:00:00Z`.
    ///
    /// A running node keeps it, whichever settings it gets later, and a proxy adds it to the deny list of the cluster.
    /// For a refusal that the program can take back, use a hook.
    ///
    /// # Errors
    /// If the entry is invalid.
    pub fn deny(&mut self, entry: &str) -> Result<&mut Self, InvalidDenyEntry> {
        let entry = DenyEntry::parse(entry, &self.0.common().cluster)?;
        let list = Arc::make_mut(&mut self.0.deny);
        list.by_program.insert(entry.clone());
        list.entries.insert(entry);
        Ok(self)
    }

    /// Sets `proxy.peers`: the other proxies of the cluster, each as `host:port` or as the URL of its `Proxy::service`.
    pub fn set_peers(&mut self, peers: Vec<String>) -> &mut Self {
        if let NodeConfig::Proxy(proxy) = &mut self.0.base {
            proxy.peers = peers;
        }
        self
    }

    /// Sets `proxy.dial_needs_grant`: whether the program and the visitors of sites and ports need a grant.
    pub fn set_dial_needs_grant(&mut self, needs_grant: bool) -> &mut Self {
        if let NodeConfig::Proxy(proxy) = &mut self.0.base {
            proxy.dial_needs_grant = needs_grant;
        }
        self
    }

    /// Sets `agent.end_revoked`: whether an agent ends the streams that it no longer allows at once, and not after 60 s.
    /// A proxy always does.
    pub fn set_end_revoked(&mut self, ends: bool) -> &mut Self {
        if let NodeConfig::Agent(agent) = &mut self.0.base {
            agent.end_revoked = ends;
        }
        self
    }

    /// Sets `quic.transport`, the transport of outgoing connections.
    pub fn set_transport_mode(&mut self, mode: TransportMode) -> &mut Self {
        self.0.transport.mode = mode;
        self
    }

    /// Sets whether a proxy binds the UDP port of `quic.listen`, as it does by default.
    ///
    /// Without that port, it has no TCP listener for nodes either, unless [`Self::set_websocket_listen`] names an address.
    /// Nodes then connect through `Proxy::service`. A reload does not change this, and reports that `quic.listen` needs a
    /// restart.
    pub fn set_udp_listen(&mut self, listens: bool) -> &mut Self {
        if self.role() == Role::Proxy {
            self.0.transport.udp_listen = listens;
        }
        self
    }

    /// Sets `quic.websocket_listen`. By default, a proxy listens on the TCP port that equals its UDP port.
    pub fn set_websocket_listen(&mut self, listen: WebSocketListen) -> &mut Self {
        self.0.transport.websocket_listen = listen;
        self
    }

    /// Sets `quic.http_proxy`. [`TransportSettings::from_variables`] finds the one of an environment.
    pub fn set_http_proxy(&mut self, proxy: Option<HttpProxy>) -> &mut Self {
        self.0.transport.http_proxy = proxy;
        self
    }

    /// Sets `tls.renew`: the agent that renews the node's certificate, or `None` for no renewal.
    pub fn set_signer(&mut self, signer: Option<NodeName>) -> &mut Self {
        self.0.renewal.signer = signer;
        self
    }

    /// Lets this node renew the certificates of the cluster, for `days` each time. Reloads do not change this.
    ///
    /// A proxy answers the renewals of its own clients, so call this at each replica. An agent must have the name in
    /// `tls.renew`, which is `signer` by default.
    pub fn serve_renewals(&mut self, authority: Arc<Authority>, days: u32) -> &mut Self {
        self.0.renewal.serve(authority, days);
        self
    }

    /// Lets a signer use `lifetimes.toml` in this directory, whenever that exists. Blocks.
    #[doc(hidden)]
    pub fn follow_lifetimes(&mut self, authority_dir: &std::path::Path) -> Result<(), String> {
        self.0.renewal.lifetimes = Some(super::LifetimesFile::open(authority_dir)?);
        Ok(())
    }

    /// Lets a signer renew agents for this long after their expiry. Reloads do not change this.
    pub fn set_renewal_grace(&mut self, grace: std::time::Duration) -> &mut Self {
        self.0.renewal.set_grace(grace);
        self
    }

    /// Replaces all settings of the renewal. With the default, renewed certificates are not saved to the files of a
    /// loaded config.
    pub fn set_renewal(&mut self, renewal: RenewalSettings) -> &mut Self {
        self.0.renewal = renewal;
        self
    }

    /// Replaces what an agent offers to developer sessions. The default offers nothing.
    pub fn set_sessions(&mut self, sessions: SessionsConfig) -> &mut Self {
        self.0.sessions = sessions;
        self
    }

    /// Sets `agent.rebalance`: whether this agent moves connections for even shares. `None` follows its proxies.
    pub fn set_rebalance(&mut self, rebalance: Option<bool>) -> &mut Self {
        if let NodeConfig::Agent(agent) = &mut self.0.base {
            agent.rebalance = rebalance;
        }
        self
    }

    /// Sets `proxy.agent_rebalance`, which this proxy announces to agents.
    pub fn set_agent_rebalance(&mut self, rebalance: bool) -> &mut Self {
        if let NodeConfig::Proxy(proxy) = &mut self.0.base {
            proxy.agent_rebalance = rebalance;
        }
        self
    }
}
