//! Proxies that die, freeze, restart or join.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::sim::{Link, NodeId, World, run};
use mesh_harness::{Result, depth};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::support::{MS, SECOND, connects, to_count, wait_until_proxies_know_each_other};

/// A fleet of this size once had four agents that did not reconnect.
const AGENTS: usize = 94;

/// Maximum number of running proxies.
const PROXIES_MAX: usize = 6;

/// Number of stops and starts of proxies in one sequence.
const EVENTS: usize = 12;

/// Time until all agents are connected to all running proxies. A dead proxy is detected within the idle timeout of
/// 15 s, and the backoff is at most 30 s when, as here, the announced spread is shorter. One such wait may be
/// followed by another failed dial of 10 s.
const CONVERGED: Duration = Duration::from_secs(120);

#[test]
fn agents_survive_proxy_loss_and_return() -> Result {
    run("agents_survive_proxy_loss_and_return", async |world| {
        let mut rng = StdRng::seed_from_u64(world.seed());
        let link = Link::latency(15 * MS).jittery(5 * MS).lossy(0.01);
        world.net().set_default_link(link);
        let mut living = world.start_proxies(3).await?;
        let agents = world.start_agents(world.size(5, AGENTS)).await?;
        converge(world, &agents, &living).await?;
        let mut dead: Vec<NodeId> = Vec::new();
        for event in 0..EVENTS {
            happen(world, &mut rng, &mut living, &mut dead).await?;
            // Usually the next event comes before the agents have recovered from this one.
            let pause = rng.random_range(0..40);
            world.run_for(SECOND * pause).await;
            if event % 4 == 3 {
                converge(world, &agents, &living).await?;
            }
        }
        Ok(())
    })
}

/// Stops a proxy in one of three ways, or starts an old or a new one.
async fn happen(
    world: &mut World,
    rng: &mut StdRng,
    living: &mut Vec<NodeId>,
    dead: &mut Vec<NodeId>,
) -> Result {
    let may_die = living.len() > 1;
    let may_be_born = living.len() < PROXIES_MAX;
    if may_die && (!may_be_born || rng.random_bool(0.5)) {
        let proxy = living.swap_remove(rng.random_range(0..living.len()));
        match rng.random_range(0..3) {
            0 => world.kill(proxy),
            1 => {
                world.stop(proxy).await?;
            }
            // It restarts before the agents detect the loss.
            _ => {
                world.kill(proxy);
                world
                    .run_for(rng.random_range(Duration::ZERO..3 * SECOND))
                    .await;
                world.restart(proxy).await?;
                living.push(proxy);
                return Ok(());
            }
        }
        dead.push(proxy);
    } else if !dead.is_empty() && rng.random_bool(0.6) {
        let proxy = dead.swap_remove(rng.random_range(0..dead.len()));
        world.restart(proxy).await?;
        living.push(proxy);
    } else {
        living.extend(world.start_proxies(1).await?);
    }
    Ok(())
}

/// Checks that every agent becomes and stays connected to exactly the running proxies.
async fn converge(world: &World, agents: &[NodeId], living: &[NodeId]) -> Result {
    let meshed = |w: &World| {
        let all_there = living
            .iter()
            .all(|proxy| w.agent_connections(*proxy) == agents.len());
        all_there && w.all_hold(agents, living.len())
    };
    // A proxy whose goodbye was lost counts as alive until the idle timeout.
    let wants = |w: &World, agent: NodeId, series| {
        let metrics = w.metrics(agent).unwrap();
        to_count(metrics.get(series).unwrap()) == living.len()
    };
    world
        .within(CONVERGED, "every agent holds every living proxy", |w| {
            meshed(w)
                && agents.iter().all(|agent| {
                    wants(w, *agent, "mesh_agent_desired_proxies")
                        && wants(w, *agent, "mesh_agent_connected_proxies")
                })
        })
        .await?;
    for _ in 0..5 {
        world.run_for(SECOND).await;
        ensure!(
            meshed(world),
            "an agent lost a connection or made a new one"
        );
    }
    Ok(())
}

#[test]
fn silent_proxy_is_noticed() -> Result {
    let name = "silent_proxy_is_noticed";
    run(name, frozen)?;
    for count in depth(vec![1, 300], vec![1, 100, 300]) {
        run(name, async |world| restarted(world, count).await)?;
    }
    Ok(())
}

/// Agents drop the connection to a frozen proxy within the idle timeout.
async fn frozen(world: &mut World) -> Result {
    world
        .net()
        .set_default_link(Link::latency(10 * MS).jittery(5 * MS));
    let proxies = world.start_proxies(2).await?;
    let agents = world.start_agents(10).await?;
    world
        .until("every agent holds every proxy", |w| w.all_hold(&agents, 2))
        .await?;
    let pause = StdRng::seed_from_u64(world.seed()).random_range(SECOND..10 * SECOND);
    world.run_for(pause).await;
    world.freeze(proxies[0]);
    let mut noticed: BTreeSet<NodeId> = BTreeSet::new();
    let time = world
        .within(15 * SECOND + 100 * MS, "the frozen one is given up", |w| {
            noticed.extend(agents.iter().filter(|agent| w.connections(**agent) == 1));
            noticed.len() == agents.len()
        })
        .await?;
    // One lost keepalive does not end a connection: they are 5 s apart.
    assert!(time > 9 * SECOND, "{time:?}");
    world.thaw(proxies[0]);
    world
        .until("it is back", |w| w.all_hold(&agents, 2))
        .await?;
    for agent in agents {
        assert_eq!(connects(world, agent, "ok")?, 3);
    }
    Ok(())
}

/// With a keepalive interval of 2 s, agents detect a restarted proxy within 3 s, because it answers the keepalive with
/// a stateless reset.
async fn restarted(world: &mut World, count: usize) -> Result {
    world
        .net()
        .set_default_link(Link::latency(10 * MS).jittery(5 * MS));
    let proxies = world.start_proxies(1).await?;
    let mut agents = Vec::new();
    for _ in 0..count {
        let agent = world
            .start_agents_with(1, &mut |_, plan| {
                plan.config.common.quic.keepalive = 2 * SECOND;
                Ok(())
            })
            .await?;
        agents.extend(agent);
        world.run_for(37 * MS).await;
    }
    world
        .until("every agent is connected", |w| w.all_hold(&agents, 1))
        .await?;
    world.run_for(10 * SECOND).await;
    world.kill(proxies[0]);
    world.run_for(200 * MS).await;
    world.restart(proxies[0]).await?;
    let mut noticed = BTreeSet::new();
    world
        .within(3 * SECOND, "every agent has noticed", |w| {
            // An agent that has reconnected has detected the loss, too.
            let has = |agent: &NodeId| {
                w.connections(*agent) == 0 || connects(w, *agent, "ok").unwrap() > 1
            };
            let more: Vec<NodeId> = agents
                .iter()
                .filter(|agent| !noticed.contains(*agent) && has(agent))
                .copied()
                .collect();
            noticed.extend(more);
            noticed.len() == agents.len()
        })
        .await?;
    world
        .within(20 * SECOND, "all are back", |w| {
            w.all_hold(&agents, 1) && w.agent_connections(proxies[0]) == count
        })
        .await?;
    for agent in agents {
        assert_eq!(connects(world, agent, "ok")?, 2);
    }
    Ok(())
}

#[test]
fn dead_proxies_in_the_config_hardly_delay_a_start() -> Result {
    run("dead_proxies_in_the_config", async |world| {
        let proxies = world.start_proxies(3).await?;
        wait_until_proxies_know_each_other(world).await;
        world.kill(proxies[0]);
        world.kill(proxies[1]);

        // The name of an agent determines its first address.
        let agents = world.start_agents(12).await?;
        let have_connected = |world: &World| agents.iter().all(|it| world.connections(*it) > 0);
        world
            .within(3 * SECOND, "connections", have_connected)
            .await?;
        Ok(())
    })
}
