//! The builder of a simulated fleet.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future::LocalBoxFuture;
use node::config::Settings;

use super::{AgentPlan, HostId, NodeId, ProxyPlan, World};
use crate::Result;

/// Running proxies and agents.
#[derive(Debug)]
pub struct Fleet {
    /// The proxies, in the order of their starts.
    pub proxies: Vec<NodeId>,
    /// The agents, in the order of their starts.
    pub agents: Vec<NodeId>,
    /// A host without a node.
    pub client: HostId,
}

impl Fleet {
    /// Begins a fleet of this size. By default, each agent has the addresses of all proxies, and nothing is awaited.
    pub fn builder<'a>(proxies: usize, agents: usize) -> FleetBuilder<'a> {
        FleetBuilder {
            proxies,
            agents,
            proxy_settings: None,
            change_proxy: None,
            change_agent: None,
            allow: Vec::new(),
            is_at_first_proxy: false,
            connections: None,
            settle: Duration::ZERO,
        }
    }

    /// Returns the address of a port of the proxy with this index.
    #[must_use]
    pub fn address(&self, world: &World, proxy: usize, port: u16) -> SocketAddr {
        SocketAddr::new(world.net().ip(self.proxies[proxy]), port)
    }
}

type ChangeProxy<'a> = &'a dyn Fn(&mut ProxyPlan) -> Result;
type ChangeAgent<'a> = &'a dyn Fn(&mut AgentPlan) -> Result;

/// A [`Fleet`] before it starts.
#[must_use]
pub struct FleetBuilder<'a> {
    proxies: usize,
    agents: usize,
    proxy_settings: Option<Settings>,
    change_proxy: Option<ChangeProxy<'a>>,
    change_agent: Option<ChangeAgent<'a>>,
    allow: Vec<String>,
    is_at_first_proxy: bool,
    connections: Option<usize>,
    settle: Duration,
}

impl<'a> FleetBuilder<'a> {
    /// Gives each proxy these [`settings`](super::settings).
    pub fn proxy_settings(mut self, settings: Settings) -> Self {
        self.proxy_settings = Some(settings);
        self
    }

    /// Calls `change` before each proxy starts.
    pub fn each_proxy(mut self, change: ChangeProxy<'a>) -> Self {
        self.change_proxy = Some(change);
        self
    }

    /// Calls `change` before each agent starts.
    pub fn each_agent(mut self, change: ChangeAgent<'a>) -> Self {
        self.change_agent = Some(change);
        self
    }

    /// Adds a rule to the allow list of each agent.
    pub fn allow(mut self, rule: &str) -> Self {
        self.allow.push(rule.to_owned());
        self
    }

    /// Connects the agents only to the first proxy, so that dials of the others take a hop. Waits for the connections.
    pub fn at_first_proxy(mut self) -> Self {
        self.is_at_first_proxy = true;
        self.connected(1)
    }

    /// Waits until each agent has `count` connections.
    pub fn connected(mut self, count: usize) -> Self {
        self.connections = Some(count);
        self
    }

    /// Lets this time pass at the end.
    pub fn settle(mut self, time: Duration) -> Self {
        self.settle = time;
        self
    }

    /// Starts the proxies, and then the agents.
    pub fn start(self, world: &'a mut World) -> LocalBoxFuture<'a, Result<Fleet>> {
        Box::pin(async move {
            let proxies = world
                .start_proxies_with(self.proxies, &mut |_, plan| self.plan_proxy(plan))
                .await?;
            let home = proxies.first().filter(|_| self.is_at_first_proxy);
            let home = home.map(|proxy| world.quic_addr(*proxy));
            let agents = world
                .start_agents_with(self.agents, &mut |_, plan| self.plan_agent(plan, home))
                .await?;
            if let Some(count) = self.connections {
                world
                    .until("the agents are connected", |w| w.all_hold(&agents, count))
                    .await?;
            }
            if !self.settle.is_zero() {
                world.run_for(self.settle).await;
            }
            if self.is_at_first_proxy {
                let is_unused = |proxy: &NodeId| world.agent_connections(*proxy) == 0;
                ensure!(
                    proxies[1..].iter().all(is_unused),
                    "an agent has connected to another proxy than the first"
                );
            }
            Ok(Fleet {
                proxies,
                agents,
                client: world.net().add_host("client"),
            })
        })
    }

    fn plan_proxy(&self, plan: &mut ProxyPlan) -> Result {
        if let Some(settings) = &self.proxy_settings {
            plan.load(settings);
        }
        self.change_proxy.map_or(Ok(()), |change| change(plan))
    }

    fn plan_agent(&self, plan: &mut AgentPlan, home: Option<SocketAddr>) -> Result {
        if let Some(home) = home {
            plan.config.proxies = vec![home.to_string()];
            plan.config.connection_count = Some(1);
        }
        plan.allow(&self.allow)?;
        self.change_agent.map_or(Ok(()), |change| change(plan))
    }
}
