//! Short outages of an agent or its network break no connection.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::fleet::{exposed, tcp_ingress};
use mesh_harness::sim::{Fleet, NodeId, Service, World, echoes, run};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::mesh::support::{SECOND, connected_agent_at, mesh};

/// Freezes `node` now, and thaws it after `time`.
async fn pause(world: &World, node: NodeId, time: Duration) {
    world.freeze(node);
    world.run_for(time).await;
    world.thaw(node);
}

/// Starts proxies with a `tcp` ingress for the echo service of one agent.
async fn start(world: &mut World, proxies: usize, connections: u32) -> Result<Fleet> {
    let host = world.net().add_host("service");
    let echo = world.serve(host, 7, Service::Echo)?;
    Fleet::builder(proxies, 1)
        .each_proxy(&|plan| {
            let ingress = tcp_ingress("a-1", &echo.rule())?;
            plan.config.ingresses = vec![exposed(ingress, 2222)];
            Ok(())
        })
        .each_agent(&|plan| {
            plan.config.connection_count = Some(connections);
            Ok(())
        })
        .allow(&echo.rule())
        .settle(20 * SECOND)
        .start(world)
        .await
}

/// The client sends first, so that its bytes may follow the dial.
async fn echo(world: &World, fleet: &Fleet, proxy: NodeId) -> Result {
    let mut ingress = world.quic_addr(proxy);
    ingress.set_port(2222);
    echoes(world.connect(fleet.client, ingress).await?, b"hello").await
}

#[test]
fn new_connections_wait_for_a_paused_agent() -> Result {
    for (proxies, connections) in [(1, 1), (2, 2), (3, 3), (2, 1)] {
        run("new_connections_wait_for_a_paused_agent", async |world| {
            let fleet = start(world, proxies, connections).await?;
            for (&proxy, seconds) in fleet
                .proxies
                .iter()
                .flat_map(|proxy| [(proxy, 3), (proxy, 8)])
            {
                // Recent packets keep the pause apart from the idle timeout.
                echo(world, &fleet, proxy).await?;
                let paused = pause(world, fleet.agents[0], seconds * SECOND);
                let ((), echoed) = tokio::join!(biased; paused, echo(world, &fleet, proxy));
                echoed.with_context(|| {
                    format!("{seconds} s, {connections} connections to {proxies} proxies")
                })?;
                world.run_for(20 * SECOND).await;
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// No earlier dial has shown that the path is broken.
#[test]
fn the_first_connection_avoids_a_broken_path() -> Result {
    for connections in [2, 3] {
        for (first, second) in [(0, 1), (0, 2), (1, 2)] {
            run("the_first_connection_avoids_a_broken_path", async |world| {
                let fleet = start(world, 3, connections).await?;
                let ends = [fleet.proxies[first], fleet.proxies[second]];
                // With two connections, the third proxy dials through peers.
                let other = if connections == 2 {
                    ends[1]
                } else {
                    fleet.agents[0]
                };
                world.cut(ends[0], other);
                world.run_for(3 * SECOND).await;
                // Twice, because peers take turns.
                for proxy in [ends, ends].concat() {
                    echo(world, &fleet, proxy).await?;
                }
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// In the large transfer, lost packets fill the congestion windows of both sides.
#[test]
fn busy_connections_survive_until_the_idle_timeout() -> Result {
    run(
        "busy_connections_survive_until_the_idle_timeout",
        async |world| {
            let proxy = mesh(world, 1).await?[0];
            let (agent, echo) = connected_agent_at(world, proxy).await?;
            for (bytes, seconds) in [(1, 11), (1, 14), (4 << 20, 11), (4 << 20, 14)] {
                let stream = world.dial(proxy, agent, &echo.rule()).await?;
                let (mut read, mut write) = tokio::io::split(stream);
                let sent = vec![7; bytes + 1];
                let receive = async {
                    read.read_exact(&mut [0]).await?;
                    world.cut(proxy, agent);
                    world.run_for(seconds * SECOND).await;
                    world.heal(proxy, agent);
                    read.read_exact(&mut vec![0; bytes + 1]).await
                };
                let send = async {
                    write.write_all(&sent).await?;
                    world.run_for(SECOND).await;
                    write.write_all(&[7]).await
                };
                tokio::try_join!(receive, send)
                    .with_context(|| format!("{bytes} bytes, {seconds} s"))?;
            }
            Ok(())
        },
    )
}

#[test]
fn silent_connections_end_at_the_idle_timeout() -> Result {
    run(
        "silent_connections_end_at_the_idle_timeout",
        async |world| {
            let proxy = mesh(world, 1).await?[0];
            let (agent, echo) = connected_agent_at(world, proxy).await?;
            world.run_for(3 * SECOND).await;
            echoes(world.dial(proxy, agent, &echo.rule()).await?, b"last").await?;
            // Each side has received the other's last packet, and next sends a keepalive.
            world.run_for(SECOND).await;
            world.cut(proxy, agent);
            world.run_for(13 * SECOND).await;
            ensure!((world.agent_connections(proxy), world.connections(agent)) == (1, 1));
            world.run_for(3 * SECOND / 2).await;
            ensure!((world.agent_connections(proxy), world.connections(agent)) == (0, 0));
            Ok(())
        },
    )
}
