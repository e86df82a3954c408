//! Proxies that join, leave, fail and are partitioned.

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Link, NodeId, World, run};

use crate::mesh::support::{MS, SECOND, connected_agent_at, is_meshed, mesh, peers, reaches};

fn state(world: &World, observer: NodeId, of: NodeId) -> String {
    let name = world.name(of).to_owned();
    peers(world, observer)
        .ok()
        .and_then(|peers| peers.into_iter().find(|peer| peer.name == name))
        .map_or_else(|| "unknown".into(), |peer| peer.state)
}

#[test]
fn one_connection_per_pair() -> Result {
    run("one_connection_per_pair", async |world| {
        world.net().set_default_link(Link::latency(20 * MS));
        // Each config lists all proxies, so that both sides of each pair dial.
        let addresses: Vec<String> = (1..=4).map(|host| format!("10.0.0.{host}:7443")).collect();
        let proxies = world
            .start_proxies_with(4, &mut |_, plan| {
                plan.config.peers.clone_from(&addresses);
                Ok(())
            })
            .await?;
        world
            .until("the proxies are a mesh", |w| is_meshed(w, &proxies))
            .await?;
        world.run_for(60 * SECOND).await;
        ensure!(
            is_meshed(world, &proxies),
            "the proxies are no longer connected"
        );
        for proxy in &proxies {
            for peer in peers(world, *proxy)? {
                let age = peer
                    .connection
                    .map_or(0.0, |connection| connection.age_seconds);
                ensure!(age > 50.0, "the connection to {} is {age} s old", peer.name);
            }
        }
        Ok(())
    })
}

#[test]
fn proxy_that_joins_one_peer_is_known_to_all() -> Result {
    run("proxy_that_joins_one_peer_is_known_to_all", async |world| {
        let mut proxies = mesh(world, 5).await?;
        let seed = world.quic_addr(proxies[0]).to_string();
        let fresh = world
            .start_proxies_with(1, &mut |_, plan| {
                plan.config.peers = vec![seed.clone()];
                Ok(())
            })
            .await?;
        proxies.extend(fresh);
        world
            .within(
                5 * SECOND,
                "all proxies are connected to the new one",
                |w| is_meshed(w, &proxies),
            )
            .await?;
        Ok(())
    })
}

#[test]
fn proxy_that_leaves_is_not_reported_dead() -> Result {
    run("proxy_that_leaves_is_not_reported_dead", async |world| {
        let proxies = mesh(world, 4).await?;
        let mut seen = std::collections::BTreeSet::new();
        world.stop(proxies[3]).await?;
        for _ in 0..200 {
            for proxy in &proxies[..3] {
                seen.insert(state(world, *proxy, proxies[3]));
            }
            world.run_for(50 * MS).await;
        }
        ensure!(!seen.contains("down"), "{seen:?}");
        for proxy in &proxies[..3] {
            ensure!(state(world, *proxy, proxies[3]) == "left", "{seen:?}");
        }
        Ok(())
    })
}

#[test]
fn dead_proxy_is_detected_and_returns() -> Result {
    run("dead_proxy_is_detected_and_returns", async |world| {
        let proxies = mesh(world, 3).await?;
        world.kill(proxies[0]);
        world
            .within(20 * SECOND, "the proxy is considered dead", |w| {
                proxies[1..]
                    .iter()
                    .all(|proxy| state(w, *proxy, proxies[0]) == "down")
            })
            .await?;
        // The connection to it is still open.
        let status = world.proxy(proxies[1])?.reports().status();
        let counts = status
            .proxy
            .map(|proxy| (proxy.peers_connected, proxy.peers_known));
        ensure!(counts == Some((1, 1)), "{counts:?}");

        world.restart(proxies[0]).await?;
        world
            .within(10 * SECOND, "the proxy is connected again", |w| {
                is_meshed(w, &proxies)
            })
            .await?;
        Ok(())
    })
}

#[test]
fn partition_heals() -> Result {
    run("partition_heals", async |world| {
        world
            .net()
            .set_default_link(Link::latency(20 * MS).lossy(0.01));
        let proxies = mesh(world, 6).await?;
        let (agent, echo) = connected_agent_at(world, proxies[0]).await?;
        let (left, right) = proxies.split_at(3);
        for a in left {
            for b in right {
                world.cut(*a, *b);
            }
        }
        // Long enough for each side to consider the other one dead.
        world
            .within(60 * SECOND, "each side considers the other one dead", |w| {
                left.iter()
                    .all(|a| right.iter().all(|b| state(w, *a, *b) == "down"))
                    && right
                        .iter()
                        .all(|b| left.iter().all(|a| state(w, *b, *a) == "down"))
            })
            .await?;
        ensure!(
            world.dial(right[0], agent, &echo.rule()).await.is_err(),
            "a proxy on the right side reached the agent"
        );
        world.net().heal_all();
        let took = world
            .within(10 * SECOND, "the proxies are connected again", |w| {
                is_meshed(w, &proxies)
            })
            .await?;
        println!("healed after {took:?}");
        for proxy in &proxies {
            reaches(world, *proxy, agent, &echo).await?;
        }
        Ok(())
    })
}

#[test]
fn packet_loss_marks_no_proxy_dead() -> Result {
    run("packet_loss_marks_no_proxy_dead", async |world| {
        world
            .net()
            .set_default_link(Link::latency(20 * MS).jittery(10 * MS).lossy(0.05));
        let proxies = mesh(world, 8).await?;
        for _ in 0..world.size(120, 600) {
            world.run_for(SECOND).await;
            for a in &proxies {
                for b in &proxies {
                    if a != b {
                        let state = state(world, *a, *b);
                        ensure!(
                            state != "down" && state != "left",
                            "{state} at {:?}",
                            world.elapsed()
                        );
                    }
                }
            }
        }
        Ok(())
    })
}

/// Proxies send membership changes to their agents.
#[test]
fn agents_connect_to_a_new_proxy_promptly() -> Result {
    run("agents_connect_to_a_new_proxy_promptly", async |world| {
        let mut proxies = mesh(world, 2).await?;
        let agents = world.start_agents(20).await?;
        world
            .until("every agent holds every proxy", |w| w.all_hold(&agents, 2))
            .await?;
        proxies.extend(world.start_proxies(1).await?);
        world
            .within(3 * SECOND, "every agent holds the new one", |w| {
                w.all_hold(&agents, 3)
            })
            .await?;
        Ok(())
    })
}

#[test]
fn later_of_two_proxies_with_one_name_is_used() -> Result {
    run(
        "later_of_two_proxies_with_one_name_is_used",
        async |world| {
            let proxies = mesh(world, 2).await?;
            let credentials = world.pki().issue(certs::Kind::Proxy, "proxy-1")?;
            // Its state directory is a copy with a later epoch.
            let duplicate = world
                .start_proxies_with(1, &mut |_, plan| {
                    let config = &mut plan.config;
                    let (quic, peers, dir) = (
                        config.common.quic.clone(),
                        config.peers.clone(),
                        config.state_dir.clone(),
                    );
                    *config = node::config::ProxyConfig::new(credentials.clone(), "sim".parse()?);
                    config.common.quic = quic;
                    config.peers = peers;
                    config.grants = vec![mesh_harness::access::everyone()?];
                    if let Some(dir) = &dir {
                        std::fs::create_dir_all(dir)?;
                        std::fs::write(dir.join("epoch"), "9999999998\n")?;
                    }
                    config.state_dir = dir;
                    Ok(())
                })
                .await?[0];
            world
                .within(20 * SECOND, "the older one is superseded", |w| {
                    w.proxy(proxies[0]).is_ok_and(|proxy| {
                        proxy.reports().status().problems.iter().any(|problem| {
                            problem
                                .what
                                .contains("peers report a later start of proxy-1")
                        })
                    })
                })
                .await?;
            world
                .within(20 * SECOND, "the newer one is in the mesh", |w| {
                    let peers = peers(w, proxies[1]).unwrap_or_default();
                    peers.iter().any(|peer| {
                        peer.name == "proxy-1"
                            && peer.epoch == 9_999_999_999
                            && peer.state == "alive"
                            && peer.connection.is_some()
                    })
                })
                .await?;
            world.run_for(60 * SECOND).await;
            let status = world.proxy(duplicate)?.reports().status();
            ensure!(status.problems.is_empty(), "{:?}", status.problems);
            Ok(())
        },
    )
}
