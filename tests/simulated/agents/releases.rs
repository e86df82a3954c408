//! A dial is on its way when the agent releases the connection.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::fleet::{exposed, tcp_ingress};
use mesh_harness::sim::{Link, NodeId, Service, World, echoes, run};
use mesh_proto::Generation;
use mesh_proto::pool::ReleaseReason;
use mesh_proto::wire::{AgentFrame, FRAME_HEADER_BYTES, Frame as _, FrameHeader};
use node::config::NodeConfig;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::support::{MS, SECOND, stay, wait_until_proxies_know_each_other};

const REQUEST: &[u8] = b"a request that must arrive once";

fn is_leaving(frame: &[u8]) -> bool {
    let Some((header, body)) = frame.split_first_chunk::<FRAME_HEADER_BYTES>() else {
        return false;
    };
    let header = FrameHeader::decode(*header, body.len());
    let decoded = header.and_then(|header| AgentFrame::decode(header, body));
    matches!(decoded, Ok(Some(AgentFrame::Leaving(_))))
}

async fn start_generation(world: &mut World, generation: u64, count: usize) -> Result<Vec<NodeId>> {
    world
        .start_proxies_with(count, &mut |_, plan| {
            plan.config.generation = Generation(generation);
            let tcp = tcp_ingress("a-1", "127.0.0.1:7")?;
            plan.config.ingresses = vec![exposed(tcp, 5000)];
            Ok(())
        })
        .await
}

/// The client's proxy reaches the agent only through the connection that is released.
async fn release_during_a_dial(world: &mut World, reason: ReleaseReason) -> Result {
    world.net().set_default_link(Link::latency(MS));
    let old = start_generation(world, 1, 1).await?[0];
    let entry = start_generation(world, 0, 1).await?[0];
    wait_until_proxies_know_each_other(world).await;
    let left = Arc::new(Notify::new());
    let agent = world
        .start_agents_with(1, &mut |_, plan| {
            let left = left.clone();
            plan.hooks.on_frame = Some(Arc::new(move |frame| {
                if is_leaving(&frame) {
                    left.notify_one();
                }
                frame
            }));
            stay(plan);
            plan.allow(&["127.0.0.1:7".into()])
        })
        .await?[0];
    world.cut(agent, entry);
    world.net().set_path(agent, old, Link::latency(40 * MS));
    let echo = world.serve_loopback(agent, 7, Service::Echo)?;
    world.run_for(20 * SECOND).await;
    ensure!(world.agent_connections(old) == 1);

    let generation = 1 + u64::from(reason == ReleaseReason::OldGeneration);
    for new in start_generation(world, generation, 2).await? {
        world.cut(entry, new);
    }
    let mut drain = None;
    if reason == ReleaseReason::Drained {
        drain = Some(tokio::spawn(world.leave(old)?));
    } else if reason == ReleaseReason::Surplus {
        world.run_for(10 * SECOND).await;
        let NodeConfig::Agent(config) = world.config(agent) else {
            anyhow::bail!("not an agent");
        };
        config.connection_count = Some(1);
        world.reload(agent)?;
    }
    timeout(120 * SECOND, left.notified())
        .await
        .context("no release")?;

    // `Leaving` is on its way. The packets with the dial are lost, and later ones arrive.
    world.net().cut_one_way(old, agent);
    let client = world.net().add_host("client");
    let ingress = (world.net().ip(entry), 5000).into();
    let request = tokio::spawn(echoes(world.connect(client, ingress).await?, REQUEST));
    world.run_for(20 * MS).await;
    world.net().heal(old, agent);
    request.await??;
    world
        .until("the connection is closed", |world| {
            world.agent_connections(old) == 0
        })
        .await?;
    assert_eq!(echo.stats.read(), REQUEST.len() as u64);
    if let Some(drain) = drain {
        assert_eq!(drain.await?, 0, "streams were cut");
    }
    Ok(())
}

#[test]
fn a_release_loses_no_dial() -> Result {
    for reason in [
        ReleaseReason::OldGeneration,
        ReleaseReason::Drained,
        ReleaseReason::Surplus,
    ] {
        run("a_release_loses_no_dial", async |world| {
            release_during_a_dial(world, reason).await
        })
        .context(reason.as_str())?;
    }
    Ok(())
}
