//! Streams that end without a new path: both sockets are reset.

use std::time::Duration;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::sim::{World, run, settings};
use mesh_harness::{Result, logs};

use super::sockets::expect_reset;
use super::support::{
    DETECTION, MS, Resumable, SECOND, TIMEOUT, detached_streams, expect_no_request_to_resume,
};

/// Returns the settings of an agent with this timeout, which can only be set in a file.
pub(super) fn agent_settings(world: &World, timeout: Duration) -> Result<node::config::Settings> {
    let text = format!(
        "role = \"agent\"\n[agent]\nproxies = [\"proxy.example.com:7443\"]\nresume_timeout = \"{}s\"\n",
        timeout.as_secs()
    );
    settings(world, Kind::Agent, &text)
}

/// Starts a fleet with these timeouts.
async fn with_timeouts(world: &mut World, origin: Duration, agent: Duration) -> Result<Resumable> {
    let settings = agent_settings(world, agent)?;
    let fleet = Resumable::start_with(world, 2, &|plan| {
        plan.load(&settings);
        Ok(())
    })
    .await?;
    fleet.user.client.set_resume_timeout(origin);
    Ok(fleet)
}

#[test]
fn the_shorter_timeout_resets_both_sockets() -> Result {
    let (name, shorter) = ("the_shorter_timeout_resets_both_sockets", 40 * SECOND);
    for (origin, agent) in [(shorter, TIMEOUT), (TIMEOUT, shorter)] {
        run(name, async |world| {
            let fleet = with_timeouts(world, origin, agent).await?;
            let mut sockets = fleet.open().await?;
            for &proxy in &fleet.proxies {
                world.kill(proxy);
            }
            for waited in sockets.expect_resets(DETECTION + shorter).await? {
                ensure!(waited >= shorter, "reset after {waited:?}");
            }
            let metrics = world.metrics(fleet.agent)?;
            ensure!(metrics.get("mesh_agent_unresumed_streams_total")? == 1.0);
            ensure!(detached_streams(world, fleet.agent)? == 0.0);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_timeout_of_zero_at_either_end_gives_plain_streams() -> Result {
    let name = "a_timeout_of_zero_at_either_end_gives_plain_streams";
    for (origin, agent) in [(Duration::ZERO, TIMEOUT), (TIMEOUT, Duration::ZERO)] {
        run(name, async |world| {
            let fleet = with_timeouts(world, origin, agent).await?;
            let mut sockets = fleet.open().await?;
            world.kill(fleet.proxies[0]);
            sockets.expect_resets(DETECTION).await?;
            // Another path existed.
            fleet.open().await?;
            expect_no_request_to_resume(world, fleet.agent)
        })?;
    }
    Ok(())
}

/// The user first closes its ports, or ends only its client.
#[test]
fn the_exit_of_a_user_leaves_no_detached_stream() -> Result {
    let name = "the_exit_of_a_user_leaves_no_detached_stream";
    for closes_ports in [true, false] {
        run(name, async |world| {
            let fleet = Resumable::start(world).await?;
            let mut sockets = fleet.open().await?;
            if closes_ports {
                ensure!(fleet.user.stop().await == 1);
            } else {
                fleet.user.client.shutdown().await;
            }
            sockets.expect_resets(SECOND).await?;
            ensure!(detached_streams(world, fleet.agent)? == 0.0);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn the_exit_of_an_agent_leaves_no_paused_stream() -> Result {
    let name = "the_exit_of_an_agent_leaves_no_paused_stream";
    run(name, async |world| {
        let fleet = Resumable::start(world).await?;
        let mut sockets = fleet.open().await?;
        world.stop(fleet.agent).await?;
        sockets.expect_resets(SECOND).await?;
        Ok(())
    })
}

/// A connection of the agent carries fewer streams than the limit, so the principal uses two proxies.
#[test]
fn detached_streams_of_a_principal_are_limited() -> Result {
    let name = "detached_streams_of_a_principal_are_limited";
    run(name, async |world| {
        let (log, scenario) = (logs::capture(), logs::of_scenario());
        let fleet = Resumable::start_with(world, 2, &|plan| {
            plan.config.common.quic.streams_max = 64;
            Ok(())
        })
        .await?;
        let (host, target) = (world.net().add_host("second"), &fleet.target);
        let second = target.start_user(world, host, &fleet.proxies[1..]).await?;
        let mut streams = Vec::new();
        for _ in 0..35 {
            streams.push(target.open(&fleet.user).await?);
            streams.push(target.open(&second).await?);
        }
        for &proxy in &fleet.proxies {
            world.kill(proxy);
        }
        world.run_for(DETECTION).await;
        ensure!(detached_streams(world, fleet.agent)? == 64.0);
        let mut resets = 0;
        for sockets in &mut streams {
            resets += usize::from(expect_reset(&mut sockets.target, MS).await.is_ok());
        }
        ensure!(resets == 70 - 64, "{resets} streams were reset");
        let warnings = log.lines_with(&[&scenario, "WARN", "raise quic.streams_max"]);
        ensure!(warnings.len() == 1, "{warnings:?}");
        ensure!(warnings[0]["principal"] == "user:alice", "{warnings:?}");
        Ok(())
    })
}
