//! The simulated world of a scenario: a network with its nodes.

mod enrolment;
mod plans;
mod time;
mod traffic;

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Context as _;
use certs::Kind;
use futures_util::future::LocalBoxFuture;
use node::app::{self, Bound, Parts};
use node::clock::WallClock;
use node::config::{AgentConfig, NodeConfig, ProxyConfig, Settings};
use node::hooks::Hooks;
use node::random::Random;
use node::store::Store;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::plans::{AgentPlan, ProxyPlan};
use super::balancer::mix;
use super::clock::Clock;
use super::network::SimNet;
use super::state::HostId;
use crate::Result;
use crate::pki::Pki;
use crate::probe::Metrics;

/// The cluster of every simulated fleet.
const CLUSTER: &str = "sim.example.com";

/// The UDP and TCP port of simulated proxies.
const QUIC_PORT: u16 = 7443;

/// The maximum UDP payload of simulated nodes, in bytes, which is the limit of the default link.
const MTU: u16 = 1472;

/// The maximum number of streams on each connection of a simulated agent. Quinn allocates memory for each of them, and
/// the default of 4,096 needs 400 KiB for each connection.
const AGENT_STREAMS: u32 = 64;

/// The epoch before the first start of each proxy. It exceeds the time in Unix seconds, so that epochs count starts and
/// the same seed repeats at any time.
const EPOCH: u64 = 5_000_000_000;

/// The epoch of the first start of each proxy, unless [`World::use_clocks_for_epochs`] was called.
pub const FIRST_EPOCH: u64 = EPOCH + 1;

/// A node of the world. It can also be used as the id of its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId {
    index: usize,
    host: HostId,
}

impl From<NodeId> for HostId {
    fn from(node: NodeId) -> Self {
        node.host
    }
}

impl From<&NodeId> for HostId {
    fn from(node: &NodeId) -> Self {
        node.host
    }
}

struct Node {
    name: String,
    settings: Settings,
    hooks: Hooks,
    store: Option<Arc<dyn Store>>,
    clock: Arc<Clock>,
    starts: u64,
    bound: Option<Bound>,
}

/// A simulated network with its nodes.
pub struct World {
    net: SimNet,
    seed: u64,
    started: Instant,
    clock: Clock,
    pki: Pki,
    dir: TempDir,
    nodes: Vec<Node>,
    proxies: Vec<NodeId>,
    /// Whether proxies derive their first epochs from their clocks.
    has_epochs_by_clock: bool,
    agents: usize,
    /// The driver of the network, and the services.
    tasks: JoinSet<()>,
}

impl World {
    /// Creates a world without nodes.
    ///
    /// # Errors
    /// If the directory for the state of proxies cannot be created.
    pub fn new(seed: u64) -> Result<Self> {
        let net = SimNet::empty(seed);
        let mut tasks = JoinSet::new();
        tasks.spawn(net.drive());
        Ok(Self {
            net,
            seed,
            started: Instant::now(),
            clock: Clock::new(Instant::now()),
            pki: Pki::new(CLUSTER)?,
            dir: tempfile::Builder::new().prefix("mesh-sim-").tempdir()?,
            nodes: Vec::new(),
            proxies: Vec::new(),
            has_epochs_by_clock: false,
            agents: 0,
            tasks,
        })
    }

    /// Returns the network.
    #[must_use]
    pub fn net(&self) -> &SimNet {
        &self.net
    }

    /// Returns the seed.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns a size or a duration of the scenario: `large` for seed 1 at full depth, and otherwise `small`. Large
    /// scenarios take too long to run with each seed.
    pub fn size<T>(&self, small: T, large: T) -> T {
        if self.seed == 1 {
            crate::depth(small, large)
        } else {
            small
        }
    }

    /// Returns the name of the cluster.
    #[must_use]
    pub fn cluster(&self) -> &'static str {
        CLUSTER
    }

    /// Returns the certificate authority of the cluster.
    #[must_use]
    pub fn pki(&self) -> &Pki {
        &self.pki
    }

    // ---- nodes
    // The futures are boxed, because each test executable would compile those of an `async fn` again.

    /// Starts `count` proxies, `proxy-1` and so on, each on a new host.
    ///
    /// # Errors
    /// If a proxy cannot start.
    pub async fn start_proxies(&mut self, count: usize) -> Result<Vec<NodeId>> {
        self.start_proxies_with(count, &mut |_, _| Ok(())).await
    }

    /// As [`World::start_proxies`], but calls `change` with the index and the plan of each proxy before it starts.
    ///
    /// # Errors
    /// If a proxy cannot start, or `change` fails.
    pub fn start_proxies_with<'a>(
        &'a mut self,
        count: usize,
        change: &'a mut dyn FnMut(usize, &mut ProxyPlan) -> Result,
    ) -> LocalBoxFuture<'a, Result<Vec<NodeId>>> {
        Box::pin(self.add_proxies(count, change))
    }

    async fn add_proxies(
        &mut self,
        count: usize,
        change: &mut dyn FnMut(usize, &mut ProxyPlan) -> Result,
    ) -> Result<Vec<NodeId>> {
        let mut started = Vec::new();
        for index in 0..count {
            let name = format!("proxy-{}", self.proxies.len() + 1);
            let credentials = self.pki.issue(Kind::Proxy, &name)?;
            let mut config = ProxyConfig::new(credentials, "sim".parse()?);
            config.common.quic.listen = (Ipv4Addr::UNSPECIFIED, QUIC_PORT).into();
            config.common.quic.mtu_max = MTU;
            config.grants = vec![crate::access::everyone()?];
            config.state_dir = Some(self.dir.path().join(&name));
            let host = self.net.add_host(&name);
            let address = SocketAddr::new(self.net.ip(host), QUIC_PORT).to_string();
            config.common.quic.advertise = vec![address];
            config.peers = self
                .proxies
                .iter()
                .map(|proxy| self.quic_addr(*proxy).to_string())
                .collect();
            let mut plan = ProxyPlan {
                settings: config.clone().into(),
                config,
                hooks: Hooks::default(),
                store: None,
            };
            change(index, &mut plan)?;
            if let Some(dir) = &plan.config.state_dir
                && !self.has_epochs_by_clock
                && !dir.exists()
            {
                std::fs::create_dir(dir)?;
                std::fs::write(dir.join("epoch"), format!("{EPOCH}\n"))?;
            }
            plan.settings.0.base = NodeConfig::Proxy(Box::new(plan.config));
            let node = self.add(name, host, plan.settings, plan.hooks);
            self.nodes[node.index].store = plan.store;
            self.build(node).await?;
            self.proxies.push(node);
            started.push(node);
        }
        Ok(started)
    }

    /// Lets new proxies derive their first epochs from their clocks, as on a real host.
    pub fn use_clocks_for_epochs(&mut self) {
        self.has_epochs_by_clock = true;
    }

    /// Starts `count` agents, `a-1` and so on, each on a new host. They have the addresses of all current proxies.
    ///
    /// # Errors
    /// If an agent cannot start.
    pub async fn start_agents(&mut self, count: usize) -> Result<Vec<NodeId>> {
        self.start_agents_with(count, &mut |_, _| Ok(())).await
    }

    /// As [`World::start_agents`], but calls `change` with the index and the plan of each agent before it starts.
    ///
    /// # Errors
    /// If an agent cannot start, or `change` fails.
    pub fn start_agents_with<'a>(
        &'a mut self,
        count: usize,
        change: &'a mut dyn FnMut(usize, &mut AgentPlan) -> Result,
    ) -> LocalBoxFuture<'a, Result<Vec<NodeId>>> {
        Box::pin(self.add_agents(count, change))
    }

    async fn add_agents(
        &mut self,
        count: usize,
        change: &mut dyn FnMut(usize, &mut AgentPlan) -> Result,
    ) -> Result<Vec<NodeId>> {
        let proxies: Vec<String> = self
            .proxies
            .iter()
            .map(|proxy| self.quic_addr(*proxy).to_string())
            .collect();
        let mut started = Vec::new();
        for index in 0..count {
            self.agents += 1;
            let name = format!("a-{}", self.agents);
            let credentials = self.pki.issue(Kind::Agent, &name)?;
            let mut config = AgentConfig::new(credentials, proxies.clone());
            config.common.quic.mtu_max = MTU;
            config.common.quic.streams_max = AGENT_STREAMS;
            let mut plan = AgentPlan {
                settings: config.clone().into(),
                config,
                hooks: Hooks::default(),
                behind: None,
            };
            change(index, &mut plan)?;
            let host = match plan.behind {
                Some(nat) => self.net.add_host_behind(&name, nat),
                None => self.net.add_host(&name),
            };
            plan.settings.0.base = NodeConfig::Agent(Box::new(plan.config));
            let node = self.add(name, host, plan.settings, plan.hooks);
            self.build(node).await?;
            started.push(node);
        }
        Ok(started)
    }

    fn add(&mut self, name: String, host: HostId, settings: Settings, hooks: Hooks) -> NodeId {
        let index = self.nodes.len();
        self.nodes.push(Node {
            name,
            settings,
            hooks,
            store: None,
            clock: Arc::new(self.clock.for_host()),
            starts: 0,
            bound: None,
        });
        NodeId { index, host }
    }

    /// Returns the parts for the next start of a node.
    fn next_parts(&mut self, id: NodeId) -> Parts {
        let network = self.net.network(id.host);
        let node = &mut self.nodes[id.index];
        node.starts += 1;
        Parts {
            network,
            random: Random::seeded(mix(mix(self.seed ^ id.index as u64) ^ node.starts)),
            clock: WallClock::of(node.clock.clone()),
            hooks: node.hooks.clone(),
            store: node.store.clone(),
            ..Parts::current()
        }
    }

    async fn build(&mut self, id: NodeId) -> Result {
        let parts = self.next_parts(id);
        let node = &mut self.nodes[id.index];
        let bound = Box::pin(app::start(node.settings.clone(), parts)).await;
        let bound = bound.with_context(|| format!("cannot start {}", node.name))?;
        node.bound = Some(bound);
        Ok(())
    }

    /// Kills a node. Its sockets disappear without notifying their peers.
    pub fn kill(&mut self, node: NodeId) {
        self.net.kill(node);
        self.nodes[node.index].bound = None;
    }

    /// Restarts a node that was killed or stopped, with the same name, host, config and state directory. Services of
    /// the host are not restarted.
    ///
    /// # Errors
    /// If it cannot start.
    pub async fn restart(&mut self, node: NodeId) -> Result {
        // A stopped node may still have open sockets, which a real process would lose when it exits.
        self.kill(node);
        self.net.revive(node);
        self.build(node).await
    }

    /// Shuts a node down, and returns the number of streams that were open at the drain deadline.
    ///
    /// # Errors
    /// If the node is not running.
    pub async fn stop(&mut self, node: NodeId) -> Result<u64> {
        Ok(self.leave(node)?.await)
    }

    /// As [`World::stop`], but returns a future that the scenario can spawn, to observe the shutdown. The world already
    /// considers the node stopped.
    ///
    /// # Errors
    /// If the node is not running.
    pub fn leave(&mut self, node: NodeId) -> Result<impl Future<Output = u64> + Send + use<>> {
        let bound = self.nodes[node.index].bound.take();
        let bound = bound.context("the node is not running")?;
        Ok(async move { bound.shutdown().await })
    }

    /// Returns the config for the next restart or reload of a node.
    pub fn config(&mut self, node: NodeId) -> &mut NodeConfig {
        &mut self.nodes[node.index].settings.0.base
    }

    /// Takes the settings of a file for the next restart or reload of a proxy, as [`ProxyPlan::load`] does.
    pub fn load(&mut self, proxy: NodeId, file: &Settings) {
        let settings = self.settings(proxy);
        let mut loaded = file.clone();
        if let (NodeConfig::Proxy(own), NodeConfig::Proxy(new)) =
            (&settings.0.base, &mut loaded.0.base)
        {
            plans::keep_place(own, new);
        }
        *settings = loaded;
    }

    /// Returns all settings for the next restart or reload of a node.
    pub fn settings(&mut self, node: NodeId) -> &mut Settings {
        &mut self.nodes[node.index].settings
    }

    /// Returns the hooks for the next restart of a node.
    pub fn hooks(&mut self, node: NodeId) -> &mut Hooks {
        &mut self.nodes[node.index].hooks
    }

    /// Reloads a running node with the config of [`World::config`].
    ///
    /// # Errors
    /// If the node is not running, or rejects the config.
    pub fn reload(&mut self, node: NodeId) -> Result {
        let node = &mut self.nodes[node.index];
        let settings = node.settings.clone();
        let bound = node.bound.as_mut().context("the node is not running")?;
        // As the binary does, which reads its files anew for each reload.
        bound.reload_handle().apply(settings)?;
        Ok(())
    }

    /// Cuts both directions between two nodes.
    pub fn cut(&self, a: NodeId, b: NodeId) {
        self.net.cut(a, b);
    }

    /// Restores both directions between two nodes.
    pub fn heal(&self, a: NodeId, b: NodeId) {
        self.net.heal(a, b);
    }

    /// Freezes a node: see [`SimNet::freeze`].
    pub fn freeze(&self, node: NodeId) {
        self.net.freeze(node);
    }

    /// Resumes a frozen node.
    pub fn thaw(&self, node: NodeId) {
        self.net.thaw(node);
    }

    /// Returns all proxies that were started, running or not.
    #[must_use]
    pub fn proxies(&self) -> &[NodeId] {
        &self.proxies
    }

    /// Returns the name of a node.
    #[must_use]
    pub fn name(&self, node: NodeId) -> &str {
        &self.nodes[node.index].name
    }

    /// Returns a running node.
    ///
    /// # Errors
    /// If the node is not running.
    pub fn bound(&self, node: NodeId) -> Result<&Bound> {
        let node = &self.nodes[node.index];
        let bound = node.bound.as_ref();
        bound.with_context(|| format!("{} is not running", node.name))
    }

    /// Returns a running proxy.
    ///
    /// # Errors
    /// If the node is not running, or is an agent.
    pub fn proxy(&self, node: NodeId) -> Result<&node::Proxy> {
        self.bound(node)?.proxy().context("not a proxy")
    }

    /// Returns the QUIC address of a proxy.
    #[must_use]
    pub fn quic_addr(&self, proxy: NodeId) -> SocketAddr {
        SocketAddr::new(self.net.ip(proxy), QUIC_PORT)
    }

    /// Returns the number of an agent's connections; 0 if it is not running.
    #[must_use]
    pub fn connections(&self, agent: NodeId) -> usize {
        let bound = self.nodes[agent.index].bound.as_ref();
        bound
            .and_then(Bound::agent)
            .map_or(0, |agent| *agent.connected().borrow())
    }

    /// Whether each of these agents has `count` connections.
    #[must_use]
    pub fn all_hold(&self, agents: &[NodeId], count: usize) -> bool {
        agents.iter().all(|agent| self.connections(*agent) == count)
    }

    /// Returns the number of agent sessions of a proxy; 0 if it is not running.
    #[must_use]
    pub fn agent_connections(&self, proxy: NodeId) -> usize {
        self.proxy(proxy)
            .map_or(0, |proxy| proxy.agent_connections().len())
    }

    /// Returns the current metrics of a node.
    ///
    /// # Errors
    /// If the node is not running.
    pub fn metrics(&self, node: NodeId) -> Result<Metrics> {
        Ok(Metrics::gather(self.bound(node)?.registry()))
    }

    // ---- shutdown

    /// Returns a summary of the network's traffic, for the report of a failure.
    #[must_use]
    pub fn report(&self) -> String {
        let mut text = format!(
            "after {:?} of virtual time, trace {:016x}:\n",
            self.elapsed(),
            self.net.trace_hash()
        );
        for ((transport, action), count) in self.net.counts() {
            let _ = writeln!(text, "  {transport:?} {action:?}: {count}");
        }
        for record in self.net.recent() {
            let _ = writeln!(text, "  {record}");
        }
        text
    }

    /// Stops all nodes and tasks immediately.
    pub(super) async fn end(mut self) {
        for node in &mut self.nodes {
            node.bound = None;
        }
        self.tasks.shutdown().await;
    }
}
