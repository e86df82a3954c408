//! The final end of a certificate cuts the streams of its connections.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::{Kind, format_utc};
use mesh_harness::sim::{self, NodeId, World};
use mesh_harness::{Result, logs};
use node::user::Event;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::hops::{Hop, agent_hop, load, peer_hop, tunnel_hop};
use crate::users::{User, addresses, fleet};
use crate::websocket::support::EchoStream;

const SECOND: Duration = Duration::from_secs(1);

/// What happens before the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Before {
    Nothing,
    /// The holder gets a certificate without an end.
    Replacement,
    /// The wall clocks jump beyond the end, as after a suspend.
    ClockStep,
}

/// Gives `node` a certificate with a final end, or without one.
fn reissue(world: &mut World, hop: &Hop, node: NodeId, until: Option<i64>) -> Result {
    let (pki, current) = (hop.pki(world, node), world.bound(node)?.credentials());
    let (kind, name) = (current.identity().kind, current.identity().name.as_str());
    let credentials = match until {
        Some(until) => pki.credentials(&pki.issue_until(kind, name, until)?)?,
        None => pki.issue(kind, name)?,
    };
    load(world, node, credentials)
}

/// Checks that a stream to an echo service works shortly before `until`, and is cut after it.
async fn expect_cut(
    world: &World,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    until: i64,
    before: Before,
) -> Result {
    let left = Duration::from_secs(u64::try_from(until - world.unix_time())?);
    if before != Before::ClockStep {
        world.run_for(left.saturating_sub(SECOND)).await;
    }
    stream.write_all(b"x").await?;
    stream.read_u8().await.context("before the end")?;
    let mut bound = 4 * SECOND;
    if before == Before::ClockStep {
        world.skip_time(left + SECOND);
        bound = 11 * SECOND;
    }
    let read = tokio::time::timeout(bound, stream.read(&mut [0])).await;
    let read = read.context("the stream continues")?;
    ensure!(read.is_err(), "the stream looks complete");
    Ok(())
}

async fn check(world: &mut World, hop: &Hop, end: usize, before: Before) -> Result {
    // Only the other side's clock reaches the end, so that no other node can cut the stream.
    const AHEAD_SECS: i64 = 1800;
    let holder = hop.ends[end];
    world.set_clock_off(hop.ends[1 - end], AHEAD_SECS);
    world.run_for(30 * SECOND).await;
    let until = world.unix_time() + 120;
    reissue(world, hop, holder, Some(until + AHEAD_SECS))?;
    world.run_for(30 * SECOND).await;
    let mut stream = hop.open(world).await?;
    stream.write_all(b"x").await?;
    stream.read_u8().await?;
    let mut later = None;
    if before == Before::Replacement {
        reissue(world, hop, holder, None)?;
        world.run_for(30 * SECOND).await;
        later = Some(EchoStream::new(hop.open(world).await?).await?);
    }
    expect_cut(world, stream, until, before).await?;
    world.run_for(30 * SECOND).await;
    if let Some(later) = later {
        return later.finish().await.context("the new certificate");
    }
    ensure!(hop.open(world).await.is_err(), "dials continue");
    Ok(())
}

/// Checks a hop with the final end at either side, and that the holder logs the reason.
fn check_each(name: &str, start: impl AsyncFn(&mut World) -> Result<Hop> + Sync) -> Result {
    for end in [0, 1] {
        for (has_udp, before) in [
            (true, Before::Nothing),
            (false, Before::Nothing),
            (true, Before::Replacement),
            (true, Before::ClockStep),
        ] {
            let case = format!("final end at {end}, UDP: {has_udp}, before: {before:?}");
            sim::run(name, async |world| {
                let (log, scenario) = (logs::capture(), logs::of_scenario());
                let reasons = || log.lines_with(&[&scenario, "closed by peer", "final end"]);
                let earlier = reasons().len();
                let hop = start(world).await?;
                if !has_udp {
                    world.net().drop_udp(hop.ends[0], hop.ends[1]);
                }
                check(world, &hop, end, before).await?;
                ensure!(reasons().len() > earlier, "no reason was logged");
                Ok(())
            })
            .context(case)?;
        }
    }
    Ok(())
}

#[test]
fn a_final_end_cuts_agents_and_their_proxies() -> Result {
    check_each("a_final_end_cuts_agents_and_their_proxies", agent_hop)
}

#[test]
fn a_final_end_cuts_peers() -> Result {
    check_each("a_final_end_cuts_peers", async |world| {
        peer_hop(world, "proxy-0").await
    })
}

#[test]
fn a_final_end_cuts_tunnels() -> Result {
    check_each("a_final_end_cuts_tunnels", tunnel_hop)
}

#[test]
fn a_final_end_cuts_users_also_during_a_drain() -> Result {
    let name = "a_final_end_cuts_users_also_during_a_drain";
    for (drains, before) in [
        (false, Before::Nothing),
        (false, Before::Replacement),
        (false, Before::ClockStep),
        (true, Before::Nothing),
    ] {
        sim::run(name, async |world| {
            let (proxies, _, echo, host) = fleet(world, 1).await?;
            let forward = format!("0:a-1/{}", echo.address);
            let (listed, clock) = (addresses(world, &proxies), world.wall_clock());
            let user = User::start_with_clock(world, host, listed, &forward, clock)?;
            let (dialer, until) = (user.client.dialer(), world.unix_time() + 15);
            let issued = world.pki().issue_until(Kind::User, "alice", until)?;
            dialer.set_credentials(&*world.pki().credentials(&issued)?)?;
            world.run_for(2 * SECOND).await;
            if before == Before::Replacement {
                // A resumable stream would move to the connection with the new certificate.
                user.client.set_resume_timeout(Duration::ZERO);
            }
            let mut stream = user.connect().await?;
            stream.write_all(b"x").await?;
            stream.read_u8().await?;
            if before == Before::Replacement {
                dialer.set_credentials(&*world.pki().issue(Kind::User, "alice")?)?;
            }
            let leaving = drains.then(|| world.leave(proxies[0])).transpose()?;
            let leaving = leaving.map(tokio::spawn);

            expect_cut(world, stream, until, before).await?;
            world.run_for(SECOND).await;
            let time = format_utc(until);
            let is_reason = |event: &Event| matches!(event, Event::Lost { why, .. } if why.contains(&time) && why.contains("mesh certs issue"));
            ensure!(user.count(is_reason) == 1);
            if before == Before::Replacement {
                user.echoes(b"hello").await?;
            }
            user.stop().await;
            if let Some(leaving) = leaving {
                leaving.await?;
            }
            Ok(())
        })
        .with_context(|| format!("drains: {drains}, before: {before:?}"))?;
    }
    Ok(())
}

#[test]
fn a_user_leaves_a_proxy_at_its_final_end() -> Result {
    let name = "a_user_leaves_a_proxy_at_its_final_end";
    sim::run(name, async |world| {
        let (proxies, agent, echo, host) = fleet(world, 1).await?;
        // The agent would otherwise cut the stream too.
        world.set_clock_off(agent, -1800);
        let until = world.unix_time() + 120;
        let issued = world.pki().issue_until(Kind::Proxy, "proxy-1", until)?;
        load(world, proxies[0], world.pki().credentials(&issued)?)?;
        let forward = format!("0:a-1/{}", echo.address);
        let (proxies, clock) = (addresses(world, &proxies), world.wall_clock());
        let user = User::start_with_clock(world, host, proxies, &forward, clock)?;
        expect_cut(world, user.connect().await?, until, Before::Nothing).await?;
        world.run_for(SECOND).await;
        let is_reason = |event: &Event| matches!(event, Event::Lost { why, .. } if why.contains("proxy/proxy-1 reached its final end"));
        ensure!(user.count(is_reason) == 1);
        user.stop().await;
        Ok(())
    })
}
