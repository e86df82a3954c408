//! Where an agent is connected, as each proxy knows it.

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::sim::{Link, World, run};
use node::proxy::Phase;

use crate::mesh::support::{MS, SECOND, agent_at, connected_agent_at, mesh, peers, reaches, route};

#[test]
fn route_appears_at_once() -> Result {
    run("route_appears_at_once", async |world| {
        world
            .net()
            .set_default_link(Link::latency(30 * MS).jittery(10 * MS));
        let proxies = mesh(world, 4).await?;
        for round in 0..8 {
            let home = proxies[round % proxies.len()];
            let (agent, echo) = agent_at(world, home).await?;
            while world.connections(agent) == 0 {
                world.run_for(MS).await;
            }
            // As soon as the agent is connected, the first dial through each proxy succeeds.
            for proxy in &proxies {
                let dials = route(world, *proxy, agent)?;
                ensure!(dials.holders.len() == 1, "{dials:?}");
                ensure!(dials.holders[0].reachable, "{dials:?}");
                reaches(world, *proxy, agent, &echo).await?;
            }
        }
        Ok(())
    })
}

#[test]
fn every_proxy_reaches_every_agent() -> Result {
    run("every_proxy_reaches_every_agent", async |world| {
        world
            .net()
            .set_default_link(Link::latency(10 * MS).jittery(5 * MS).lossy(0.02));
        let proxies = mesh(world, 3).await?;
        let mut agents = Vec::new();
        for index in 0..9 {
            agents.push(connected_agent_at(world, proxies[index % 3]).await?);
        }
        for proxy in &proxies {
            for (agent, echo) in &agents {
                reaches(world, *proxy, *agent, echo).await?;
            }
        }
        for proxy in &proxies {
            let metrics = world.metrics(*proxy)?;
            let local = metrics.get("mesh_dials_total{path=\"local\",result=\"ok\"}")?;
            let peer = metrics.get("mesh_dials_total{path=\"peer\",result=\"ok\"}")?;
            // Each proxy counts three dials of its own users, and three from each of two peers.
            ensure!((local, peer) == (9.0, 6.0), "local {local}, peer {peer}");
        }
        Ok(())
    })
}

#[test]
fn ghost_route_ends() -> Result {
    run("ghost_route_ends", async |world| {
        let proxies = mesh(world, 3).await?;
        let (agent, echo) = connected_agent_at(world, proxies[0]).await?;
        reaches(world, proxies[1], agent, &echo).await?;

        // Until the agent's death is noticed, its proxy and the peers keep the route.
        world.kill(agent);
        let started = world.elapsed();
        let error = world.dial(proxies[1], agent, &echo.rule()).await;
        let took = world.elapsed() - started;
        let text = format!("{:#}", error.err().context("a dial reached a dead agent")?);
        ensure!(
            text.contains("lost: no packets arrive from the agent"),
            "{text}"
        );
        ensure!(took <= 11 * SECOND, "{took:?}");
        let dials = |index: usize| -> Result<f64> {
            let metrics = world.metrics(proxies[index])?;
            Ok(metrics.sum("mesh_dials_total"))
        };
        // There is no loop: one peer forwarded the dial, and cancelled it before the holder could count a result.
        let before = [dials(0)?, dials(1)?, dials(2)?];
        ensure!(before[0] == 1.0 && before[1] == 2.0, "{before:?}");
        ensure!(before[2] == 0.0, "{before:?}");

        // Without the route, every proxy refuses the dial at once, for the same reason.
        world
            .until("the route is gone", |w| {
                proxies.iter().all(|proxy| {
                    route(w, *proxy, agent).is_ok_and(|route| route.holders.is_empty())
                })
            })
            .await?;
        for proxy in &proxies {
            let started = world.elapsed();
            let Err(error) = world.dial(*proxy, agent, &echo.rule()).await else {
                anyhow::bail!("a dial reached a dead agent");
            };
            let took = world.elapsed() - started;
            ensure!(took < SECOND, "{took:?}");
            let text = format!("{error:#}");
            ensure!(text.contains("no_agent"), "{text}");
            ensure!(
                text.matches("no_agent").count() == 1,
                "the reason is repeated: {text}"
            );
        }
        Ok(())
    })
}

/// A dial that queries the peer takes a round trip, and one that uses the cached result takes no time.
#[test]
fn an_interrupted_query_is_not_cached() -> Result {
    run("an_interrupted_query_is_not_cached", async |world| {
        world.net().set_default_link(Link::latency(50 * MS));
        let proxies = mesh(world, 2).await?;
        // Until the proxies have joined, because dials wait for that.
        world.run_for(10 * SECOND).await;
        let dialer = world.proxy(proxies[0])?.dialer("unknown")?;
        let hasty = dialer.clone().deadline(10 * MS);
        ensure!(hasty.dial("service:echo").await.is_err());
        for expects_query in [true, false] {
            let started = world.elapsed();
            ensure!(dialer.dial("service:echo").await.is_err());
            let took = world.elapsed() - started;
            ensure!((took >= 50 * MS) == expects_query, "{took:?}");
        }
        Ok(())
    })
}

#[test]
fn removed_peer_is_gone() -> Result {
    run("removed_peer_is_gone", async |world| {
        let proxies = mesh(world, 3).await?;
        let mut agents = Vec::new();
        for _ in 0..5 {
            agents.push(connected_agent_at(world, proxies[0]).await?.0);
        }
        let known = |w: &World| {
            agents
                .iter()
                .filter(|agent| {
                    route(w, proxies[1], **agent).is_ok_and(|route| {
                        route
                            .holders
                            .iter()
                            .any(|holder| holder.proxy == w.name(proxies[0]))
                    })
                })
                .count()
        };
        ensure!(known(world) == 5, "all routes are known");
        world.kill(proxies[0]);
        // The routes disappear together with their proxy.
        let took = world
            .within(25 * SECOND, "the peer's routes are removed", |w| {
                known(w) == 0
            })
            .await?;
        let state = peers(world, proxies[1])?
            .into_iter()
            .find(|peer| peer.name == world.name(proxies[0]))
            .map(|peer| peer.state);
        ensure!(state.as_deref() == Some("down"), "{state:?} after {took:?}");
        Ok(())
    })
}

#[test]
fn fresh_proxy_is_not_ready_too_soon() -> Result {
    run("fresh_proxy_is_not_ready_too_soon", async |world| {
        world.net().set_default_link(Link::latency(50 * MS));
        let old = mesh(world, 2).await?;
        let mut agents = Vec::new();
        for index in 0..10 {
            agents.push(connected_agent_at(world, old[index % 2]).await?);
        }
        let fresh = world.start_proxies(1).await?[0];
        let mut phase = world.proxy(fresh)?.readiness();
        ensure!(*phase.borrow() == Phase::Joining, "it was ready at once");
        let started = world.elapsed();
        phase.wait_for(|phase| *phase == Phase::Serving).await?;
        ensure!(
            world.elapsed() - started < 5 * SECOND,
            "it waited for the deadline, not for the routes"
        );
        // Not all peers' routes need to have arrived: the proxy asks its peers for the other agents.
        for (agent, echo) in &agents {
            reaches(world, fresh, *agent, echo).await?;
        }
        Ok(())
    })
}

/// A proxy without a live peer becomes ready at its join deadline.
#[test]
fn proxy_without_peers_is_ready_after_its_join_deadline() -> Result {
    run(
        "proxy_without_peers_is_ready_after_its_join_deadline",
        async |world| {
            let proxies = world.start_proxies(1).await?;
            world.kill(proxies[0]);
            let alone = world
                .start_proxies_with(1, &mut |_, plan| {
                    plan.config.join_deadline = 4 * SECOND;
                    Ok(())
                })
                .await?[0];
            let mut phase = world.proxy(alone)?.readiness();
            let started = world.elapsed();
            phase.wait_for(|phase| *phase == Phase::Serving).await?;
            let took = world.elapsed() - started;
            ensure!(took >= 4 * SECOND && took < 5 * SECOND, "{took:?}");
            let problems = world.proxy(alone)?.reports().status().problems;
            ensure!(
                problems
                    .iter()
                    .any(|problem| problem.what.contains("no peer is connected")),
                "{problems:?}"
            );
            Ok(())
        },
    )
}
