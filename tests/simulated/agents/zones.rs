//! Agents with fewer connections than proxies take near ones, and survive the loss of a zone.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::sim::{AgentPlan, Balancing, Link, NodeId, Service, World, echoes, run};

use super::support::{
    MS, SECOND, advertise_nowhere, attempts, stay, wait_until_proxies_know_each_other,
};
use crate::websocket::support::ECHO;

const MINUTE: Duration = Duration::from_secs(60);

struct Zone {
    proxies: Vec<NodeId>,
    agents: Vec<NodeId>,
}

/// Starts zones that are 120 ms apart, with two proxies each. All agents know only the first proxy.
async fn start_zones(
    world: &mut World,
    agents_by_zone: &[usize],
    count: u32,
    change: fn(&mut AgentPlan),
) -> Result<Vec<Zone>> {
    world.net().set_default_link(Link::latency(60 * MS));
    let mut zones = Vec::new();
    for _ in agents_by_zone {
        let proxies = world.start_proxies(2).await?;
        let near = Link::latency(MS);
        world.net().set_path(proxies[0], proxies[1], near);
        let agents = Vec::new();
        zones.push(Zone { proxies, agents });
    }
    wait_until_proxies_know_each_other(world).await;
    let first = world.quic_addr(zones[0].proxies[0]).to_string();
    for (zone, agents) in zones.iter_mut().zip(agents_by_zone) {
        zone.agents = world
            .start_agents_with(*agents, &mut |_, plan| {
                plan.config.proxies = vec![first.clone()];
                plan.config.connection_count = Some(count);
                change(plan);
                plan.allow(&[ECHO.into()])
            })
            .await?;
        for agent in &zone.agents {
            world.serve_loopback(*agent, 7, Service::Echo)?;
            for proxy in &zone.proxies {
                world.net().set_path(*agent, *proxy, Link::latency(MS));
            }
        }
    }
    Ok(zones)
}

fn connections_at(world: &World, zone: &Zone) -> usize {
    let proxies = zone.proxies.iter();
    proxies.map(|proxy| world.agent_connections(*proxy)).sum()
}

fn problem(world: &World, proxy: NodeId, kind: &str) -> Result<Option<String>> {
    let mut problems = world.proxy(proxy)?.reports().status().problems.into_iter();
    let problem = problems.find(|problem| problem.kind_name() == kind);
    Ok(problem.map(|problem| problem.what))
}

fn has_failed_over(world: &World, agent: NodeId) -> Result<bool> {
    let agent = world.bound(agent)?.agent().context("not an agent")?;
    let problems = agent.reporter().problems();
    Ok(problems.iter().any(|it| it.kind_name() == "failed_over"))
}

/// Returns how long a new stream and one echo take.
async fn request(world: &World, proxy: NodeId, agent: NodeId) -> Result<Duration> {
    let began = world.elapsed();
    let echoed = async { echoes(world.dial(proxy, agent, ECHO).await?, b"ping").await };
    echoed.await.with_context(|| {
        let (proxy, agent) = (world.name(proxy), world.name(agent));
        format!("from {proxy} to {agent} at {began:?}")
    })?;
    Ok(world.elapsed() - began)
}

async fn ensure_local(world: &World, zones: &[Zone]) -> Result {
    for zone in zones {
        for agent in &zone.agents {
            for proxy in &zone.proxies {
                let time = request(world, *proxy, *agent).await?;
                ensure!(time < 60 * MS, "{}: {time:?}", world.name(*agent));
            }
            ensure!(!has_failed_over(world, *agent)?);
        }
    }
    Ok(())
}

/// Sends a request to each agent twice a second, through each of the `proxies` in turn.
async fn request_for(world: &World, proxies: &[NodeId], agents: &[NodeId], seconds: u32) -> Result {
    let rounds = (0..2 * seconds).zip(proxies.iter().cycle());
    let requests = rounds.flat_map(|(round, proxy)| {
        agents.iter().map(move |agent| async move {
            world.run_for(500 * MS * round).await;
            request(world, *proxy, *agent).await
        })
    });
    futures_util::future::try_join_all(requests).await.map(drop)
}

#[test]
fn three_zones_lose_one_and_get_it_back() -> Result {
    run("three_zones_lose_one_and_get_it_back", async |world| {
        let zones = start_zones(world, &[world.size(1, 3); 3], 2, |_| ()).await?;
        let agents: Vec<_> = zones.iter().flat_map(|it| it.agents.clone()).collect();
        world.run_for(2 * MINUTE).await;
        ensure_local(world, &zones).await?;

        let (lost, others) = (&zones[1], [&zones[0], &zones[2]]);
        let others: Vec<_> = others.iter().flat_map(|it| it.proxies.clone()).collect();
        for proxy in &lost.proxies {
            world.kill(*proxy);
        }
        world.run_for(3 * SECOND).await;
        request_for(world, &others, &agents, 60).await?;
        ensure!(world.all_hold(&agents, 2));
        let mut reported = String::new();
        for proxy in &others {
            reported.extend(problem(world, *proxy, "failed_over")?);
        }
        for agent in &agents {
            let expected = lost.agents.contains(agent);
            assert_eq!(has_failed_over(world, *agent)?, expected);
            assert_eq!(reported.contains(world.name(*agent)), expected);
        }

        for proxy in &lost.proxies {
            world.restart(*proxy).await?;
        }
        request_for(world, &others, &agents, 115).await?;
        ensure_local(world, &zones).await?;
        for proxy in &others {
            assert_eq!(problem(world, *proxy, "failed_over")?, None);
        }
        Ok(())
    })
}

#[test]
fn a_probe_is_no_session_and_a_fuller_zone_no_imbalance() -> Result {
    run("a_probe_is_no_session", async |world| {
        let zones = start_zones(world, &[0, 12], 1, |_| ()).await?;
        world.run_for(6 * MINUTE).await;
        let shares = [0, 1].map(|zone| connections_at(world, &zones[zone]));
        assert_eq!(shares, [0, 12]);
        for agent in &zones[1].agents {
            assert_eq!(attempts(world, *agent)?, 2, "the first one, and one move");
        }
        for proxy in &zones[1].proxies {
            let metrics = world.metrics(*proxy)?;
            assert_eq!(metrics.sum("mesh_proxy_agent_disconnects_total"), 0.0);
            assert_eq!(metrics.sum("mesh_proxy_handshakes_refused_total"), 0.0);
        }
        for proxy in world.proxies() {
            assert_eq!(problem(world, *proxy, "imbalance")?, None);
        }
        Ok(())
    })
}

#[test]
fn agents_find_their_zone_over_websockets() -> Result {
    run("agents_find_their_zone_over_websockets", async |world| {
        let zones = start_zones(world, &[0, 4], 1, |_| ()).await?;
        for agent in &zones[1].agents {
            for proxy in world.proxies() {
                world.net().drop_udp(*agent, *proxy);
            }
        }
        world.run_for(90 * SECOND).await;
        ensure_local(world, &zones).await
    })
}

#[test]
fn agents_find_their_zone_through_a_balancer() -> Result {
    run("agents_find_their_zone_through_a_balancer", async |world| {
        let net = world.net().clone();
        net.set_default_link(Link::latency(MS));
        let balancer = net.add_balancer(7443, Balancing::RoundRobin);
        let proxies = world
            .start_proxies_with(2, &mut |_, plan| {
                advertise_nowhere(plan);
                Ok(())
            })
            .await?;
        let (near, far) = (proxies[0], proxies[1]);
        net.set_path(near, far, Link::latency(60 * MS));
        wait_until_proxies_know_each_other(world).await;
        net.add_backend(balancer, world.quic_addr(far));
        let agents = world
            .start_agents_with(6, &mut |_, plan| {
                plan.config.proxies = vec![net.balancer_address(balancer).to_string()];
                plan.config.connection_count = Some(1);
                Ok(())
            })
            .await?;
        for agent in &agents {
            net.set_path(*agent, far, Link::latency(60 * MS));
        }
        world.run_for(5 * SECOND).await;
        assert_eq!(world.agent_connections(far), 6);
        net.add_backend(balancer, world.quic_addr(near));
        let has_moved = |world: &World| world.agent_connections(far) == 0;
        world.within(10 * MINUTE, "all are near", has_moved).await?;
        assert_eq!(world.agent_connections(near), 6);
        Ok(())
    })
}

#[test]
fn an_agent_that_does_not_rebalance_stays_far() -> Result {
    run("an_agent_that_does_not_rebalance", async |world| {
        let zones = start_zones(world, &[0, 2], 1, stay).await?;
        world.run_for(3 * MINUTE).await;
        assert_eq!(connections_at(world, &zones[0]), 2);
        Ok(())
    })
}
