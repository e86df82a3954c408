//! Proxies that drain and leave the mesh.

mod only_node;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Fleet, Service, echoes, run};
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
