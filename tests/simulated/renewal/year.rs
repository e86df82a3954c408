//! A year in the life of a fleet. The wall clocks jump by days, and by hours while a renewal is overdue.

use std::ops::Range;
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{self, NodeId, World};

use super::support::{
    DAY_SECS, DAYS, issue, left, renewals, replace_identity, save, skip_hours, start_agent,
    start_signer,
};

const PROXIES: usize = 2;

/// The days without a signer. The first renewals of all agents are due on the days 16 to 20.
const OUTAGE: Range<i64> = 17..24;

const LIFE_SECS: i64 = DAYS as i64 * DAY_SECS;

#[test]
fn a_year_of_renewals_loses_no_agent() -> Result {
    sim::run("a_year_of_renewals_loses_no_agent", async |world| {
        let proxies = world.start_proxies(PROXIES).await?;
        let signer = start_signer(world).await?;
        let count = world.size(4, 1000);
        let mut agents = Vec::new();
        for number in 0..count {
            let credentials = issue(world, &format!("host-{number}"), DAYS)?;
            agents.push(start_agent(world, credentials).await?);
            world.run_for(Duration::from_secs(10) / count).await;
        }
        let (original, victim) = (agents[0], agents[1]);
        let (mut thief, mut denied) = (None, None);
        for day in 1..=365 {
            match day {
                _ if day == OUTAGE.start => {
                    save(world, signer)?;
                    world.kill(signer);
                }
                _ if day == OUTAGE.end => {
                    ensure!(least_left(world, &agents)? < LIFE_SECS / 4);
                    world.restart(signer).await?;
                }
                50 => agents.push(copy(world, original).await?),
                100 => thief = Some(copy(world, victim).await?),
                140 => {
                    // Until it is denied, the stolen identity is renewed like any copy.
                    let thief = thief.unwrap();
                    ensure!(left(world, thief)? > 0 && world.connections(thief) == PROXIES);
                    replace_identity(world, victim).await?;
                    denied = Some((thief, world.bound(thief)?.credentials().not_after()));
                }
                // The proxies start with their renewed certificates.
                120 | 240 | 364 | 365 => {
                    let proxy = proxies[usize::from(day == 240 || day == 365)];
                    save(world, proxy)?;
                    world.stop(proxy).await?;
                    world.restart(proxy).await?;
                }
                _ => {}
            }
            let connected = |world: &World| world.all_hold(&agents, PROXIES);
            world
                .until(&format!("all connections on day {day}"), connected)
                .await?;
            if OUTAGE.contains(&day) {
                skip_hours(world, 24).await;
            } else {
                let nodes = [&agents[..], &proxies, &[signer]].concat();
                pass_day(world, &nodes).await?;
                let least = least_left(world, &nodes)?;
                ensure!(least > LIFE_SECS / 4, "day {day}: {least} s are left");
            }
            let has_all = |agent: &NodeId| world.connections(*agent) >= PROXIES;
            ensure!(
                agents.iter().all(has_all),
                "a connection was lost on day {day}"
            );
            let has_thief = thief.is_some() && denied.is_none();
            let nodes = agents.len() + usize::from(!OUTAGE.contains(&day)) + usize::from(has_thief);
            let one_each = |world: &World| {
                proxies
                    .iter()
                    .all(|proxy| world.agent_connections(*proxy) == nodes)
            };
            world
                .until(&format!("one session of each agent on day {day}"), one_each)
                .await?;
            if let Some((thief, end)) = denied {
                ensure!(world.connections(thief) == 0, "day {day}");
                ensure!(world.bound(thief)?.credentials().not_after() == end);
            }
        }
        for agent in &agents[2..count as usize] {
            let renewed = renewals(&world.metrics(*agent)?, "ok")?;
            ensure!((17.0..=23.0).contains(&renewed), "{renewed} renewals");
        }
        Ok(())
    })
}

/// Starts another machine with the current certificate and key of `agent`.
async fn copy(world: &mut World, agent: NodeId) -> Result<NodeId> {
    let credentials = world.bound(agent)?.credentials();
    start_agent(world, credentials).await
}

/// Each jump permits one attempt, so that nodes which the signer has throttled need shorter jumps.
async fn pass_day(world: &World, nodes: &[NodeId]) -> Result {
    let mut hours = 24;
    while hours > 1 && least_left(world, nodes)? < LIFE_SECS / 3 {
        skip_hours(world, 1).await;
        hours -= 1;
    }
    skip_hours(world, hours).await;
    Ok(())
}

fn least_left(world: &World, nodes: &[NodeId]) -> Result<i64> {
    nodes
        .iter()
        .try_fold(i64::MAX, |least, node| Ok(least.min(left(world, *node)?)))
}
