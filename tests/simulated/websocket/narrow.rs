//! The path of a connected agent begins to drop large packets, and still delivers small ones.

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::services::pattern;
use mesh_harness::sim::{Link, NodeId, Service, World, echoes, run};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::support::{
    ECHO, MINUTE, MS, SECOND, UDP, WEBSOCKET, changes, connected_within, connections,
};

const SINK: &str = "127.0.0.1:9";

#[derive(Debug, Clone, Copy)]
enum Traffic {
    /// So many bytes in both directions.
    Echo(usize),
    /// Only the proxy sends large packets.
    Upload,
}

async fn start(world: &mut World) -> Result<(NodeId, NodeId)> {
    world.net().set_default_link(Link::latency(10 * MS));
    let proxy = world.start_proxies(1).await?[0];
    let agent = world
        .start_agents_with(1, &mut |_, plan| plan.allow(&[ECHO.into(), SINK.into()]))
        .await?[0];
    world.serve_loopback(agent, 7, Service::Echo)?;
    world.serve_loopback(agent, 9, Service::Sink)?;
    connected_within(world, 5 * SECOND, agent).await?;
    world.run_for(10 * SECOND).await;
    Ok((proxy, agent))
}

async fn transfer(world: &World, proxy: NodeId, agent: NodeId, traffic: Traffic) -> Result {
    let transfer = async {
        match traffic {
            Traffic::Echo(bytes) => {
                echoes(world.dial(proxy, agent, ECHO).await?, &pattern(0, bytes)).await
            }
            Traffic::Upload => {
                let mut stream = world.dial(proxy, agent, SINK).await?;
                stream.write_all(&pattern(0, 50_000)).await?;
                stream.shutdown().await?;
                stream.read_to_end(&mut Vec::new()).await?;
                Ok(())
            }
        }
    };
    timeout(4 * SECOND, transfer).await?
}

/// Checks that each transfer works from 30 s after the change.
async fn recovers(world: &World, proxy: NodeId, agent: NodeId, traffic: Traffic) -> Result {
    let began = world.elapsed();
    while world.elapsed() < began + 3 * MINUTE {
        let age = world.elapsed() - began;
        let result = transfer(world, proxy, agent, traffic).await;
        if age > 30 * SECOND {
            result.with_context(|| format!("{traffic:?} after {age:?}"))?;
        }
        world.run_for(2 * SECOND).await;
    }
    Ok(())
}

#[test]
fn agents_leave_a_firewall_that_drops_large_packets() -> Result {
    for traffic in [Traffic::Echo(3000), Traffic::Echo(50_000), Traffic::Upload] {
        let name = "agents_leave_a_firewall_that_drops_large_packets";
        run(name, async |world| {
            let (proxy, agent) = start(world).await?;
            world.net().narrow_udp_flows(agent, 12_000, 1100);
            recovers(world, proxy, agent, traffic).await?;
            assert_eq!(connections(world, agent), WEBSOCKET);
            assert_eq!(changes(world, agent, "udp")?, 0);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn only_a_path_below_full_size_needs_a_websocket() -> Result {
    for (bytes, expected) in [(1199, WEBSOCKET), (1200, UDP)] {
        let name = "only_a_path_below_full_size_needs_a_websocket";
        run(name, async |world| {
            let (proxy, agent) = start(world).await?;
            let narrow = Link::latency(10 * MS).narrow(bytes);
            world.net().set_path(agent, proxy, narrow);
            recovers(world, proxy, agent, Traffic::Echo(50_000)).await?;
            assert_eq!(connections(world, agent), expected);
            assert_eq!(changes(world, agent, "udp")?, 0);
            Ok(())
        })?;
    }
    Ok(())
}
