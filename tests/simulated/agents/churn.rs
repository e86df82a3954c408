//! Short requests during rolling restarts of the proxies.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::services::pattern;
use mesh_harness::sim::{Link, NodeId, Service, World, echoes, run};
use node::Dialer;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::support::{MS, SECOND, gauge};

/// Connection count of each agent; 0 means a connection to every proxy.
const COUNTS: [u32; 4] = [0, 0, 2, 2];

/// Proxies through which users can dial an agent, as a load balancer with health checks would know them.
#[derive(Clone, Default)]
struct ReachableProxies(Arc<Mutex<Vec<(NodeId, Dialer)>>>);

impl ReachableProxies {
    fn with<T>(&self, act: impl FnOnce(&mut Vec<(NodeId, Dialer)>) -> T) -> T {
        act(&mut self.0.lock())
    }

    /// Adds the proxies that have a session of this agent.
    fn add(&self, world: &World, agent: NodeId, proxies: &[NodeId]) -> Result {
        for proxy in proxies {
            let name = world.name(agent);
            let sessions = world.proxy(*proxy)?.agent_connections();
            let is_held = sessions.iter().any(|it| it.agent.as_str() == name);
            if is_held && !self.with(|reachable| reachable.iter().any(|(entry, _)| entry == proxy))
            {
                let dialer = world.proxy(*proxy)?.dialer(name)?;
                self.with(|reachable| reachable.push((*proxy, dialer)));
            }
        }
        Ok(())
    }

    fn remove(&self, proxy: NodeId) {
        self.with(|reachable| reachable.retain(|(entry, _)| *entry != proxy));
    }
}

/// Sends one request after the other until `stop`, each in its own tunnel. Returns the number of requests.
async fn user(
    reachable: ReachableProxies,
    target: String,
    seed: u64,
    stop: CancellationToken,
) -> Result<usize> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut requests = 0;
    while !stop.is_cancelled() {
        let dialer = reachable.with(|reachable| {
            let index = rng.random_range(0..reachable.len().max(1));
            reachable.get(index).map(|(_, dialer)| dialer.clone())
        });
        let dialer = dialer.context("no proxy holds the agent")?;
        let bytes = pattern(requests, rng.random_range(1..4000));
        let what = || format!("request {requests}");
        let tunnel = dialer.dial(&target).await.with_context(what)?;
        echoes(tunnel, &bytes).await.with_context(what)?;
        requests += 1;
        let pause = rng.random_range(Duration::ZERO..2 * SECOND);
        tokio::time::sleep(pause).await;
    }
    Ok(usize::try_from(requests)?)
}

#[test]
fn short_request_churn() -> Result {
    run("short_request_churn", churn)
}

async fn churn(world: &mut World) -> Result {
    world
        .net()
        .set_default_link(Link::latency(10 * MS).jittery(5 * MS).lossy(0.005));
    let proxies = world.start_proxies(3).await?;
    let agents = world
        .start_agents_with(COUNTS.len(), &mut |index, plan| {
            plan.config.connection_count = Some(COUNTS[index]);
            plan.allow(&["10.0.0.0/8:7".into()])
        })
        .await?;
    let mut rng = StdRng::seed_from_u64(world.seed());
    let settled = |w: &World| {
        let wanted = [3, 3, 2, 2];
        let all = agents.iter().zip(wanted);
        all.into_iter()
            .all(|(agent, wanted)| w.connections(*agent) == wanted)
    };
    world.until("every agent is connected", settled).await?;
    let (began, stop) = (world.elapsed(), CancellationToken::new());
    let mut users = JoinSet::new();
    let mut reachable = Vec::new();
    for agent in &agents {
        let echo = world.serve(*agent, 7, Service::Echo)?;
        let its = ReachableProxies::default();
        its.add(world, *agent, &proxies)?;
        users.spawn(user(its.clone(), echo.rule(), rng.random(), stop.clone()));
        reachable.push(its);
    }
    for proxy in proxies.iter().cycle().take(world.size(3, 18)) {
        let quiet =
            rng.random_range(world.size(10 * SECOND..40 * SECOND, 60 * SECOND..200 * SECOND));
        world.run_for(quiet).await;
        roll(world, &agents, &reachable, *proxy, &mut rng).await?;
        world.until("every agent is connected", settled).await?;
        for (agent, reachable) in agents.iter().zip(&reachable) {
            reachable.add(world, *agent, &proxies)?;
        }
    }
    world.run_for(10 * SECOND).await;
    stop.cancel();
    let mut requests = 0;
    while let Some(user) = users.join_next().await {
        requests += user??;
    }
    // Each agent gets about one request a second.
    let seconds = usize::try_from((world.elapsed() - began).as_secs())?;
    ensure!(
        requests > agents.len() * seconds * 7 / 10,
        "{requests} in {seconds} s"
    );
    for agent in &agents {
        let metrics = world.metrics(*agent)?;
        let all = metrics.sum("mesh_agent_dials_total");
        assert_eq!(all, metrics.get("mesh_agent_dials_total{result=\"ok\"}")?);
        assert_eq!(gauge(world, *agent, "mesh_streams_open")?, 0);
    }
    Ok(())
}

/// Removes a proxy from the user's choice while it drains, as a balancer does, and restarts it.
async fn roll(
    world: &mut World,
    agents: &[NodeId],
    reachable: &[ReachableProxies],
    proxy: NodeId,
    rng: &mut StdRng,
) -> Result {
    let leaving = tokio::spawn(world.leave(proxy)?);
    // The drain notice lasts 5 s.
    let noticed = rng.random_range(Duration::ZERO..4900 * MS);
    world.run_for(noticed).await;
    let others: Vec<NodeId> = world
        .proxies()
        .iter()
        .copied()
        .filter(|it| *it != proxy)
        .collect();
    for (agent, reachable) in agents.iter().zip(reachable) {
        // An agent without another connection is dialled through this proxy as long as it serves.
        reachable.add(world, *agent, &others)?;
        reachable.remove(proxy);
    }
    ensure!(leaving.await? == 0, "streams were cut");
    let pause = rng.random_range(Duration::ZERO..60 * SECOND);
    world.run_for(pause).await;
    for (agent, reachable) in agents.iter().zip(reachable) {
        reachable.add(world, *agent, &others)?;
    }
    world.restart(proxy).await
}
