//! Standby agents and near agents, in virtual time.

use std::time::Duration;

use certs::Kind;
use mesh_harness::Result;
use mesh_harness::sim::{Fleet, Link, Running, Service, World, run, settings};
use node::config::NodeConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::balance::Balanced;

const SECOND: Duration = Duration::from_secs(1);

/// Names the first agent.
const STANDBY: &str = "standby = 'a-1'";

/// Returns which of `services` get any of 20 connections at `proxy`.
async fn used(
    world: &World,
    site: &Balanced,
    proxy: usize,
    services: &[&Running],
) -> Result<Vec<bool>> {
    let before = Vec::from_iter(services.iter().map(|it| it.stats.read()));
    site.echo(world, proxy, 20).await?;
    let pairs = services.iter().zip(before);
    Ok(pairs.map(|(it, before)| it.stats.read() > before).collect())
}

fn problems(world: &World, site: &Balanced) -> Result<Vec<String>> {
    let problems = world.proxy(site.fleet.proxies[0])?.reporter().problems();
    let kinds = problems.iter().map(|it| it.kind_name().to_owned());
    Ok(kinds.filter(|kind| kind.starts_with("standby")).collect())
}

#[test]
fn a_standby_follows_all_main_agents() -> Result {
    for keys in ["", "sticky = true", "prefer = 'near'"] {
        run("a_standby_follows_all_main_agents", async |world| {
            // More main agents than a connection tries without a standby.
            let site = Balanced::start(world, 6, &format!("{STANDBY}\n{keys}"), "").await?;
            let standby = site.serve(world, 0)?;
            for proxy in 0..2 {
                assert_eq!(used(world, &site, proxy, &[&standby]).await?, [true]);
                assert_eq!(site.failovers(world, proxy)?, 5.0);
            }
            let main = site.serve(world, 5)?;
            world.run_for(11 * SECOND).await;
            for proxy in 0..2 {
                let found = used(world, &site, proxy, &[&standby, &main]).await?;
                assert_eq!(found, [false, true]);
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_standby_is_reported_while_in_use_or_missing() -> Result {
    let name = "a_standby_is_reported_while_in_use_or_missing";
    run(name, async |world| {
        let site = Balanced::start(world, 2, STANDBY, "check = 'tcp'").await?;
        let standby = site.serve(world, 0)?;
        world.run_for(25 * SECOND).await;
        assert_eq!(problems(world, &site)?, ["standby_in_use"]);
        let metrics = world.metrics(site.fleet.proxies[0])?;
        assert_eq!(metrics.sum("mesh_port_standby_in_use"), 1.0);
        assert_eq!(used(world, &site, 1, &[&standby]).await?, [true]);
        assert_eq!(site.failovers(world, 1)?, 0.0);

        let main = site.serve(world, 1)?;
        world.run_for(25 * SECOND).await;
        assert_eq!(problems(world, &site)?, [""; 0]);
        let found = used(world, &site, 1, &[&standby, &main]).await?;
        assert_eq!(found, [false, true]);

        world.stop(site.fleet.agents[0]).await?;
        world.run_for(15 * SECOND).await;
        assert_eq!(problems(world, &site)?, ["standby_missing"]);
        Ok(())
    })
}

#[test]
fn a_quiet_port_reports_its_standby_after_the_pause() -> Result {
    let name = "a_quiet_port_reports_its_standby_after_the_pause";
    run(name, async |world| {
        let site = Balanced::start(world, 2, STANDBY, "").await?;
        site.serve(world, 0)?;
        site.echo(world, 0, 1).await?;
        world.run_for(60 * SECOND).await;
        assert_eq!(problems(world, &site)?, ["standby_in_use"]);
        site.serve(world, 1)?;
        site.echo(world, 0, 1).await?;
        world.run_for(6 * SECOND).await;
        assert_eq!(problems(world, &site)?, [""; 0]);
        Ok(())
    })
}

#[test]
fn a_standby_replaces_an_agent_at_a_peer_without_the_service() -> Result {
    let name = "a_standby_replaces_an_agent_at_a_peer_without_the_service";
    run(name, async |world| {
        let site = Balanced::start(world, 2, STANDBY, "").await?;
        let services = site.serve_all(world)?;
        let main = site.fleet.agents[1];
        if let NodeConfig::Agent(config) = world.config(main) {
            config.services.clear();
        }
        world.reload(main)?;
        world.run_for(SECOND).await;
        let found = used(world, &site, 1, &[&services[0], &services[1]]).await?;
        assert_eq!(found, [true, false]);
        Ok(())
    })
}

/// Two proxies with a site of `a-*`, which has these further `keys`. Both agents are connected to the first proxy only.
async fn website(world: &mut World, keys: &str) -> Result<Fleet> {
    let config = format!(
        "role = 'proxy'\n[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nopen = true\n\
         [[site]]\nname = 'shop.test'\nagent = 'a-*'\ntarget = '127.0.0.1:80'\n{keys}"
    );
    Fleet::builder(2, 2)
        .proxy_settings(settings(world, Kind::Proxy, &config)?)
        .allow("127.0.0.1:80")
        .at_first_proxy()
        .settle(3 * SECOND)
        .start(world)
        .await
}

/// Sends 20 requests to `proxy`, one after the other. Returns the statuses other than 200.
async fn failures(world: &World, fleet: &Fleet, proxy: usize) -> Result<Vec<u16>> {
    let (address, mut statuses) = (fleet.address(world, proxy, 80), Vec::new());
    for _ in 0..20 {
        let mut socket = world.connect(fleet.client, address).await?;
        socket
            .write_all(b"GET / HTTP/1.1\r\nHost: shop.test\r\n\r\n")
            .await?;
        let mut start = [0; 12];
        socket.read_exact(&mut start).await?;
        statuses.push(str::from_utf8(&start[9..])?.parse()?);
    }
    statuses.retain(|status| *status != 200);
    Ok(statuses)
}

#[test]
fn an_agent_is_avoided_after_three_response_timeouts() -> Result {
    let name = "an_agent_is_avoided_after_three_response_timeouts";
    // A standby gets no repetition until the main agent is avoided.
    for (keys, lost) in [("", 0), (STANDBY, 2), ("standby = 'a-1'\nsticky = true", 2)] {
        run(name, async |world| {
            let fleet = website(world, &format!("response_timeout = '2s'\n{keys}")).await?;
            let _healthy = world.serve_loopback(fleet.agents[0], 80, Service::HttpEcho)?;
            let hung = world.serve_loopback(fleet.agents[1], 80, Service::Silent)?;
            for proxy in 0..2 {
                assert_eq!(
                    failures(world, &fleet, proxy).await?,
                    vec![504; lost],
                    "{keys}"
                );
                assert_eq!(hung.stats.accepted(), 3 * (proxy + 1), "{keys}");
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_standby_replaces_an_agent_that_forbids_the_target() -> Result {
    let name = "a_standby_replaces_an_agent_that_forbids_the_target";
    run(name, async |world| {
        let fleet = website(world, STANDBY).await?;
        let _standby = world.serve_loopback(fleet.agents[0], 80, Service::HttpEcho)?;
        if let NodeConfig::Agent(config) = world.config(fleet.agents[1]) {
            config.allow.0.clear();
        }
        world.reload(fleet.agents[1])?;
        for proxy in 0..2 {
            assert_eq!(failures(world, &fleet, proxy).await?, [0; 0]);
            let metrics = world.metrics(fleet.proxies[proxy])?;
            assert_eq!(metrics.sum("mesh_ingress_failovers_total"), 1.0);
        }
        Ok(())
    })
}

#[test]
fn near_agents_are_preferred_while_healthy() -> Result {
    run("near_agents_are_preferred_while_healthy", async |world| {
        let site = Balanced::start(world, 3, "prefer = 'near'", "").await?;
        let (agents, proxies) = (&site.fleet.agents, &site.fleet.proxies);
        let far = Link::latency(Duration::from_millis(60));
        world.net().set_path(agents[0], proxies[0], far);
        // The shortest round trip of a connection never grows.
        world.stop(agents[0]).await?;
        world.restart(agents[0]).await?;
        world.run_for(10 * SECOND).await;
        let far = site.serve(world, 0)?;
        // The second proxy learns the distances from the first one.
        for proxy in 0..2 {
            assert_eq!(used(world, &site, proxy, &[&far]).await?, [true]);
        }
        let near = [site.serve(world, 1)?, site.serve(world, 2)?];
        world.run_for(11 * SECOND).await;
        for proxy in 0..2 {
            let found = used(world, &site, proxy, &[&far, &near[0], &near[1]]).await?;
            assert_eq!(found, [false, true, true]);
        }
        Ok(())
    })
}
