//! Runs proxies and agents in the test process, on free ports.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_proto::allow::AllowList;
use node::app::{self, Bound, Parts};
use node::config::{
    AgentConfig, IngressConfig, IngressKind, NodeConfig, ProxyConfig, ServiceConfig,
};
use node::hooks::Hooks;

use crate::Result;
use crate::pki::Pki;
use crate::probe::{self, Metrics};
use crate::services::{self, Service};

/// Returns a loopback address with port 0, for which the system chooses a free port.
#[must_use]
pub fn any_port() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

/// Returns an `http` ingress on a free loopback port.
#[must_use]
pub fn http_ingress() -> IngressConfig {
    IngressConfig::new(any_port(), IngressKind::Http { upstream_ca: None })
}

/// Returns a `tcp` ingress on a free loopback port, which forwards to `target` of `agent`.
///
/// # Errors
/// If the agent or the target is invalid.
pub fn tcp_ingress(agent: &str, target: &str) -> Result<IngressConfig> {
    let kind = IngressKind::Tcp {
        agent: agent.parse()?,
        target: target.parse()?,
    };
    Ok(IngressConfig::new(any_port(), kind))
}

/// Moves an ingress to `port` of all addresses, for every client of a simulated network.
#[must_use]
pub fn exposed(mut ingress: IngressConfig, port: u16) -> IngressConfig {
    ingress.listen = (Ipv4Addr::UNSPECIFIED, port).into();
    ingress.open = true;
    ingress
}

/// Returns the config of a proxy for tests: loopback, free ports, a short drain, and a grant for everyone.
///
/// # Errors
/// If the name is invalid.
pub fn proxy_config(pki: &Pki, name: &str) -> Result<ProxyConfig> {
    let mut config = ProxyConfig::new(pki.issue(Kind::Proxy, name)?, "test".parse()?);
    config.common.quic.listen = any_port();
    config.common.drain_deadline = Duration::from_secs(5);
    config.drain_notice = Duration::ZERO;
    config.grants = vec![crate::access::everyone()?];
    Ok(config)
}

/// Returns the config of an agent for tests, which connects to `proxies` and allows the targets in `allow`.
///
/// # Errors
/// If the name or a rule is invalid.
pub fn agent_config(
    pki: &Pki,
    name: &str,
    proxies: &[SocketAddr],
    allow: &[String],
) -> Result<AgentConfig> {
    let proxies = proxies.iter().map(ToString::to_string).collect();
    let mut config = AgentConfig::new(pki.issue(Kind::Agent, name)?, proxies);
    config.common.drain_deadline = Duration::from_secs(5);
    config.allow = AllowList(
        allow
            .iter()
            .map(|rule| rule.parse())
            .collect::<std::result::Result<_, _>>()?,
    );
    Ok(config)
}

/// Returns a TCP service for the config of an agent.
///
/// # Errors
/// If the name is invalid.
pub fn service(name: &str, address: SocketAddr) -> Result<ServiceConfig> {
    Ok(ServiceConfig {
        name: name.parse()?,
        address: address.to_string().parse()?,
        protocol: mesh_proto::wire::Protocol::Tcp,
    })
}

/// A running node in the test process.
pub struct Node(pub Bound);

impl Node {
    /// Starts a proxy.
    ///
    /// # Errors
    /// If it cannot start.
    pub async fn proxy(config: ProxyConfig) -> Result<Self> {
        Self::proxy_with(config, Hooks::default()).await
    }

    /// Starts a proxy with hooks.
    ///
    /// # Errors
    /// If it cannot start.
    pub async fn proxy_with(config: ProxyConfig, hooks: Hooks) -> Result<Self> {
        Self::start(
            NodeConfig::Proxy(Box::new(config)),
            Parts {
                hooks,
                ..Parts::current()
            },
        )
        .await
    }

    /// Starts an agent, which connects in the background.
    ///
    /// # Errors
    /// If it cannot start.
    pub async fn agent(config: AgentConfig) -> Result<Self> {
        Self::agent_with(config, Hooks::default()).await
    }

    /// Starts an agent with hooks.
    ///
    /// # Errors
    /// If it cannot start.
    pub async fn agent_with(config: AgentConfig, hooks: Hooks) -> Result<Self> {
        Self::start(
            NodeConfig::Agent(Box::new(config)),
            Parts {
                hooks,
                ..Parts::current()
            },
        )
        .await
    }

    /// Starts a node with its own runtimes, network and hooks.
    ///
    /// # Errors
    /// If it cannot start.
    pub async fn start(config: NodeConfig, parts: Parts) -> Result<Self> {
        Ok(Self(app::start(config.into(), parts).await?))
    }

    /// Returns the proxy.
    ///
    /// # Errors
    /// If the node is an agent.
    pub fn as_proxy(&self) -> Result<&node::Proxy> {
        self.0.proxy().context("not a proxy")
    }

    /// Returns the address at which agents and users connect to this proxy over QUIC.
    ///
    /// # Errors
    /// If the node is an agent.
    pub fn quic_addr(&self) -> Result<SocketAddr> {
        Ok(self.as_proxy()?.quic_addr())
    }

    /// Returns the address of an ingress of this proxy. `index` starts at 0.
    ///
    /// # Errors
    /// If the node is an agent, or has no such ingress.
    pub fn ingress(&self, index: usize) -> Result<SocketAddr> {
        self.as_proxy()?
            .ingress_addrs()
            .get(index)
            .copied()
            .context("no such ingress")
    }

    /// Returns the current metrics.
    ///
    /// # Errors
    /// Never. The signature is that of `World::metrics`.
    pub fn metrics(&self) -> Result<Metrics> {
        Ok(Metrics::gather(self.0.registry()))
    }

    /// Waits until this proxy has `count` sessions of agents.
    ///
    /// # Errors
    /// After [`probe::PATIENCE`].
    pub async fn agent_connections(&self, count: usize) -> Result {
        let proxy = self.as_proxy()?;
        probe::until(&format!("{count} sessions at {}", proxy.name()), || {
            proxy.agent_connections().len() == count
        })
        .await
    }

    /// Shuts the node down, and returns the number of streams that were open at the drain deadline.
    pub async fn stop(self) -> u64 {
        self.0.shutdown().await
    }
}

/// A proxy and a connected agent `a1` of the cluster `test.example.com`.
pub struct Pair {
    /// The authority of the cluster.
    pub pki: Arc<Pki>,
    /// The proxy `proxy-1`.
    pub proxy: Node,
    /// The agent `a1`.
    pub agent: Node,
}

impl Pair {
    /// Starts both nodes. The agent allows the targets in `allow`. The closures may change the configs.
    ///
    /// # Errors
    /// If a node cannot start, or the agent does not connect.
    pub async fn start_with(
        allow: &[String],
        proxy: impl FnOnce(&mut ProxyConfig),
        agent: impl FnOnce(&mut AgentConfig),
    ) -> Result<Self> {
        Self::start_in(allow, proxy, agent, Parts::current(), Parts::current()).await
    }

    /// As [`Self::start_with`], with the runtimes, network and hooks of each node.
    ///
    /// # Errors
    /// If a node cannot start, or the agent does not connect.
    pub async fn start_in(
        allow: &[String],
        proxy: impl FnOnce(&mut ProxyConfig),
        agent: impl FnOnce(&mut AgentConfig),
        proxy_parts: Parts,
        agent_parts: Parts,
    ) -> Result<Self> {
        let pki = Arc::new(Pki::new("test.example.com")?);
        let mut config = proxy_config(&pki, "proxy-1")?;
        proxy(&mut config);
        let proxy = Node::start(NodeConfig::Proxy(Box::new(config)), proxy_parts).await?;
        let mut config = agent_config(&pki, "a1", &[proxy.quic_addr()?], allow)?;
        agent(&mut config);
        let agent = Node::start(NodeConfig::Agent(Box::new(config)), agent_parts).await?;
        proxy.agent_connections(1).await?;
        Ok(Self { pki, proxy, agent })
    }

    /// Starts both nodes. The proxy has the given ingresses.
    ///
    /// # Errors
    /// If a node cannot start, or the agent does not connect.
    pub async fn start(allow: &[String], ingresses: Vec<IngressConfig>) -> Result<Self> {
        Self::start_with(allow, |config| config.ingresses = ingresses, |_| {}).await
    }

    /// Stops both nodes, the agent first.
    pub async fn stop(self) {
        self.agent.stop().await;
        self.proxy.stop().await;
    }
}

/// A pair whose agent serves an echo through a `tcp` ingress. Tests use it to check that their load or their
/// attacks on a node do not disturb other clients.
pub struct Bystander {
    /// The pair. The ingress of the echo is the first one of the proxy.
    pub pair: Pair,
    /// The echo service.
    pub echo: Service,
}

impl Bystander {
    /// Starts a pair with the default configs, and checks it once.
    ///
    /// # Errors
    /// If a node cannot start, or the first check fails.
    pub async fn start() -> Result<Self> {
        Self::start_with(|_| {}, |_| {}).await
    }

    /// As [`Self::start`]. The closures may change the configs.
    ///
    /// # Errors
    /// If a node cannot start, or the first check fails.
    pub async fn start_with(
        proxy: impl FnOnce(&mut ProxyConfig),
        agent: impl FnOnce(&mut AgentConfig),
    ) -> Result<Self> {
        let echo = Service::echo().await?;
        let ingress = tcp_ingress("a1", &echo.rule())?;
        let proxy = |config: &mut ProxyConfig| {
            config.ingresses.insert(0, ingress);
            proxy(config);
        };
        let pair = Pair::start_with(&[echo.rule()], proxy, agent).await?;
        let bystander = Self { pair, echo };
        bystander.check().await?;
        Ok(bystander)
    }

    /// Returns the address at which agents and users connect to the proxy over QUIC.
    ///
    /// # Errors
    /// Only if the harness has a defect.
    pub fn quic_addr(&self) -> Result<SocketAddr> {
        self.pair.proxy.quic_addr()
    }

    /// Sends a request, and checks that the agent has not reconnected.
    ///
    /// # Errors
    /// If the request fails, or the agent has reconnected.
    pub async fn check(&self) -> Result {
        services::echoes(self.pair.proxy.ingress(0)?, b"undisturbed")
            .await
            .context("a request of the bystander")?;
        let connects = self
            .pair
            .agent
            .metrics()?
            .get("mesh_agent_connects_total{result=\"ok\"}")?;
        ensure!(
            connects.to_bits() == 1f64.to_bits(),
            "the agent has connected {connects} times"
        );
        Ok(())
    }

    /// Stops both nodes.
    pub async fn stop(self) {
        self.pair.stop().await;
    }
}
