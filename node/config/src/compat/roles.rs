//! The released views of the settings of a role. They get no new fields.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use certs::{Credentials, Identity};
use mesh_proto::allow::AllowList;
use mesh_proto::grant::Grant;
use mesh_proto::name::{Cluster, Generation, Group, NodeName};

use super::IngressConfig;
use crate::store_url::StoreUrl;
use crate::{
    AdminConfig, AgentBase, AgentKeys, CommonSpec, DuplicateNames, LogConfig, MetricsConfig,
    ProxyBase, ProxyKeys, QuicConfig, RoleBase, ServiceConfig, TrustConfig,
};

/// The configuration of a node, by role.
#[derive(Debug, Clone)]
pub enum NodeConfig {
    /// `role = "proxy"`.
    Proxy(Box<ProxyConfig>),
    /// `role = "agent"`.
    Agent(Box<AgentConfig>),
}

impl NodeConfig {
    /// The settings that both roles have.
    #[must_use]
    pub fn common(&self) -> &CommonConfig {
        match self {
            Self::Proxy(proxy) => &proxy.common,
            Self::Agent(agent) => &agent.common,
        }
    }

    /// As [`Self::common`], to change them.
    pub fn common_mut(&mut self) -> &mut CommonConfig {
        match self {
            Self::Proxy(proxy) => &mut proxy.common,
            Self::Agent(agent) => &mut agent.common,
        }
    }

    /// Returns the view, without ingresses and denied identities.
    pub(super) fn of(base: &RoleBase) -> Self {
        match base.clone() {
            RoleBase::Proxy(proxy) => Self::Proxy(Box::new(ProxyConfig::of(*proxy))),
            RoleBase::Agent(agent) => Self::Agent(Box::new(AgentConfig::of(*agent))),
        }
    }
}

/// The settings that both roles have.
#[derive(Debug, Clone)]
pub struct CommonConfig {
    /// The name of this node; it equals the name in its certificate.
    pub name: NodeName,
    /// The trust domain; it equals the cluster in the certificate.
    pub cluster: Cluster,
    /// The node's identity and the authority that it trusts.
    pub credentials: Arc<Credentials>,
    /// Identities that may not connect to this node, even with a valid certificate.
    pub denied: BTreeSet<Identity>,
    /// QUIC limits and timers.
    pub quic: QuicConfig,
    /// The log filter and format.
    pub log: LogConfig,
    /// The metrics listener, if any.
    pub metrics: Option<MetricsConfig>,
    /// The admin listener, if any.
    pub admin: Option<AdminConfig>,
    /// The time limit for the shutdown after a signal; the node then cuts the remaining streams.
    pub drain_deadline: Duration,
}

impl CommonConfig {
    /// Configures a node with the identity in `credentials` and defaults for all other settings.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>) -> Self {
        Self::of(CommonSpec::new(credentials))
    }

    fn of(spec: CommonSpec) -> Self {
        Self {
            name: spec.name,
            cluster: spec.cluster,
            credentials: spec.credentials,
            quic: spec.quic,
            log: spec.log,
            metrics: spec.metrics,
            admin: spec.admin,
            drain_deadline: spec.drain_deadline,
            denied: BTreeSet::new(),
        }
    }

    fn into_spec(self) -> CommonSpec {
        CommonSpec {
            name: self.name,
            cluster: self.cluster,
            credentials: self.credentials,
            quic: self.quic,
            log: self.log,
            metrics: self.metrics,
            admin: self.admin,
            drain_deadline: self.drain_deadline,
        }
    }
}

/// The configuration of a proxy. `docs/reference/config.md` describes the keys of `[proxy]` in full.
#[derive(Debug, Clone)]
pub struct ProxyConfig {
    /// The deployment that this proxy belongs to; agents compare generations within it.
    pub group: Group,
    /// The rollout number of the deployment; agents move to the highest one.
    pub generation: Generation,
    /// Other proxies of the cluster; one is enough to discover the rest.
    pub peers: Vec<String>,
    /// The longest time that `/readyz` waits for the agents and deny lists of all live peers.
    pub join_deadline: Duration,
    /// The time after a signal in which the proxy still serves while `/readyz` fails.
    pub drain_notice: Duration,
    /// The time limit of a dial, from the user's request to the connected target.
    pub dial_deadline: Duration,
    /// The highest rate at which agents that lost a proxy dial a remaining one.
    pub reconnects_per_second: u32,
    /// The connection count of agents that do not set their own; 0 is every proxy.
    pub agent_connection_count: Option<u32>,
    /// The policy for a second process that connects under an agent's name.
    pub duplicate_names: DuplicateNames,
    /// The agents that should be connected.
    pub expected_agents: BTreeSet<NodeName>,
    /// The directory that keeps the epoch and the QUIC keys across restarts.
    pub state_dir: Option<PathBuf>,
    /// The targets that this proxy dials itself, without an agent.
    pub allow: AllowList,
    /// The settings that both roles have.
    pub common: CommonConfig,
    /// The listeners for users, without those that have keys which [`IngressConfig`] lacks.
    pub ingresses: Vec<IngressConfig>,
    /// Grants, in addition to the defaults of [`mesh_proto::grant`].
    pub grants: Vec<Grant>,
    /// The store of tunnel resources; without it there are none.
    pub store: Option<StoreUrl>,
    /// Other clusters, whose proxies may connect here and may be dialled.
    pub trust: Vec<TrustConfig>,
}

impl ProxyConfig {
    /// Configures a proxy with the identity in `credentials`, no ingress, and defaults for all other
    /// settings.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>, group: Group) -> Self {
        Self::of(ProxyBase {
            group,
            keys: ProxyKeys::default(),
            common: CommonSpec::new(credentials),
            grants: Vec::new(),
            store: None,
            trust: Vec::new(),
        })
    }

    fn of(base: ProxyBase) -> Self {
        Self {
            group: base.group,
            generation: base.keys.generation,
            peers: base.keys.peers,
            join_deadline: base.keys.join_deadline,
            drain_notice: base.keys.drain_notice,
            dial_deadline: base.keys.dial_deadline,
            reconnects_per_second: base.keys.reconnects_per_second,
            agent_connection_count: base.keys.agent_connection_count,
            duplicate_names: base.keys.duplicate_names,
            expected_agents: base.keys.expected_agents,
            state_dir: base.keys.state_dir,
            allow: base.keys.allow,
            common: CommonConfig::of(base.common),
            ingresses: Vec::new(),
            grants: base.grants,
            store: base.store,
            trust: base.trust,
        }
    }

    /// Overrides `keys` with the fields. The caller has taken the ingresses and the denied identities.
    pub(super) fn into_base(self, mut keys: ProxyKeys) -> ProxyBase {
        keys.generation = self.generation;
        keys.peers = self.peers;
        keys.join_deadline = self.join_deadline;
        keys.drain_notice = self.drain_notice;
        keys.dial_deadline = self.dial_deadline;
        keys.reconnects_per_second = self.reconnects_per_second;
        keys.agent_connection_count = self.agent_connection_count;
        keys.duplicate_names = self.duplicate_names;
        keys.expected_agents = self.expected_agents;
        keys.state_dir = self.state_dir;
        keys.allow = self.allow;
        ProxyBase {
            group: self.group,
            keys,
            common: self.common.into_spec(),
            grants: self.grants,
            store: self.store,
            trust: self.trust,
        }
    }
}

/// The configuration of an agent. `docs/reference/config.md` describes the keys of `[agent]` in full.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// A proxy or load balancer to dial first, or several; it announces the other proxies.
    pub proxies: Vec<String>,
    /// The number of proxies to connect to; 0 is every proxy.
    pub connection_count: Option<u32>,
    /// The only targets that this agent may dial.
    pub allow: AllowList,
    /// The settings that both roles have.
    pub common: CommonConfig,
    /// The services that the agent announces.
    pub services: Vec<ServiceConfig>,
}

impl AgentConfig {
    /// Configures an agent with the identity in `credentials` that dials `proxies`. It has no services
    /// and allows no target.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>, proxies: Vec<String>) -> Self {
        Self::of(AgentBase::new(credentials, proxies))
    }

    fn of(base: AgentBase) -> Self {
        Self {
            proxies: base.proxies,
            connection_count: base.keys.connection_count,
            allow: base.keys.allow,
            common: CommonConfig::of(base.common),
            services: base.services,
        }
    }

    /// Overrides `keys` with the fields. The caller has taken the denied identities.
    pub(super) fn into_base(self, mut keys: AgentKeys) -> AgentBase {
        keys.connection_count = self.connection_count;
        keys.allow = self.allow;
        AgentBase {
            proxies: self.proxies,
            keys,
            common: self.common.into_spec(),
            services: self.services,
        }
    }
}
