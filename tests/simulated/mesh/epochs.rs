//! Proxies that restart without the epoch that their peers know.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::sim::{FIRST_EPOCH, Link, NodeId, World, run};
use mesh_proto::wire::{Frame as _, FrameHeader, PeerFrame, TakenForDead};
use node::config::{NodeConfig, ProxyConfig};
use node::proxy::Phase;

use crate::mesh::support::{SECOND, connected_agent_at, is_meshed, mesh, reaches};

/// Far above the Unix time, from which a proxy without a stored epoch takes its epoch.
const AHEAD: u64 = 9_999_999_999;

fn config(world: &mut World, proxy: NodeId) -> Result<&mut ProxyConfig> {
    match world.config(proxy) {
        NodeConfig::Proxy(config) => Ok(config),
        NodeConfig::Agent(_) => anyhow::bail!("an agent"),
    }
}

fn state_dir(world: &mut World, proxy: NodeId) -> Result<PathBuf> {
    let config = config(world, proxy)?;
    config.state_dir.clone().context("no state directory")
}

fn epoch(world: &World, proxy: NodeId) -> Result<u64> {
    let status = world.proxy(proxy)?.reports().status();
    Ok(status.proxy.context("no proxy")?.epoch)
}

fn phase(world: &World, proxy: NodeId) -> Result<Phase> {
    Ok(*world.proxy(proxy)?.readiness().borrow())
}

fn is_superseded(world: &World, proxy: NodeId) -> bool {
    world.proxy(proxy).is_ok_and(|proxy| {
        let problems = proxy.reports().status().problems;
        problems
            .iter()
            .any(|problem| problem.what.contains("peers report a later start"))
    })
}

/// Waits until the proxies are connected, `proxy` is ready, and it reaches an agent at another proxy. `proxy` must not
/// be ready before it has a current epoch.
async fn joins(world: &mut World, proxies: &[NodeId], proxy: NodeId, within: Duration) -> Result {
    ensure!(phase(world, proxy)? == Phase::Joining);
    let mut was_early = false;
    world
        .within(within, "the proxy is in the mesh and ready", |w| {
            let is_ready = phase(w, proxy).is_ok_and(|phase| phase == Phase::Serving);
            let is_meshed = is_meshed(w, proxies);
            was_early |= is_ready && is_superseded(w, proxy);
            is_ready && is_meshed
        })
        .await?;
    ensure!(!was_early, "it was ready while it was superseded");
    let problems = world.proxy(proxy)?.reports().status().problems;
    ensure!(problems.is_empty(), "{problems:?}");
    let other = proxies.iter().find(|other| **other != proxy);
    let (agent, echo) = connected_agent_at(world, *other.context("no peer")?).await?;
    reaches(world, proxy, agent, &echo).await
}

/// A change to the state directory of a proxy between two starts.
#[derive(Debug, Clone, Copy)]
enum Change {
    Lost,
    Restored,
    Emptied,
    Added,
    Removed,
}

#[test]
fn proxy_joins_after_any_change_of_its_state_directory() -> Result {
    use Change::{Added, Emptied, Lost, Removed, Restored};
    for change in [Lost, Restored, Emptied, Added, Removed] {
        println!("{change:?}");
        run(
            "proxy_joins_after_any_change_of_its_state_directory",
            async |world| {
                world.use_clocks_for_epochs();
                let proxies = mesh(world, 3).await?;
                let proxy = proxies[2];
                let dir = state_dir(world, proxy)?;
                if matches!(change, Added) {
                    config(world, proxy)?.state_dir = None;
                }
                for _ in 0..3 {
                    world.kill(proxy);
                    world.run_for(SECOND).await;
                    world.restart(proxy).await?;
                }
                world
                    .within(20 * SECOND, "the proxy is connected again", |w| {
                        is_meshed(w, &proxies)
                    })
                    .await?;
                let before = epoch(world, proxy)?;
                world.kill(proxy);
                world.run_for(SECOND).await;
                match change {
                    Lost => fs::remove_dir_all(&dir)?,
                    Restored => fs::write(dir.join("epoch"), "1\n")?,
                    Emptied => fs::write(dir.join("epoch"), "")?,
                    Added => config(world, proxy)?.state_dir = Some(dir.clone()),
                    Removed => config(world, proxy)?.state_dir = None,
                }
                world.restart(proxy).await?;
                joins(world, &proxies, proxy, 10 * SECOND).await?;
                let after = epoch(world, proxy)?;
                ensure!(after > before, "{after} after {before}");
                Ok(())
            },
        )?;
    }
    Ok(())
}

/// Starts three proxies, then restarts the third without its epoch, which is far above the clock.
async fn restarted_below(world: &mut World) -> Result<(Vec<NodeId>, NodeId)> {
    let proxies = world
        .start_proxies_with(3, &mut |index, plan| {
            if index == 2 {
                let dir = plan.config.state_dir.clone().context("no directory")?;
                fs::create_dir_all(&dir)?;
                fs::write(dir.join("epoch"), format!("{AHEAD}\n"))?;
            }
            Ok(())
        })
        .await?;
    world
        .until("the proxies are a mesh", |w| is_meshed(w, &proxies))
        .await?;
    let proxy = proxies[2];
    ensure!(epoch(world, proxy)? == AHEAD + 1);
    world.kill(proxy);
    world.run_for(SECOND / 2).await;
    fs::remove_dir_all(state_dir(world, proxy)?)?;
    world.restart(proxy).await?;
    Ok((proxies, proxy))
}

#[test]
fn proxy_with_a_clock_behind_its_epoch_replaces_its_earlier_start() -> Result {
    run(
        "proxy_with_a_clock_behind_its_epoch_replaces_its_earlier_start",
        async |world| {
            world.use_clocks_for_epochs();
            let (proxies, proxy) = restarted_below(world).await?;
            world
                .within(5 * SECOND, "peers know a later start", |w| {
                    is_superseded(w, proxy)
                })
                .await?;
            // An agent waits until the proxy has the deny lists of its peers, which then find the agent.
            let (agent, echo) = connected_agent_at(world, proxy).await?;
            ensure!(!is_superseded(world, proxy));
            joins(world, &proxies, proxy, 30 * SECOND).await?;
            reaches(world, proxies[0], agent, &echo).await?;
            ensure!(epoch(world, proxy)? == AHEAD + 2);
            let stored = state_dir(world, proxy)?.join("epoch");
            world
                .within(5 * SECOND, "the epoch is stored", |_| {
                    fs::read_to_string(&stored).is_ok_and(|text| text == format!("{}\n", AHEAD + 2))
                })
                .await?;
            // The peers keep the new epoch.
            world.run_for(60 * SECOND).await;
            ensure!(is_meshed(world, &proxies) && phase(world, proxy)? == Phase::Serving);
            Ok(())
        },
    )
}

fn taken_for_dead(frame: &[u8]) -> Option<TakenForDead> {
    let (header, body) = frame.split_first_chunk()?;
    let header = FrameHeader::decode(*header, body.len()).ok()?;
    match PeerFrame::decode(header, body) {
        Ok(Some(PeerFrame::TakenForDead(taken))) => Some(taken),
        _ => None,
    }
}

/// On a host without a battery-backed clock, the time is set only after the proxy has started.
#[test]
fn proxy_joins_once_its_clock_is_correct() -> Result {
    run("proxy_joins_once_its_clock_is_correct", async |world| {
        world.use_clocks_for_epochs();
        let proxies = mesh(world, 3).await?;
        let proxy = proxies[2];
        world.kill(proxy);
        world.run_for(2 * SECOND).await;
        fs::remove_dir_all(state_dir(world, proxy)?)?;
        // Before the certificates are valid.
        world.set_clock_off(proxy, -400_000_000);
        world.restart(proxy).await?;
        world.run_for(30 * SECOND).await;
        ensure!(!is_meshed(world, &proxies));
        world.set_clock_off(proxy, 0);
        world
            .within(15 * SECOND, "the proxy is in the mesh", |w| {
                is_meshed(w, &proxies)
            })
            .await?;
        Ok(())
    })
}

/// Starts another proxy-1, whose state directory has `last_epoch`.
async fn twin(world: &mut World, last_epoch: u64) -> Result<NodeId> {
    let credentials = world.pki().issue(certs::Kind::Proxy, "proxy-1")?;
    let twin = world
        .start_proxies_with(1, &mut |_, plan| {
            let twin = ProxyConfig::new(credentials.clone(), "sim".parse()?);
            let config = std::mem::replace(&mut plan.config, twin);
            plan.config.common.quic = config.common.quic;
            plan.config.peers = config.peers;
            let dir = config.state_dir.context("no directory")?;
            fs::create_dir_all(&dir)?;
            fs::write(dir.join("epoch"), format!("{last_epoch}\n"))?;
            plan.config.state_dir = Some(dir);
            Ok(())
        })
        .await?;
    Ok(twin[0])
}

/// The peer learns of the later start by gossip, and connects to it afterwards. That connection changes no member, so
/// the report is the only thing that the peer has to send.
#[test]
fn a_peer_notifies_the_earlier_proxy_at_once() -> Result {
    run("a_peer_notifies_the_earlier_proxy_at_once", async |world| {
        world.use_clocks_for_epochs();
        let has_reported = Arc::new(AtomicBool::new(false));
        let proxies = world
            .start_proxies_with(3, &mut |index, plan| {
                if index == 1 {
                    let has_reported = has_reported.clone();
                    plan.hooks.on_frame = Some(Arc::new(move |frame: Vec<u8>| {
                        has_reported.fetch_or(taken_for_dead(&frame).is_some(), Ordering::Relaxed);
                        frame
                    }));
                }
                Ok(())
            })
            .await?;
        world
            .until("the proxies are a mesh", |w| is_meshed(w, &proxies))
            .await?;

        let (earlier, peer) = (proxies[0], proxies[1]);
        let later = twin(world, AHEAD).await?;
        let net = world.net();
        net.cut(earlier, later);
        net.cut(earlier, proxies[2]);
        net.set_link(later, peer, Link::latency(SECOND * 3 / 10));
        net.set_path(peer, earlier, Link::latency(SECOND));
        world
            .until("the earlier one is superseded", |w| {
                is_superseded(w, earlier)
            })
            .await?;
        ensure!(
            has_reported.load(Ordering::Relaxed),
            "only gossip reached it"
        );
        Ok(())
    })
}

/// Of two running proxies with one name, the later start is used until it ends.
#[test]
fn earlier_proxy_returns_after_its_duplicate_ends() -> Result {
    run(
        "earlier_proxy_returns_after_its_duplicate_ends",
        async |world| {
            world.use_clocks_for_epochs();
            let proxies = mesh(world, 3).await?;
            let earlier = proxies[0];
            let later = twin(world, AHEAD).await?;
            let live = [later, proxies[1], proxies[2]];
            world
                .within(20 * SECOND, "the later one is in the mesh", |w| {
                    let is_ready = phase(w, later).is_ok_and(|phase| phase == Phase::Serving);
                    is_superseded(w, earlier) && is_meshed(w, &live) && is_ready
                })
                .await?;
            let epochs = [epoch(world, earlier)?, epoch(world, later)?];
            for _ in 0..60 {
                world.run_for(SECOND).await;
                ensure!(is_superseded(world, earlier) && is_meshed(world, &live));
                ensure!(phase(world, earlier)? == Phase::Joining);
                ensure!(phase(world, later)? == Phase::Serving);
            }
            ensure!([epoch(world, earlier)?, epoch(world, later)?] == epochs);
            world.stop(later).await?;
            joins(world, &proxies, earlier, 60 * SECOND).await?;
            ensure!(epoch(world, earlier)? == AHEAD + 2);
            Ok(())
        },
    )
}

#[test]
fn one_of_two_duplicate_proxies_with_equal_epochs_is_used() -> Result {
    run(
        "one_of_two_duplicate_proxies_with_equal_epochs_is_used",
        async |world| {
            let proxies = mesh(world, 3).await?;
            let twins = [proxies[0], twin(world, FIRST_EPOCH - 1).await?];
            ensure!(epoch(world, twins[0])? == epoch(world, twins[1])?);
            let rest = [proxies[1], proxies[2]];
            let is_settled = |w: &World| {
                let silent = twins.map(|twin| is_superseded(w, twin));
                let stays = twins[usize::from(silent[0])];
                silent[0] != silent[1] && is_meshed(w, &[stays, rest[0], rest[1]])
            };
            world
                .within(20 * SECOND, "one of them is in the mesh", is_settled)
                .await?;
            for _ in 0..60 {
                world.run_for(SECOND).await;
                ensure!(is_settled(world));
            }
            Ok(())
        },
    )
}
