//! New generations of proxies, canaries, and graceful shutdowns of proxies.

use std::time::Duration;

use mesh_harness::sim::{Link, NodeId, World, run};
use mesh_harness::{Result, depth};
use mesh_proto::Generation;
use tokio::task::JoinHandle;

use super::support::{MS, SECOND, attempts, stay, wait_until_proxies_know_each_other};

/// The default of `proxy.drain_deadline`.
const DRAIN_DEADLINE: Duration = Duration::from_secs(30);

/// Time that a node needs to close its connections after the drain.
const GOODBYE: Duration = Duration::from_secs(3);

/// Returns the connection counts of the agents; 0 means a connection to every proxy. `pool_model::rollout` in `mesh-proto`
/// has all counts at each depth.
fn counts() -> Vec<u32> {
    depth(vec![2], vec![0, 1, 2])
}

/// Connections that an agent with this count keeps to this number of proxies.
fn wanted(count: u32, proxies: usize) -> usize {
    match count {
        0 => proxies,
        count => proxies.min(count as usize),
    }
}

async fn start_generation(world: &mut World, generation: u64, count: usize) -> Result<Vec<NodeId>> {
    world
        .start_proxies_with(count, &mut |_, plan| {
            plan.config.group = "blue".parse()?;
            plan.config.generation = Generation(generation);
            Ok(())
        })
        .await
}

/// Starts a fleet of the first generation, and waits until every agent has its connections.
async fn start(
    world: &mut World,
    proxies: usize,
    count: u32,
) -> Result<(Vec<NodeId>, Vec<NodeId>)> {
    world
        .net()
        .set_default_link(Link::latency(10 * MS).jittery(3 * MS));
    let proxies = start_generation(world, 1, proxies).await?;
    wait_until_proxies_know_each_other(world).await;
    let agents = world
        .start_agents_with(world.size(4, 20), &mut |_, plan| {
            plan.config.connection_count = Some(count);
            stay(plan);
            Ok(())
        })
        .await?;
    let wanted = wanted(count, proxies.len());
    world
        .until("every agent is connected", |w| w.all_hold(&agents, wanted))
        .await?;
    world.run_for(40 * SECOND).await;
    Ok((proxies, agents))
}

/// Limits for the number of connections of each agent at any time.
struct Bounds {
    least: usize,
    most: usize,
}

impl Bounds {
    fn check(&self, world: &World, agents: &[NodeId]) {
        for agent in agents {
            let held = world.connections(*agent);
            assert!(
                (self.least..=self.most).contains(&held),
                "{:?}: {} holds {held} connections, not {} to {}",
                world.elapsed(),
                world.name(*agent),
                self.least,
                self.most
            );
        }
    }

    /// Waits until `condition` holds, and checks the limits every 50 ms.
    async fn until(
        &self,
        world: &World,
        agents: &[NodeId],
        within: Duration,
        what: &str,
        mut condition: impl FnMut(&World) -> bool,
    ) -> Result<Duration> {
        world
            .within(within, what, |w| {
                self.check(w, agents);
                condition(w)
            })
            .await
    }

    async fn hold_for(&self, world: &World, agents: &[NodeId], time: Duration) -> Result {
        let end = world.elapsed() + time;
        self.until(world, agents, time + SECOND, "time to pass", |w| {
            w.elapsed() >= end
        })
        .await
        .map(drop)
    }
}

fn agent_connections(world: &World, proxies: &[NodeId]) -> usize {
    proxies
        .iter()
        .map(|proxy| world.agent_connections(*proxy))
        .sum()
}

fn leave(world: &mut World, proxies: &[NodeId]) -> Result<Vec<JoinHandle<u64>>> {
    let leave = |proxy: &NodeId| Ok(tokio::spawn(world.leave(*proxy)?));
    proxies.iter().map(leave).collect()
}

fn all_finished(leaving: &[JoinHandle<u64>]) -> bool {
    leaving.iter().all(JoinHandle::is_finished)
}

#[test]
fn new_generation_drains_the_old() -> Result {
    let name = "new_generation_drains_the_old";
    for count in counts() {
        run(name, async |world| new_runs_beside_old(world, count).await)?;
        run(name, async |world| old_drain_at_once(world, count).await)?;
        run(name, async |world| one_by_one(world, count).await)?;
    }
    Ok(())
}

/// The new generation runs beside the old one: agents connect to it before they disconnect from the old one.
async fn new_runs_beside_old(world: &mut World, count: u32) -> Result {
    let (old, agents) = start(world, 3, count).await?;
    let wanted = wanted(count, 3);
    let new = start_generation(world, 2, 3).await?;
    // An agent makes all its new connections before it closes the first old one, and no more than that.
    let bounds = Bounds {
        least: wanted,
        most: 2 * wanted,
    };
    let what = "the agents have left the old generation";
    bounds
        .until(world, &agents, DRAIN_DEADLINE, what, |w| {
            agent_connections(w, &old) == 0 && w.all_hold(&agents, wanted)
        })
        .await?;
    assert_eq!(agent_connections(world, &new), agents.len() * wanted);
    // The old proxies have no sessions left, so they wait only for the drain notice.
    let bounds = Bounds {
        least: wanted,
        most: wanted,
    };
    let leaving = leave(world, &old)?;
    let what = "the old proxies have stopped";
    bounds
        .until(world, &agents, DRAIN_DEADLINE + GOODBYE, what, |_| {
            all_finished(&leaving)
        })
        .await?;
    bounds.hold_for(world, &agents, 200 * SECOND).await?;
    for agent in agents {
        assert_eq!(attempts(world, agent)?, 2 * wanted, "redundant dials");
    }
    Ok(())
}

/// The old proxies drain as soon as the new ones run.
async fn old_drain_at_once(world: &mut World, count: u32) -> Result {
    let (old, agents) = start(world, 3, count).await?;
    let wanted = wanted(count, 3);
    let new = start_generation(world, 2, 3).await?;
    let leaving = leave(world, &old)?;
    let bounds = Bounds {
        least: wanted,
        most: 2 * wanted,
    };
    let what = "the old proxies have stopped";
    bounds
        .until(world, &agents, DRAIN_DEADLINE + GOODBYE, what, |_| {
            all_finished(&leaving)
        })
        .await?;
    assert_eq!(agent_connections(world, &new), agents.len() * wanted);
    for leaving in leaving {
        assert_eq!(leaving.await?, 0, "streams were cut");
    }
    let bounds = Bounds {
        least: wanted,
        most: wanted,
    };
    bounds.hold_for(world, &agents, 60 * SECOND).await
}

/// A rolling deployment: start a new proxy, stop an old one, repeat.
async fn one_by_one(world: &mut World, count: u32) -> Result {
    let (old, agents) = start(world, 3, count).await?;
    let mut before = wanted(count, 3);
    for (index, proxy) in old.iter().enumerate() {
        start_generation(world, 2, 1).await?;
        // Agents want only the new generation. They keep old connections as long as the old generation has more proxies, and
        // close them after that.
        let (new, old) = (index + 1, old.len() - index);
        let after = if new < old {
            before
        } else {
            wanted(count, new)
        };
        let bounds = Bounds {
            least: before.min(after),
            most: before + wanted(count, new),
        };
        bounds.hold_for(world, &agents, 2 * SECOND).await?;
        let leaving = leave(world, &[*proxy])?;
        let what = "the old proxy has stopped";
        bounds
            .until(world, &agents, DRAIN_DEADLINE + GOODBYE, what, |_| {
                all_finished(&leaving)
            })
            .await?;
        for leaving in leaving {
            assert_eq!(leaving.await?, 0, "streams were cut");
        }
        bounds.hold_for(world, &agents, 10 * SECOND).await?;
        before = after;
    }
    let wanted = wanted(count, 3);
    assert!(world.all_hold(&agents, wanted));
    assert_eq!(
        agent_connections(world, &world.proxies()[3..]),
        agents.len() * wanted
    );
    Ok(())
}

#[test]
fn canary_generation_keeps_the_old() -> Result {
    let name = "canary_generation_keeps_the_old";
    for count in counts() {
        run(name, async |world| canary(world, count, false).await)?;
        run(name, async |world| canary(world, count, true).await)?;
    }
    Ok(())
}

async fn canary(world: &mut World, count: u32, is_good: bool) -> Result {
    let (mut old, agents) = start(world, 4, count).await?;
    let held = wanted(count, 4);
    let canary = start_generation(world, 2, 1).await?;
    let bounds = Bounds {
        least: held,
        most: held + 1,
    };
    // All agents connect to the canary and keep their connections to the old generation.
    bounds
        .hold_for(world, &agents, world.size(200, 600) * SECOND)
        .await?;
    assert_eq!(agent_connections(world, &canary), agents.len());
    assert_eq!(agent_connections(world, &old), agents.len() * held);
    if !is_good {
        let leaving = leave(world, &canary)?;
        let what = "the canary has stopped";
        bounds
            .until(world, &agents, DRAIN_DEADLINE + GOODBYE, what, |_| {
                all_finished(&leaving)
            })
            .await?;
        bounds.hold_for(world, &agents, 60 * SECOND).await?;
        assert_eq!(agent_connections(world, &old), agents.len() * held);
        for agent in agents {
            assert_eq!(attempts(world, agent)?, held + 1, "redundant dials");
        }
        return Ok(());
    }
    // An old proxy drains: its agents disconnect from it alone.
    let first = old.remove(0);
    let theirs = world.agent_connections(first);
    let leaving = leave(world, &[first])?;
    let bounds = Bounds {
        least: held,
        most: held + 1,
    };
    let what = "the old proxy has stopped";
    bounds
        .until(world, &agents, DRAIN_DEADLINE + GOODBYE, what, |_| {
            all_finished(&leaving)
        })
        .await?;
    assert_eq!(agent_connections(world, &old), agents.len() * held - theirs);
    // The rest of the new generation starts, and the agents disconnect from the old one.
    let rest = start_generation(world, 2, 3).await?;
    let bounds = Bounds {
        least: held,
        most: 2 * held,
    };
    let what = "the agents have left the old generation";
    bounds
        .until(world, &agents, DRAIN_DEADLINE, what, |w| {
            agent_connections(w, &old) == 0 && w.all_hold(&agents, held)
        })
        .await?;
    assert_eq!(
        agent_connections(world, &canary) + agent_connections(world, &rest),
        agents.len() * held
    );
    Ok(())
}
