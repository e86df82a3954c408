//! Number of dials until an agent is connected to all proxies, directly and through each kind of load balancer.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::sim::{
    BalancerId, Balancing, Fleet, Link, NodeId, World, run, run_seeded, seeds,
};
use mesh_harness::{Result, depth};

use super::support::{
    MS, SECOND, advertise_nowhere, attempts, connects, gauge, stay, to_count,
    wait_until_proxies_know_each_other,
};

/// Longer than an agent needs to reach ten proxies by chance.
const LONG: Duration = Duration::from_secs(4 * 3600);

/// A balancer, and the agents that dial it.
struct Balanced {
    proxies: Vec<NodeId>,
    agents: Vec<NodeId>,
    balancer: BalancerId,
}

/// Starts proxies behind a balancer, and agents that are configured only with the balancer's address.
async fn behind_balancer(
    world: &mut World,
    proxies: usize,
    agents: usize,
    policy: Balancing,
    reachable: bool,
) -> Result<Balanced> {
    let net = world.net().clone();
    net.set_default_link(Link::latency(10 * MS).jittery(3 * MS));
    let balancer = net.add_balancer(7443, policy);
    let Fleet { proxies, .. } = Fleet::builder(proxies, 0)
        .each_proxy(&|plan| {
            if !reachable {
                advertise_nowhere(plan);
            }
            Ok(())
        })
        .start(world)
        .await?;
    for proxy in &proxies {
        net.add_backend(balancer, world.quic_addr(*proxy));
    }
    wait_until_proxies_know_each_other(world).await;
    let address = net.balancer_address(balancer).to_string();
    let agents = world
        .start_agents_with(agents, &mut |_, plan| {
            plan.config.proxies = vec![address.clone()];
            Ok(())
        })
        .await?;
    Ok(Balanced {
        proxies,
        agents,
        balancer,
    })
}

/// Returns the number of dials of each agent until it is connected to all proxies, whose advertised addresses are
/// reachable.
async fn directed(world: &mut World, count: usize, policy: Balancing) -> Result<Vec<usize>> {
    let fleet = behind_balancer(world, count, 3, policy, true).await?;
    let time = world
        .within(5 * SECOND, "every agent holds every proxy", |w| {
            w.all_hold(&fleet.agents, count)
        })
        .await?;
    // A redundant dial would come late: after a backoff or when a proxy sends its view again.
    world.run_for(100 * SECOND).await;
    ensure!(world.all_hold(&fleet.agents, count), "{time:?}");
    let mut dials = Vec::new();
    for agent in fleet.agents {
        assert_eq!(gauge(world, agent, "mesh_agent_desired_proxies")?, count);
        dials.push(attempts(world, agent)?);
    }
    Ok(dials)
}

/// Returns the number of dials of each agent through the balancer until it is connected to all proxies, and the time
/// until the last agent was. No advertised address is reachable.
async fn through_balancer_alone(
    world: &mut World,
    count: usize,
    agents: usize,
    policy: Balancing,
) -> Result<(Vec<usize>, Duration)> {
    let Balanced {
        proxies,
        agents,
        balancer,
    } = behind_balancer(world, count, agents, policy, false).await?;
    let started = world.elapsed();
    world
        .within(LONG, "every agent holds every proxy", |w| {
            w.all_hold(&agents, count)
        })
        .await?;
    let took = world.elapsed() - started;
    let flows = world.net().balancer_flows(balancer);
    let mut dials = Vec::new();
    for agent in agents {
        let ok = connects(world, agent, "ok")?;
        let duplicate = connects(world, agent, "duplicate")?;
        let timeout = connects(world, agent, "timeout")?;
        assert_eq!(ok, count);
        // Dials to advertised addresses time out, and no other dial fails.
        assert_eq!(attempts(world, agent)?, ok + duplicate + timeout);
        // Each dial uses its own source port, so that the balancer sees a new flow.
        let ip = world.net().ip(agent);
        let clients = flows.iter().map(|(client, _)| *client);
        let own: BTreeSet<_> = clients.filter(|client| client.ip() == ip).collect();
        assert_eq!(own.len(), ok + duplicate, "{own:?}");
        dials.push(ok + duplicate);
    }
    // A duplicate is no lost agent.
    for proxy in proxies {
        let series = "mesh_proxy_agent_disconnects_total{reason=\"closed_by_agent\"}";
        assert_eq!(world.metrics(proxy)?.get(series)?, 0.0);
    }
    Ok((dials, took))
}

/// Expected number of draws until each of `sides` equally likely results has appeared: n times the nth harmonic number.
fn fair_coin(sides: usize) -> f64 {
    let sides = sides as f64;
    let mut drawn = 1.0;
    let mut sum = 0.0;
    while drawn <= sides {
        sum += sides / drawn;
        drawn += 1.0;
    }
    sum
}

/// Four standard deviations of the mean over this number of agents. The standard deviation of one agent is less than
/// n pi / sqrt(6).
fn tolerance(proxies: usize, agents: usize) -> f64 {
    4.0 * 1.283 * proxies as f64 / (agents as f64).sqrt()
}

fn mean(dials: &[usize]) -> f64 {
    dials.iter().sum::<usize>() as f64 / dials.len() as f64
}

const POLICIES: [Balancing; 3] = [
    Balancing::RoundRobin,
    Balancing::FourTuple,
    Balancing::SourceAddress,
];

#[test]
fn no_redundant_dial() -> Result {
    let name = "no_redundant_dial";
    run(name, async |world| {
        let policy = POLICIES[to_count(world.seed() as f64) % 3];
        let dials = directed(world, 4, policy).await?;
        assert_eq!(dials, [4, 4, 4], "{policy:?}");
        Ok(())
    })?;
    // The number of connections comes from the agent's own configuration or from the proxies' announcement.
    run(name, async |world| {
        world.net().set_default_link(Link::latency(10 * MS));
        world
            .start_proxies_with(5, &mut |_, plan| {
                plan.config.agent_connection_count = Some(3);
                Ok(())
            })
            .await?;
        wait_until_proxies_know_each_other(world).await;
        let agents = world
            .start_agents_with(8, &mut |index, plan| {
                plan.config.connection_count = [None, Some(0), Some(1), Some(2)][index % 4];
                stay(plan);
                Ok(())
            })
            .await?;
        let wanted = [3, 5, 1, 2];
        world.run_for(100 * SECOND).await;
        for (index, agent) in agents.into_iter().enumerate() {
            let wanted = wanted[index % 4];
            assert_eq!(world.connections(agent), wanted);
            assert_eq!(attempts(world, agent)?, wanted);
            assert_eq!(connects(world, agent, "ok")?, wanted);
        }
        Ok(())
    })
}

#[test]
fn mesh_through_round_robin_lb() -> Result {
    let name = "mesh_through_round_robin_lb";
    for count in depth(vec![3], vec![2, 3, 5, 10]) {
        for policy in POLICIES {
            run(name, async |world| {
                let dials = directed(world, count, policy).await?;
                let most = dials.iter().copied().max();
                assert!(most <= Some(count + 1), "{policy:?}, {count}: {dials:?}");
                Ok(())
            })?;
        }
    }
    // A single agent behind a round-robin balancer reaches all proxies in turn, for even and odd numbers of them.
    for count in [2, 3, 4] {
        run(name, async |world| {
            let policy = Balancing::RoundRobin;
            let (dials, _) = through_balancer_alone(world, count, 1, policy).await?;
            assert!(dials[0] <= count + 1, "{count} proxies: {dials:?} dials");
            Ok(())
        })?;
    }
    for policy in [Balancing::RoundRobin, Balancing::FourTuple] {
        let sizes = [(2, 24), (3, 16), (4, 16), (10, 6)];
        for (count, agents) in sizes.into_iter().take(depth(2, sizes.len())) {
            run(name, async |world| {
                let (dials, _) = through_balancer_alone(world, count, agents, policy).await?;
                let (mean, bound) = (mean(&dials), fair_coin(count) + tolerance(count, agents));
                assert!(mean <= bound, "{policy:?}, {count}: {mean} > {bound}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// With a balancer that always sends a host to the same proxy, an agent cannot reach the others. It must not flood
/// the balancer, and it counts its attempts.
#[test]
fn sticky_balancer_is_not_flooded() -> Result {
    run("sticky_balancer_is_not_flooded", async |world| {
        let policy = Balancing::SourceAddress;
        let fleet = behind_balancer(world, 4, 5, policy, false).await?;
        world
            .until("every agent holds its proxy", |w| {
                w.all_hold(&fleet.agents, 1)
            })
            .await?;
        let count = |world: &World| -> Result<Vec<(usize, usize)>> {
            let of = |agent: &NodeId| {
                let duplicates = connects(world, *agent, "duplicate")?;
                Ok((duplicates, attempts(world, *agent)?))
            };
            fleet.agents.iter().map(of).collect()
        };
        let mut before = count(world)?;
        for minute in 0..world.size(5, 20) {
            world.run_for(60 * SECOND).await;
            let after = count(world)?;
            for (before, after) in before.iter().zip(&after) {
                // Waits of up to 10 s, evenly distributed, and between them three dials of 10 s to advertised
                // addresses.
                let duplicates = after.0 - before.0;
                let attempts = after.1 - before.1;
                assert!((1..30).contains(&duplicates), "{minute}: {duplicates}");
                assert!(attempts < 50, "minute {minute}: {attempts} dials");
            }
            before = after;
        }
        for agent in &fleet.agents {
            assert_eq!(world.connections(*agent), 1);
            assert_eq!(
                connects(world, *agent, "ok")?,
                1,
                "the connection was replaced"
            );
        }
        Ok(())
    })
}

/// Prints how many dials an agent makes until it is connected to all proxies: mean values, with the virtual time until
/// the last agent was done. `MESH_SIM_MESH=2,3,5,10,50 cargo test --test simulated --features full-depth measure_dials_to_mesh -- --nocapture`
/// prints the whole table, here without the times:
///
/// | proxies | agents | directed | round robin alone | 4-tuple alone | fair coin |
/// |---|---|---|---|---|---|
/// | 2 | 60 | 2 | 2.75 | 3.08 | 3.00 |
/// | 3 | 44 | 3 | 4.98 | 4.82 | 5.50 |
/// | 5 | 16 | 5 | 11.00 | 12.38 | 11.42 |
/// | 10 | 4 | 10 | 23.00 | 24.00 | 29.29 |
/// | 50 | 4 | 50 | 157 | 191 | 224.96 |
///
/// "Directed" dials use the advertised addresses of the proxies. "Alone": these cannot be reached, and all dials go
/// through the balancer. "Fair coin" is the expected number for a balancer that chooses at random.
#[cfg_attr(feature = "full-depth", test)]
#[cfg_attr(
    not(feature = "full-depth"),
    expect(dead_code, reason = "runs at full depth")
)]
fn measure_dials_to_mesh() -> Result {
    let counts = std::env::var("MESH_SIM_MESH").unwrap_or_else(|_| "2".into());
    println!("proxies  agents  directed  round robin alone  4-tuple alone  fair coin");
    for count in counts.split(',') {
        let count: usize = count.parse()?;
        let agents = (400 / (count * count)).clamp(4, 60);
        let name = "measure_dials_to_mesh";
        let direct = run_seeded(name, *seeds()?.start(), async |w| {
            directed(w, count, Balancing::FourTuple).await
        })?;
        let alone = |policy| {
            run_seeded(name, *seeds()?.start(), async |w| {
                let (dials, took) = through_balancer_alone(w, count, agents, policy).await?;
                Ok(format!("{:.2} ({took:.0?})", mean(&dials)))
            })
        };
        println!(
            "{count:7}  {agents:6}  {:8.2}  {:>17}  {:>13}  {:9.2}",
            mean(&direct),
            alone(Balancing::RoundRobin)?,
            alone(Balancing::FourTuple)?,
            fair_coin(count),
        );
    }
    Ok(())
}
