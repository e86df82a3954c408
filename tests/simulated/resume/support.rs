//! A simulated fleet with a user, whose target is a listener of the test.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::sim::{AgentPlan, Fleet, HostId, Link, NodeId, World};
use mesh_proto::grant::{Grant, Permission};
use node::net::{Listener, Network as _};
use tokio::time::timeout;

use super::sockets::Sockets;
use crate::users::{User, addresses};

pub(super) const MS: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);

/// How long the users of a [`Resumable`] try to resume.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// Within this time, both ends of an idle stream detect the death of its proxy.
pub(super) const DETECTION: Duration = Duration::from_secs(25);

pub(super) struct Resumable {
    /// Those that hold the agent come last. The user is connected to the first.
    pub(super) proxies: Vec<NodeId>,
    pub(super) agent: NodeId,
    pub(super) user: User,
    pub(super) user_host: HostId,
    pub(super) target: Target,
}

impl Resumable {
    /// Starts two proxies, and an agent that is connected to both.
    pub(super) async fn start(world: &mut World) -> Result<Self> {
        Self::start_with(world, 2, &|_| Ok(())).await
    }

    pub(super) async fn start_with(
        world: &mut World,
        proxy_count: usize,
        change: &dyn Fn(&mut AgentPlan) -> Result,
    ) -> Result<Self> {
        world.net().set_default_link(Link::latency(10 * MS));
        let target = Target::start(world)?;
        let Fleet {
            mut proxies,
            agents,
            client: user_host,
        } = Fleet::builder(proxy_count, 1)
            .each_proxy(&|plan| {
                plan.config.drain_notice = 5 * SECOND;
                plan.config.grants = vec![grant("user:alice")?];
                Ok(())
            })
            .each_agent(change)
            .allow(&target.address.to_string())
            .settle(20 * SECOND)
            .start(world)
            .await?;
        proxies.sort_by_key(|proxy| world.agent_connections(*proxy));
        let user = target.start_user(world, user_host, &proxies).await?;
        Ok(Self {
            proxies,
            agent: agents[0],
            user,
            user_host,
            target,
        })
    }

    pub(super) async fn open(&self) -> Result<Sockets> {
        self.target.open(&self.user).await
    }

    /// Waits until the agent has accepted at least `count` requests to resume.
    pub(super) async fn until_resumed(&self, world: &World, count: usize) -> Result {
        let has_resumed =
            |w: &World| resumptions(w, self.agent, "ok").is_ok_and(|ok| ok >= count as f64);
        world
            .within(TIMEOUT, "the streams have resumed", has_resumed)
            .await?;
        Ok(())
    }
}

/// A listener on a host of its own.
pub(super) struct Target {
    pub(super) address: SocketAddr,
    pub(super) listener: Box<dyn Listener>,
}

impl Target {
    pub(super) fn start(world: &World) -> Result<Self> {
        let host = world.net().add_host("target");
        let address = SocketAddr::new(world.net().ip(host), 5432);
        let listener = world.net().network(host).listen(address)?;
        Ok(Self { address, listener })
    }

    /// Starts a user with a forward to this target, and waits for its connection to the first of `proxies`.
    pub(super) async fn start_user(
        &self,
        world: &World,
        host: HostId,
        proxies: &[NodeId],
    ) -> Result<User> {
        let forward = format!("0:a-1/{}", self.address);
        let user = User::start(world, host, addresses(world, proxies), &forward)?;
        user.client.set_resume_timeout(TIMEOUT);
        user.client.connected().await?;
        ensure!(user.proxy() == world.name(proxies[0]));
        Ok(user)
    }

    /// Opens a stream, and sends bytes in both directions.
    pub(super) async fn open(&self, user: &User) -> Result<Sockets> {
        let user = user.connect().await?;
        let accepted = timeout(10 * SECOND, self.listener.accept()).await;
        let target = accepted.context("the dial has not reached the target")??;
        let mut sockets = Sockets { user, target };
        sockets.exchange().await?;
        Ok(sockets)
    }

    pub(super) async fn expect_no_connection(&self) -> Result {
        let accepted = timeout(SECOND, self.listener.accept()).await;
        ensure!(accepted.is_err(), "the target has another connection");
        Ok(())
    }
}

/// Returns a grant to dial and to kick.
pub(super) fn grant(who: &str) -> Result<Grant> {
    Ok(Grant {
        who: vec![who.parse()?],
        may: [Permission::Dial, Permission::Admin].into(),
        agents: None,
        targets: None,
    })
}

/// Returns the number of requests to resume that an agent has answered with `result`.
pub(super) fn resumptions(world: &World, agent: NodeId, result: &str) -> Result<f64> {
    let series = format!("mesh_agent_resumptions_total{{result=\"{result}\"}}");
    world.metrics(agent)?.get(&series)
}

pub(super) fn expect_no_request_to_resume(world: &World, agent: NodeId) -> Result {
    let requests = world.metrics(agent)?.sum("mesh_agent_resumptions_total");
    ensure!(requests == 0.0, "the agent received {requests} requests");
    Ok(())
}

pub(super) fn detached_streams(world: &World, agent: NodeId) -> Result<f64> {
    world.metrics(agent)?.get("mesh_agent_detached_streams")
}
