//! Agents move connections so that the proxies hold even shares, and use an old generation while the new one is unreachable.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::fleet::{exposed, tcp_ingress};
use mesh_harness::sim::{AgentPlan, Balancing, Link, NodeId, Service, World, echoes, run};
use mesh_proto::Generation;
use node::config::NodeConfig;

use super::support::{
    MS, SECOND, advertise_nowhere, attempts, gauge, stay, wait_until_proxies_know_each_other,
};
use crate::websocket::support::{ECHO, EchoStream};

const MINUTE: Duration = Duration::from_secs(60);

/// The port of each proxy's ingress for the echo service of the first agent.
const INGRESS_PORT: u16 = 9000;

async fn start_proxies(world: &mut World, count: usize) -> Result<Vec<NodeId>> {
    world.net().set_default_link(Link::latency(10 * MS));
    let proxies = world
        .start_proxies_with(count, &mut |_, plan| {
            let ingress = tcp_ingress("a-1", ECHO)?;
            plan.config.ingresses = vec![exposed(ingress, INGRESS_PORT)];
            Ok(())
        })
        .await?;
    wait_until_proxies_know_each_other(world).await;
    Ok(proxies)
}

/// Starts agents with an echo service that know only the address `first`.
async fn start_agents(
    world: &mut World,
    (agents, count): (usize, u32),
    first: SocketAddr,
    change: impl Fn(&mut AgentPlan),
) -> Result<Vec<NodeId>> {
    let agents = world
        .start_agents_with(agents, &mut |_, plan| {
            plan.config.proxies = vec![first.to_string()];
            plan.config.connection_count = Some(count);
            change(plan);
            plan.allow(&[ECHO.into()])
        })
        .await?;
    for agent in &agents {
        world.serve_loopback(*agent, 7, Service::Echo)?;
    }
    world
        .until("every agent is connected", |w| {
            w.all_hold(&agents, count as usize)
        })
        .await?;
    Ok(agents)
}

/// The agents of each proxy, without connections that only finish their streams.
fn shares(world: &World, proxies: &[NodeId]) -> Result<Vec<usize>> {
    let share = |proxy: &NodeId| {
        let status = world.proxy(*proxy)?.reports().status().proxy;
        Ok(status.context("not a proxy")?.agents)
    };
    proxies.iter().map(share).collect()
}

fn ensure_even(shares: &[usize]) -> Result {
    let mean = shares.iter().sum::<usize>() / shares.len();
    let is_even = shares.iter().all(|share| share.abs_diff(mean) <= mean / 3);
    ensure!(is_even, "{shares:?}");
    Ok(())
}

fn imbalance(world: &World, proxy: NodeId) -> Result<Option<String>> {
    let mut problems = world.proxy(proxy)?.reports().status().problems.into_iter();
    let problem = problems.find(|problem| problem.kind_name() == "imbalance");
    Ok(problem.map(|problem| problem.what))
}

/// Connects to the ingress of `proxy` every 20 ms, and sends bytes at once, which cannot be sent twice.
async fn send_for(world: &World, user: NodeId, proxy: NodeId, seconds: u32) -> Result {
    let ingress = SocketAddr::new(world.net().ip(proxy), INGRESS_PORT);
    let requests = (0..50 * seconds).map(async |number| {
        world.run_for(20 * MS * number).await;
        let echoed = echoes(world.connect(user, ingress).await?, b"ping").await;
        echoed.with_context(|| format!("the request at {:?}", world.elapsed()))
    });
    futures_util::future::try_join_all(requests).await.map(drop)
}

#[test]
fn shares_are_even_after_an_update() -> Result {
    run("shares_are_even_after_an_update", async |world| {
        let proxies = start_proxies(world, 4).await?;
        let (first, size) = (world.quic_addr(proxies[0]), world.size(60, 1000));
        start_agents(world, (size, 2), first, |_| ()).await?;
        for proxy in &proxies {
            world.stop(*proxy).await?;
            if let NodeConfig::Proxy(config) = world.config(*proxy) {
                config.generation = Generation(1);
            }
            world.restart(*proxy).await?;
            world.run_for(4 * SECOND).await;
        }
        assert_eq!(world.agent_connections(proxies[3]), 0);
        world.run_for(MINUTE).await;
        let shares = shares(world, &proxies)?;
        assert_eq!(shares.iter().sum::<usize>(), 2 * size);
        ensure_even(&shares)
    })
}

#[test]
fn a_move_breaks_no_stream_and_no_dial() -> Result {
    run("a_move_breaks_no_stream_and_no_dial", async |world| {
        let proxies = start_proxies(world, 3).await?;
        let rank = |proxy: &&NodeId| {
            let name = world.name(**proxy).parse().unwrap();
            mesh_proto::pool::rank(&"a-1".parse().unwrap(), &name)
        };
        let from = *proxies.iter().min_by_key(rank).unwrap();
        let to = *proxies.iter().max_by_key(rank).unwrap();
        let first = world.quic_addr(from);
        let agent = start_agents(world, (1, 1), first, |_| ()).await?[0];
        let mut streams = Vec::new();
        for proxy in &proxies {
            streams.push(EchoStream::new(world.dial(*proxy, agent, ECHO).await?).await?);
        }
        world.run_for(29 * SECOND).await;
        assert_eq!(shares(world, &[from, to])?, [1, 0]);
        let requests = proxies.iter().map(|at| send_for(world, agent, *at, 21));
        futures_util::future::try_join_all(requests).await?;
        assert_eq!(shares(world, &[from, to])?, [0, 1]);

        // No drain deadline applies.
        world.run_for(world.size(2, 10) * MINUTE).await;
        assert_eq!(
            (world.agent_connections(from), world.connections(agent)),
            (1, 1)
        );
        for stream in streams {
            stream.finish().await?;
        }
        world
            .until("the first connection ends", |w| {
                w.agent_connections(from) == 0
            })
            .await?;
        assert_eq!(attempts(world, agent)?, 2);
        Ok(())
    })
}

#[test]
fn agents_stay_if_they_or_their_proxies_are_set_to() -> Result {
    run("agents_stay", async |world| {
        let proxies = start_proxies(world, 2).await?;
        // Only the shares of one zone are compared.
        world
            .net()
            .set_path(proxies[0], proxies[1], Link::latency(MS));
        let first = world.quic_addr(proxies[0]);
        let agents = start_agents(world, (20, 1), first, stay).await?;
        world.run_for(2 * MINUTE).await;
        assert_eq!(imbalance(world, proxies[1])?, None, "it has not lasted yet");
        world.run_for(2 * MINUTE).await;
        for (proxy, ratio) in proxies.iter().zip([2, 0]) {
            let problem = imbalance(world, *proxy)?.context("no problem")?;
            for part in [
                "unevenly",
                "2 proxies is 10,",
                "proxy-1 holds 20",
                "proxy-2 holds 0",
            ] {
                assert!(problem.contains(part), "{part} in {problem}");
            }
            assert_eq!(gauge(world, *proxy, "mesh_proxy_balance_ratio")?, ratio);
        }

        let announce = |world: &mut World, is_on| {
            world.settings(proxies[0]).set_agent_rebalance(is_on);
            world.reload(proxies[0])
        };
        announce(world, false)?;
        for agent in agents {
            world.settings(agent).set_rebalance(None);
            world.reload(agent)?;
        }
        world.run_for(5 * MINUTE).await;
        assert_eq!(shares(world, &proxies)?, [20, 0]);
        assert_eq!(imbalance(world, proxies[0])?, None, "it is intended");

        announce(world, true)?;
        world.run_for(70 * SECOND).await;
        ensure_even(&shares(world, &proxies)?)?;
        assert_eq!(imbalance(world, proxies[1])?, None);
        Ok(())
    })
}

#[test]
fn agents_move_through_a_balancer_without_extra_sessions() -> Result {
    run("agents_move_through_a_balancer", async |world| {
        let net = world.net().clone();
        net.set_default_link(Link::latency(10 * MS));
        let balancer = net.add_balancer(7443, Balancing::RoundRobin);
        let proxies = world
            .start_proxies_with(3, &mut |_, plan| {
                advertise_nowhere(plan);
                Ok(())
            })
            .await?;
        wait_until_proxies_know_each_other(world).await;
        net.add_backend(balancer, world.quic_addr(proxies[0]));
        start_agents(world, (45, 1), net.balancer_address(balancer), |_| ()).await?;
        for proxy in &proxies[1..] {
            net.add_backend(balancer, world.quic_addr(*proxy));
        }
        world.run_for(3 * MINUTE).await;
        let shares = shares(world, &proxies)?;
        ensure_even(&shares)?;
        let sum = |name| -> Result<f64> {
            let of = |proxy: &NodeId| Ok(world.metrics(*proxy)?.sum(name));
            proxies.iter().map(of).sum()
        };
        let moved = u32::try_from(45 - shares[0])?;
        assert_eq!(sum("mesh_proxy_agent_disconnects_total")?, f64::from(moved));
        assert_eq!(sum("mesh_proxy_handshakes_refused_total")?, 0.0);
        Ok(())
    })
}

/// Meanwhile the agent dials its configured address again and again, and closes those connections as duplicates.
#[test]
fn an_unreachable_generation_is_no_outage() -> Result {
    run("an_unreachable_generation_is_no_outage", async |world| {
        let old = start_proxies(world, 2).await?;
        let first = world.quic_addr(old[0]);
        let agent = start_agents(world, (1, 1), first, stay).await?[0];
        let canary = world
            .start_proxies_with(1, &mut |_, plan| {
                plan.config.generation = Generation(1);
                Ok(())
            })
            .await?[0];
        world.cut(agent, canary);
        send_for(world, agent, old[0], 25).await?;

        let leaving = tokio::spawn(world.leave(old[0])?);
        send_for(world, agent, old[1], 28).await?;
        ensure!(leaving.is_finished(), "the drain waits for its deadline");
        assert_eq!(shares(world, &[old[1], canary])?, [1, 0]);

        world.heal(agent, canary);
        world
            .within(2 * MINUTE, "the agent has moved", |w| {
                (w.agent_connections(old[1]), w.agent_connections(canary)) == (0, 1)
            })
            .await
            .map(drop)
    })
}
