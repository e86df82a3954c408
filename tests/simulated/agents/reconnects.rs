//! Fleets whose nodes lose their connections and reconnect.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::services::pattern;
use mesh_harness::sim::{
    Action, Answer, Balancing, Link, NatConfig, Service, Transport, World, echoes, run, run_seeded,
    seeds,
};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The result of a run: its trace, the virtual time that it took, its packets.
type Traces = (u64, Duration, u64);

/// Runs three proxies and twenty agents with traffic on a bad network. One proxy dies and returns, and one leaves
/// gracefully.
async fn eventful(world: &mut World) -> Result<Traces> {
    let link = Link::latency(15 * MS).jittery(5 * MS).lossy(0.02);
    world.net().set_default_link(link);
    let proxies = world.start_proxies(3).await?;
    let agents = world
        .start_agents_with(20, &mut |_, plan| plan.allow(&["10.0.0.0/8:7".into()]))
        .await?;
    let mut echoing = Vec::new();
    for agent in &agents {
        echoing.push(world.serve(agent, 7, Service::Echo)?);
    }
    world
        .until("every agent is connected to every proxy", |w| {
            w.all_hold(&agents, 3)
        })
        .await?;
    for round in 0..3 {
        for (index, agent) in agents.iter().enumerate() {
            let proxy = proxies[(index + round) % 3];
            let tunnel = world.dial(proxy, *agent, &echoing[index].rule()).await?;
            echoes(tunnel, &pattern(0, 20_000)).await?;
        }
    }
    world.kill(proxies[1]);
    world
        .until("its agents have detected the loss", |w| {
            w.all_hold(&agents, 2)
        })
        .await?;
    world.restart(proxies[1]).await?;
    world
        .until("every agent is connected to every proxy", |w| {
            w.all_hold(&agents, 3)
        })
        .await?;
    world.stop(proxies[2]).await?;
    world.run_for(20 * SECOND).await;
    let net = world.net();
    let packets = net.count(Transport::Udp, Action::Sent);
    Ok((net.trace_hash(), world.elapsed(), packets))
}

#[test]
fn same_seed_same_trace() -> Result {
    let name = "same_seed_same_trace";
    for seed in seeds()? {
        let first = run_seeded(name, seed, eventful)?;
        assert_eq!(first, run_seeded(name, seed, eventful)?, "seed {seed}");
        assert_ne!(first.0, run_seeded(name, seed + 1, eventful)?.0);
    }
    Ok(())
}

#[test]
fn agents_survive_partition_and_loss() -> Result {
    run("agents_survive_partition_and_loss", async |world| {
        world
            .net()
            .set_default_link(Link::latency(20 * MS).lossy(0.02));
        let proxies = world.start_proxies(3).await?;
        let agents = world.start_agents(world.size(20, 200)).await?;
        world
            .until("every agent is connected to every proxy", |w| {
                w.all_hold(&agents, 3)
            })
            .await?;

        let (left, right) = agents.split_at(agents.len() / 2);
        for agent in left {
            world.cut(*agent, proxies[0]);
        }
        world
            .until("half of the agents have lost the first proxy", |w| {
                w.all_hold(left, 2) && w.agent_connections(proxies[0]) == right.len()
            })
            .await?;
        ensure!(
            world.all_hold(right, 3),
            "other agents have lost a proxy too"
        );

        world.net().set_isolated(proxies[1], true);
        world
            .until("all agents have lost the second proxy", |w| {
                w.all_hold(left, 1) && w.all_hold(right, 2)
            })
            .await?;
        world.net().heal_all();
        let took = world
            .within(120 * SECOND, "all agents are connected again", |w| {
                w.all_hold(&agents, 3)
            })
            .await?;
        for proxy in &proxies {
            assert_eq!(world.agent_connections(*proxy), agents.len());
        }
        println!("all agents were connected again after {took:?}");
        Ok(())
    })
}

#[test]
fn rebound_nat_keeps_the_connection() -> Result {
    run("rebound_nat_keeps_the_connection", async |world| {
        let nat = world.net().add_nat(NatConfig::default());
        let proxies = world.start_proxies(1).await?;
        let agents = world
            .start_agents_with(3, &mut |_, plan| {
                plan.behind = Some(nat);
                plan.allow(&["127.0.0.1:7".into()])
            })
            .await?;
        let host = agents[0];
        world.serve_loopback(host, 7, Service::Echo)?;
        world
            .until("all agents are connected", |w| w.all_hold(&agents, 1))
            .await?;
        for round in 0..4 {
            if round % 2 == 0 {
                world.net().rebind_nat(nat);
            } else {
                world.net().flush_nat(nat);
            }
            // The proxy learns the new address from the agent's next keep-alive.
            world.run_for(10 * SECOND).await;
            let tunnel = world.dial(proxies[0], host, "127.0.0.1:7").await?;
            echoes(tunnel, &pattern(0, 100_000)).await?;
        }
        for agent in agents {
            let metrics = world.metrics(agent)?;
            assert_eq!(
                metrics.get("mesh_agent_connects_total{result=\"ok\"}")?,
                1.0
            );
        }
        Ok(())
    })
}

#[test]
fn balancer_behind_a_name_spreads_the_agents() -> Result {
    run("balancer_behind_a_name_spreads_the_agents", async |world| {
        let proxies = world.start_proxies(3).await?;
        let net = world.net().clone();
        let balancer = net.add_balancer(7443, Balancing::FourTuple);
        for proxy in &proxies {
            net.add_backend(balancer, world.quic_addr(*proxy));
        }
        let address = net.balancer_address(balancer).ip();
        net.set_name("lb.example.com", Answer::Addresses(vec![address]));
        let nat = net.add_nat(NatConfig::default());
        let agents = world
            .start_agents_with(30, &mut |_, plan| {
                plan.behind = Some(nat);
                plan.config.proxies = vec!["lb.example.com:7443".into()];
                plan.config.connection_count = Some(1);
                Ok(())
            })
            .await?;
        world
            .until("all agents are connected", |w| w.all_hold(&agents, 1))
            .await?;
        let sessions: Vec<usize> = proxies
            .iter()
            .map(|proxy| world.agent_connections(*proxy))
            .collect();
        assert!(sessions.iter().all(|count| *count >= 3), "{sessions:?}");

        // The balancer still selects a dead backend until it is removed.
        world.kill(proxies[0]);
        net.remove_backend(balancer, world.quic_addr(proxies[0]));
        world
            .until("its agents have moved to the other proxies", |w| {
                w.all_hold(&agents, 1)
                    && w.agent_connections(proxies[1]) + w.agent_connections(proxies[2]) == 30
            })
            .await?;
        world.run_for(60 * SECOND).await;
        assert!(
            world.all_hold(&agents, 1),
            "keep-alives hold the mappings open"
        );
        Ok(())
    })
}

#[test]
fn both_address_families_lead_to_one_proxy() -> Result {
    run("both_address_families_lead_to_one_proxy", async |world| {
        let proxies = world
            .start_proxies_with(1, &mut |_, plan| {
                plan.config.common.quic.listen = "[::]:7443".parse()?;
                Ok(())
            })
            .await?;
        let addresses: Vec<String> = world
            .net()
            .ips(proxies[0])
            .into_iter()
            .map(|ip| SocketAddr::new(ip, 7443).to_string())
            .collect();
        assert_eq!(addresses.len(), 2);
        let agents = world
            .start_agents_with(1, &mut |_, plan| {
                plan.config.proxies = addresses.clone();
                Ok(())
            })
            .await?;
        world
            .until("one proxy, once", |w| {
                w.agent_connections(proxies[0]) == 1 && w.all_hold(&agents, 1)
            })
            .await?;
        world.run_for(60 * SECOND).await;
        assert_eq!(world.agent_connections(proxies[0]), 1);
        Ok(())
    })
}
