//! Many agents that lose a proxy at the same time, or learn at the same time that one has returned.

use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Link, NodeId, World, run};
use node::config::QuicConfig;
use tokio::time::Instant;

use super::support::{
    Arrivals, MS, SECOND, attempts, stay, to_count, wait_until_proxies_know_each_other,
};

/// Reconnects per second that each proxy allows for a thousand agents.
const BUDGET: usize = 40;

/// The budget of a small herd. It spreads 60 agents over a minute, as [`BUDGET`] does a thousand.
const BUDGET_MIN: usize = 7;

/// Longer than the agents need to recover from a dead proxy.
const LONG: Duration = Duration::from_secs(300);

/// Number of agents, which `MESH_SIM_HERD` overrides.
fn size(world: &World) -> Result<usize> {
    Ok(match std::env::var("MESH_SIM_HERD") {
        Ok(text) => text.parse()?,
        Err(_) => world.size(60, 1000),
    })
}

/// Agents, and proxies with a reconnect budget, in a settled state.
struct Herd {
    agents: Vec<NodeId>,
    proxies: Vec<NodeId>,
    arrivals: Vec<Arrivals>,
    budget: usize,
    /// Handshakes that each proxy had refused when the fleet was settled, or after its restart.
    refused: Vec<usize>,
}

impl Herd {
    /// Each agent keeps connections to `count` proxies; 0 means all of them.
    async fn start(world: &mut World, proxies: usize, count: u32) -> Result<Self> {
        let size = size(world)?;
        // The budget is proportional to the number of agents, so that the time to reconnect is the same.
        let budget = (BUDGET * size).div_ceil(1000).max(BUDGET_MIN);
        world
            .net()
            .set_default_link(Link::latency(10 * MS).jittery(5 * MS));
        let arrivals: Vec<Arrivals> = (0..proxies).map(|_| Arrivals::default()).collect();
        let proxies = world
            .start_proxies_with(proxies, &mut |index, plan| {
                arrivals[index].watch(plan);
                plan.config.reconnects_per_second = u32::try_from(budget)?;
                // The limit is high enough that proxies do not require address validation from reconnecting agents.
                let quic = &mut plan.config.common.quic;
                quic.handshakes_per_second =
                    quic.handshakes_per_second.max(u32::try_from(2 * budget)?);
                Ok(())
            })
            .await?;
        wait_until_proxies_know_each_other(world).await;
        let mut agents = Vec::new();
        while agents.len() < size {
            if !agents.is_empty() {
                // A proxy limits the number of concurrent handshakes from addresses that are not validated.
                world.run_for(5 * SECOND).await;
            }
            let some = (size - agents.len()).min(1000);
            let started = world
                .start_agents_with(some, &mut |_, plan| {
                    plan.config.connection_count = Some(count);
                    stay(plan);
                    Ok(())
                })
                .await?;
            agents.extend(started);
        }
        let wanted = match count {
            0 => proxies.len(),
            count => usize::try_from(count)?,
        };
        world
            .until("every agent is connected", |w| w.all_hold(&agents, wanted))
            .await?;
        let mut dials = 0;
        for agent in &agents {
            dials += attempts(world, *agent)?;
        }
        // In a large herd, a few dials fail because all proxies are busy.
        let most = wanted * size + if size > 1000 { size / 100 } else { 0 };
        ensure!(dials <= most, "{dials} dials, expected at most {most}");
        // By then the proxies have announced the current reconnect spread.
        world.run_for(61 * SECOND).await;
        let refused = proxies.iter().map(|it| refused(world, *it)).collect();
        Ok(Self {
            refused,
            agents,
            proxies,
            arrivals,
            budget,
        })
    }

    /// Kills a proxy, and waits until all its agents have detected the loss.
    async fn kill(&self, world: &mut World, proxy: usize) -> Result {
        let held: usize = self.held(world);
        let lost = world.agent_connections(self.proxies[proxy]);
        world.kill(self.proxies[proxy]);
        world
            .within(16 * SECOND, "the death is noticed", |w| self.held(w) < held)
            .await?;
        ensure!(lost > 0, "the proxy had no sessions");
        world.run_for(16 * SECOND).await;
        Ok(())
    }

    /// Restarts a proxy that agents probe. A probe that gives up just then counts as an abandoned handshake, so this
    /// waits until the running probes have ended.
    async fn restart(&mut self, world: &mut World, proxy: usize) -> Result {
        let id = self.proxies[proxy];
        world.restart(id).await?;
        world.run_for(QuicConfig::default().handshake_timeout).await;

        let series = r#"mesh_proxy_handshakes_refused_total{reason="abandoned"}"#;
        let abandoned = to_count(world.metrics(id)?.get(series)?);
        ensure!(abandoned <= self.budget, "{abandoned} were abandoned");
        self.refused[proxy] = abandoned;
        Ok(())
    }

    fn held(&self, world: &World) -> usize {
        let held = |agent: &NodeId| world.connections(*agent);
        self.agents.iter().map(held).sum()
    }

    /// Waits until every agent has `wanted` connections, and checks that the arrivals since `since` stayed within the
    /// budget at every proxy in every second.
    async fn check_reconnects(
        &self,
        world: &World,
        what: &str,
        since: Instant,
        wanted: usize,
    ) -> Result {
        world
            .within(LONG, what, |w| w.all_hold(&self.agents, wanted))
            .await?;
        let sum: usize = self.arrivals.iter().map(|at| at.since(since).len()).sum();
        let most: Vec<usize> = self
            .arrivals
            .iter()
            .map(|arrivals| arrivals.most_in_a_second(since))
            .collect();
        ensure!(
            most.iter().all(|most| *most <= self.budget),
            "{what}: {sum} arrivals, up to {most:?} in a second, not {}",
            self.budget
        );
        Ok(())
    }

    /// Checks that no handshake was refused or aborted since the start or the restart, so that the arrivals include
    /// every attempt.
    fn check_no_refusals(&self, world: &World) {
        for (proxy, before) in self.proxies.iter().zip(&self.refused) {
            let refused = refused(world, *proxy);
            assert!(
                refused <= *before,
                "{refused} handshakes, and {before} at the start or the restart"
            );
        }
    }
}

/// Handshakes that a proxy refused; 0 if it does not run. At the start, when all agents connect at once and proxies
/// require address validation, the two datagrams of a long ClientHello can each get a Retry. The second one then
/// counts as a refused handshake.
fn refused(world: &World, proxy: NodeId) -> usize {
    let metrics = world.metrics(proxy);
    metrics.map_or(0, |it| {
        to_count(it.sum("mesh_proxy_handshakes_refused_total"))
    })
}

#[test]
fn thundering_herd_is_paced() -> Result {
    let name = "thundering_herd_is_paced";
    for (proxies, count) in [(2, 1), (3, 2)] {
        run(name, async |world| moves(world, proxies, count).await)?;
    }
    run(name, full_mesh)
}

/// A proxy dies, and its agents move to the remaining ones.
async fn moves(world: &mut World, proxies: usize, count: u32) -> Result {
    let herd = Herd::start(world, proxies, count).await?;
    let wanted = usize::try_from(count)?;
    let theirs = world.agent_connections(herd.proxies[0]);
    let since = Instant::now();
    herd.kill(world, 0).await?;
    herd.check_reconnects(world, "all have moved", since, wanted)
        .await?;
    // Meanwhile the agents' backoffs for failed proxies expire, and then the dead proxy is forgotten.
    world.run_for(200 * SECOND).await;
    herd.check_reconnects(world, "all stay", since, wanted)
        .await?;
    let arrived: usize = herd.arrivals.iter().map(|at| at.since(since).len()).sum();
    assert!(arrived >= theirs, "{arrived} of {theirs}");
    // A few dials reach a proxy that the agent is connected to, because the dead one is still listed as alive.
    assert!(arrived <= theirs + theirs / 4, "{arrived} of {theirs}");
    herd.check_no_refusals(world);
    Ok(())
}

/// Agents with connections to every proxy cannot move: they do not dial the remaining ones, and reconnect when the
/// proxy returns. The second proxy dies right after that, when the first one has hardly announced its agents.
async fn full_mesh(world: &mut World) -> Result {
    let mut herd = Herd::start(world, 2, 0).await?;
    for proxy in [0, 1] {
        let since = Instant::now();
        herd.kill(world, proxy).await?;
        herd.restart(world, proxy).await?;
        herd.check_reconnects(world, "all are back", since, 2)
            .await?;
        let others = herd.arrivals[1 - proxy].since(since).len();
        assert!(others <= herd.agents.len() / 10, "{others} at the survivor");
        assert!(herd.arrivals[proxy].since(since).len() >= herd.agents.len());
        herd.check_no_refusals(world);
    }
    let since = Instant::now();
    herd.kill(world, 0).await?;
    world.run_for(200 * SECOND).await;
    herd.check_reconnects(world, "the others stay", since, 1)
        .await?;
    herd.check_no_refusals(world);
    Ok(())
}
