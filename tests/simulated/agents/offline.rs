//! Offline agents stay listed while proxies crash, restart and are replaced.

use std::ops::Range;

use anyhow::{Context as _, ensure};
use certs::format_utc;
use mesh_harness::Result;
use mesh_harness::sim::{AgentPlan, NodeId, World, run};

use crate::agents::support::{SECOND, listed, stay};

/// Checks that a proxy has last seen `a-1` at `time`, or up to `error_secs` earlier.
fn check_seen(world: &World, proxy: NodeId, time: i64, error_secs: i64) -> Result<String> {
    let agent = listed(world, proxy, "a-1")?;
    let seen = agent.last_seen.clone().context("it is not gone")?;
    let expected = format_utc(time - error_secs)..=format_utc(time);
    ensure!(expected.contains(&seen), "{agent:?}, not {expected:?}");
    ensure!(agent.last_certificate.is_some(), "{agent:?}");
    Ok(seen)
}

/// Starts two proxies, and an agent that is connected only to the second one.
async fn start_agent_at_peer(world: &mut World) -> Result<(Vec<NodeId>, NodeId)> {
    let proxies = world.start_proxies(2).await?;
    let address = world.quic_addr(proxies[1]).to_string();
    let mut configure = |_, plan: &mut AgentPlan| {
        plan.config.proxies = vec![address.clone()];
        plan.config.connection_count = Some(1);
        stay(plan);
        Ok(())
    };
    let agent = world.start_agents_with(1, &mut configure).await?[0];
    world.run_for(100 * SECOND).await;
    Ok((proxies, agent))
}

#[test]
fn last_seen_is_the_last_packet_and_not_the_timeout() -> Result {
    run(
        "last_seen_is_the_last_packet_and_not_the_timeout",
        async |world| {
            let (proxies, agent) = start_agent_at_peer(world).await?;
            let time = world.unix_time();
            world.kill(agent);
            world.run_for(100 * SECOND).await;
            // The last keepalive is up to 5 s older than the kill, and whole seconds can add one.
            check_seen(world, proxies[1], time + 1, 7)?;
            let end = listed(world, proxies[1], "a-1")?.end.context("no end")?;
            ensure!((99.0..=106.0).contains(&end.ago_seconds), "{end:?}");
            Ok(())
        },
    )
}

#[test]
fn an_agent_that_dies_with_its_proxy_was_last_seen_with_it() -> Result {
    run(
        "an_agent_that_dies_with_its_proxy_was_last_seen_with_it",
        async |world| {
            let (proxies, agent) = start_agent_at_peer(world).await?;
            world.kill(agent);
            world.kill(proxies[1]);
            world.run_for(100 * SECOND).await;
            let end = listed(world, proxies[0], "a-1")?.end.context("no end")?;
            assert_eq!(end.reason, "with_peer");
            ensure!((99.0..=106.0).contains(&end.ago_seconds), "{end:?}");
            Ok(())
        },
    )
}

#[test]
fn a_lost_agent_is_a_problem_of_the_mesh_for_a_day() -> Result {
    run(
        "a_lost_agent_is_a_problem_of_the_mesh_for_a_day",
        async |world| {
            let proxy = world.start_proxies(1).await?[0];
            let agents = world.start_agents(2).await?;
            let problems = |world: &World| -> Result<Vec<String>> {
                let problems = world.proxy(proxy)?.reporter().agent_problems();
                Ok(problems.into_iter().map(|problem| problem.what).collect())
            };
            world.run_for(10 * SECOND).await;
            world.kill(agents[0]);
            world.stop(agents[1]).await?;
            world.run_for(30 * SECOND).await;
            assert_eq!(
                problems(world)?,
                ["an agent was lost in the last day, and has not returned: a-1"]
            );
            assert_eq!(world.proxy(proxy)?.reports().status().problems, []);
            world.run_for(86_400 * SECOND).await;
            ensure!(problems(world)?.is_empty());
            Ok(())
        },
    )
}

#[test]
fn an_agent_reports_how_long_its_state_has_lasted() -> Result {
    run(
        "an_agent_reports_how_long_its_state_has_lasted",
        async |world| {
            let proxy = world.start_proxies(1).await?[0];
            let agent = world.start_agents(1).await?[0];
            let check = |world: &World, state: &str, seconds: Range<f64>| {
                let running = world.bound(agent)?.agent().context("no agent")?;
                let status = running.reporter().status();
                let age = status.state_seconds.context("no duration")?;
                ensure!(
                    status.state == state && seconds.contains(&age),
                    "{status:?}"
                );
                Ok(())
            };
            world.run_for(1000 * SECOND).await;
            world.kill(proxy);
            world.run_for(100 * SECOND).await;
            check(world, "connecting", 80.0..100.0)?;
            world.restart(proxy).await?;
            world
                .until("it connects", |world| world.connections(agent) == 1)
                .await?;
            world.run_for(50 * SECOND).await;
            check(world, "connected", 49.0..52.0)
        },
    )
}

#[test]
fn a_power_cut_of_both_hosts_leaves_the_agent_listed() -> Result {
    run(
        "a_power_cut_of_both_hosts_leaves_the_agent_listed",
        async |world| {
            let proxy = world.start_proxies(1).await?[0];
            let agent = world.start_agents(1).await?[0];
            world.run_for(3700 * SECOND).await;
            let time = world.unix_time();
            world.kill(agent);
            // The second start must not take the first one for a sighting.
            for _ in 0..2 {
                world.kill(proxy);
                world.run_for(600 * SECOND).await;
                world.restart(proxy).await?;
                world.run_for(5 * SECOND).await;
                let seen = check_seen(world, proxy, time, 100)?;
                let error = world
                    .dial(proxy, agent, "127.0.0.1:22")
                    .await
                    .err()
                    .context("no error")?;
                ensure!(
                    format!("{error:#}").contains(&format!("last seen at {seen}")),
                    "{error:#}"
                );
            }
            world.skip_time(400 * 86_400 * SECOND);
            world.run_for(3700 * SECOND).await;
            check_seen(world, proxy, time, 100)?;
            Ok(())
        },
    )
}

#[test]
fn stopped_and_new_proxies_learn_the_time_from_peers() -> Result {
    run(
        "stopped_and_new_proxies_learn_the_time_from_peers",
        async |world| {
            let proxies = world.start_proxies(2).await?;
            let agent = world.start_agents(1).await?[0];
            world.run_for(10 * SECOND).await;
            world.stop(proxies[1]).await?;
            world.run_for(200 * SECOND).await;
            world.stop(agent).await?;
            let time = world.unix_time();
            world.run_for(100 * SECOND).await;
            world.restart(proxies[1]).await?;
            let new = world.start_proxies(1).await?[0];
            world.run_for(10 * SECOND).await;
            check_seen(world, proxies[1], time, 3)?;

            world.kill(proxies[0]);
            world.kill(proxies[1]);
            world.kill(new);
            world.run_for(SECOND).await;
            world.restart(new).await?;
            check_seen(world, new, time, 3)?;
            Ok(())
        },
    )
}
