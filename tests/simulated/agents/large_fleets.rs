//! Rollouts and outages of fleets that need longer to reconnect than the default deadline of a drain.
//!
//! A low `reconnects_per_second` gives a small fleet the times of a large one.

use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{NodeId, Service, World, echoes, run};
use tokio::time::{Instant, timeout};

use super::support::{Arrivals, SECOND, gauge, stay, wait_until_proxies_know_each_other};
use crate::websocket::support::ECHO;

const AGENTS: usize = 60;

/// The proxies' `reconnects_per_second`. Its mean rate is one a second.
const BUDGET: u32 = 7;

/// The spread of a proxy that has all agents.
const SPREAD: Duration = Duration::from_secs(60);

struct Fleet {
    proxies: Vec<NodeId>,
    agents: Vec<NodeId>,
    arrivals: Vec<Arrivals>,
}

impl Fleet {
    /// Starts the proxies, and agents that each have `count` connections.
    async fn start(world: &mut World, proxies: usize, count: u8) -> Result<Self> {
        let arrivals: Vec<Arrivals> = (0..proxies).map(|_| Arrivals::default()).collect();
        let proxies = world
            .start_proxies_with(proxies, &mut |index, plan| {
                arrivals[index].watch(plan);
                plan.config.reconnects_per_second = BUDGET;
                Ok(())
            })
            .await?;
        wait_until_proxies_know_each_other(world).await;

        let agents = world
            .start_agents_with(AGENTS, &mut |_, plan| {
                plan.config.connection_count = Some(count.into());
                stay(plan);
                plan.allow(&[ECHO.into()])
            })
            .await?;
        for agent in &agents {
            world.serve_loopback(*agent, 7, Service::Echo)?;
        }
        // By then the proxies have announced the current spread.
        world.run_for(70 * SECOND).await;
        ensure!(world.all_hold(&agents, count.into()));
        Ok(Self {
            proxies,
            agents,
            arrivals,
        })
    }

    /// Checks that no proxy has received three times its mean rate for ten seconds. Single seconds vary too much.
    fn check_rates(&self, since: Instant) -> Result {
        for arrivals in &self.arrivals {
            let times = arrivals.since(since);
            let shortest = times.windows(31).map(|run| run[30] - run[0]).min();
            ensure!(
                shortest.is_none_or(|time| time >= 10 * SECOND),
                "30 connections in {shortest:?}"
            );
        }
        Ok(())
    }
}

/// Sends a request to `agent`, and fails if it takes a second.
async fn request(world: &World, proxy: NodeId, agent: NodeId) -> Result {
    let exchange = async { echoes(world.dial(proxy, agent, ECHO).await?, b"x").await };
    timeout(SECOND, exchange).await??;
    Ok(())
}

#[test]
fn a_rollout_keeps_the_rate_and_loses_no_request() -> Result {
    run("a_rollout_keeps_the_rate", async |world| {
        let fleet = Fleet::start(world, 2, 1).await?;
        let mut agents = fleet.agents.iter().cycle();
        let since = Instant::now();
        let mut longest = Duration::ZERO;

        // The second proxy has all agents when it drains.
        for (leaving, staying) in [(0, 1), (1, 0)] {
            let began = Instant::now();
            let drain = tokio::spawn(world.leave(fleet.proxies[leaving])?);
            while !drain.is_finished() {
                for agent in agents.by_ref().take(3) {
                    request(world, fleet.proxies[staying], *agent).await?;
                }
                world.run_for(SECOND).await;
            }
            assert_eq!(drain.await?, 0, "streams were cut");
            assert_eq!(world.agent_connections(fleet.proxies[staying]), AGENTS);
            longest = began.elapsed().max(longest);

            world.restart(fleet.proxies[leaving]).await?;
            world.run_for(15 * SECOND).await;
        }
        // The proxy outlasts the 30 s of a small fleet, and exits when its agents have left.
        ensure!(
            (SPREAD * 3 / 4..SPREAD * 5 / 4).contains(&longest),
            "{longest:?}"
        );
        fleet.check_rates(since)
    })
}

#[test]
fn only_a_default_deadline_grows_and_only_if_agents_can_move() -> Result {
    let name = "only_a_default_deadline_grows";
    for (proxies, is_set, expected) in [(2, false, 125), (2, true, 30), (1, false, 30)] {
        run(name, async |world| {
            let proxy = Fleet::start(world, proxies, u8::try_from(proxies)?)
                .await?
                .proxies[0];
            world.settings(proxy).0.sets_drain_deadline = is_set;
            world.reload(proxy)?;

            let began = usize::try_from(world.unix_time())?;
            let notice = timeout(SECOND, world.proxy(proxy)?.notice()).await;
            ensure!(notice.is_err(), "the notice has ended early");
            let until = gauge(world, proxy, "mesh_drain_deadline_timestamp_seconds")?;
            assert_eq!(until - began, expected);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn all_agents_are_reachable_in_half_the_spread_after_an_outage() -> Result {
    run("reachable_in_half_the_spread", async |world| {
        let fleet = Fleet::start(world, 2, 2).await?;
        for proxy in &fleet.proxies {
            world.kill(*proxy);
        }
        world.run_for(5 * SECOND).await;
        let since = Instant::now();
        for proxy in &fleet.proxies {
            world.restart(*proxy).await?;
        }

        // An agent notices the restart only with its next packet.
        let margin = 8 * SECOND;
        let connections = |world: &World| {
            let proxies = fleet.proxies.iter();
            proxies
                .map(|proxy| world.agent_connections(*proxy))
                .sum::<usize>()
        };
        world.run_for(SPREAD / 2).await;
        ensure!(
            connections(world) <= AGENTS * 9 / 8,
            "{}",
            connections(world)
        );
        world.run_for(margin).await;
        for agent in &fleet.agents {
            request(world, fleet.proxies[0], *agent).await?;
        }

        world.run_for(SPREAD / 2).await;
        ensure!(world.all_hold(&fleet.agents, 2));
        fleet.check_rates(since)
    })
}
