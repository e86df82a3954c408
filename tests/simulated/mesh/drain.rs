//! Proxies that drain and leave the mesh.

mod only_node;

use std::net::SocketAddr;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::sim::{Fleet, Service, echoes, run, settings};
use node::net::Network as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::mesh::support::{MS, SECOND, agent_at, is_meshed, mesh, reaches};

/// The time that a drain may take after its deadline, to close connections and sockets.
const GRACE: std::time::Duration = SECOND.saturating_mul(5);

/// A proxy carries endless streams for a peer and for its own user. It stops soon after its drain deadline: it resets
/// and counts the streams, their ends get an error, and the peers remove the proxy at once.
#[test]
fn drain_is_bounded() -> Result {
    run("drain_is_bounded", async |world| {
        let proxies = world
            .start_proxies_with(3, &mut |_, plan| {
                plan.config.common.drain_deadline = 20 * SECOND;
                plan.config.drain_notice = 5 * SECOND;
                Ok(())
            })
            .await?;
        world
            .until("the proxies are a mesh", |w| is_meshed(w, &proxies))
            .await?;
        let (agent, echo) = agent_at(world, proxies[0]).await?;
        world
            .until("the agent is connected", |w| w.connections(agent) == 1)
            .await?;
        let mut streams = Vec::new();
        for proxy in [proxies[0], proxies[1]] {
            let mut stream = world.dial(proxy, agent, &echo.rule()).await?;
            stream.write_all(b"x").await?;
            stream.read_exact(&mut [0]).await?;
            streams.push(stream);
        }
        let started = world.elapsed();
        let cut = world.stop(proxies[0]).await?;
        let took = world.elapsed() - started;
        // The stream of its own user counts once, that of the peer once on each side.
        ensure!(cut == 3, "{cut} streams were cut");
        ensure!(
            took >= 20 * SECOND && took <= 20 * SECOND + GRACE,
            "it took {took:?}"
        );
        for stream in &mut streams {
            let end = stream.read_to_end(&mut Vec::new()).await;
            ensure!(
                end.is_err(),
                "a stream that was reset ended without an error"
            );
        }
        world
            .within(SECOND, "the peers have removed the proxy", |w| {
                is_meshed(w, &proxies[1..])
            })
            .await?;
        Ok(())
    })
}

/// Without open streams, a drain ends as soon as the agents are connected to other proxies.
#[test]
fn drain_without_streams_ends_early() -> Result {
    let name = "drain_without_streams_ends_early";
    run(name, async |world| {
        let proxies = mesh(world, 3).await?;
        let (agent, echo) = agent_at(world, proxies[0]).await?;
        world
            .until("the agent is connected", |w| w.connections(agent) == 1)
            .await?;
        reaches(world, proxies[1], agent, &echo).await?;
        let started = world.elapsed();
        ensure!(world.stop(proxies[0]).await? == 0);
        let took = world.elapsed() - started;
        // Far below the drain deadline.
        ensure!(took < 10 * SECOND, "it took {took:?}");
        ensure!(world.connections(agent) == 1, "the agent has no proxy");
        for proxy in &proxies[1..] {
            reaches(world, *proxy, agent, &echo).await?;
        }
        Ok(())
    })
}

/// A balancer without health checks sends clients until the end of the notice, and cannot move those that have connected.
#[test]
fn a_client_that_connects_at_the_end_of_the_notice_is_served() -> Result {
    let name = "a_client_that_connects_at_the_end_of_the_notice_is_served";
    let config = "role = 'proxy'
        [[ingress]]\nopen = true\nallow_from = ['10.0.0.0/8']\nkind = 'sites'\nlisten = '0.0.0.0:80'
        [[site]]\nname = 'web'\nagent = 'a-1'\ntarget = '127.0.0.1:80'";
    run(name, async |world| {
        let settings = settings(world, Kind::Proxy, config)?;
        let proxies = world
            .start_proxies_with(2, &mut |_, plan| {
                plan.load(&settings);
                plan.config.drain_notice = 5 * SECOND;
                Ok(())
            })
            .await?;
        let rules = ["127.0.0.1:80".into()];
        let agent = world
            .start_agents_with(1, &mut |_, plan| plan.allow(&rules))
            .await?[0];
        world.serve_loopback(agent, 80, Service::HttpEcho)?;
        world
            .until("the fleet is connected", |w| {
                is_meshed(w, &proxies) && w.connections(agent) > 0
            })
            .await?;
        world.run_for(3 * SECOND).await;
        let host = world.net().add_host("client");
        let network = world.net().network(host);
        let address = SocketAddr::new(world.quic_addr(proxies[0]).ip(), 80);

        let mut drain = tokio::task::JoinSet::new();
        drain.spawn(world.leave(proxies[0])?);
        world.run_for(4800 * MS).await;
        let mut client = network.connect(address).await?;
        world.run_for(400 * MS).await;
        ensure!(network.connect(address).await.is_err(), "it still listens");
        let request = b"GET / HTTP/1.1\r\nHost: web\r\n\r\n";
        client.write_all(request).await?;
        let mut response = String::new();
        client.read_to_string(&mut response).await?;
        ensure!(response.starts_with("HTTP/1.1 200 "), "{response:?}");
        drop(client);
        ensure!(drain.join_next().await.transpose()? == Some(0));
        Ok(())
    })
}

/// Each proxy has a long stream. Neither leaves the clients to the other, until one of them has restarted.
#[test]
fn proxies_that_drain_together_keep_serving() -> Result {
    for apart_ms in [0, 2, 300] {
        run("proxies_that_drain_together_keep_serving", async |world| {
            let fleet = Fleet::builder(2, 1).allow("10.0.0.0/8:7").connected(2);
            let Fleet {
                proxies, agents, ..
            } = fleet.settle(3 * SECOND).start(world).await?;
            let target = world.serve(agents[0], 7, Service::Echo)?.rule();
            let (mut dialers, mut streams) = (Vec::new(), Vec::new());
            for proxy in &proxies {
                dialers.push(world.proxy(*proxy)?.dialer(world.name(agents[0]))?);
                streams.push(world.dial(*proxy, agents[0], &target).await?);
            }
            let mut drains = tokio::task::JoinSet::new();
            for proxy in &proxies {
                drains.spawn(world.leave(*proxy)?);
                world.run_for(apart_ms * MS).await;
            }
            world.run_for(10 * SECOND).await;
            for dialer in &dialers {
                echoes(dialer.dial(&target).await?, b"served").await?;
            }

            echoes(streams.remove(1), b"the end").await?;
            ensure!(drains.join_next().await.transpose()? == Some(0));
            dialers.truncate(1);
            echoes(dialers[0].dial(&target).await?, b"served").await?;
            world.restart(proxies[1]).await?;
            world.run_for(3 * SECOND).await;
            ensure!(dialers[0].dial(&target).await.is_err(), "no handover");
            echoes(streams.remove(0), b"the end").await?;
            ensure!(drains.join_next().await.transpose()? == Some(0));
            Ok(())
        })?;
    }
    Ok(())
}
