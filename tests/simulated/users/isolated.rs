//! Users of a proxy that has lost all its peers and agents.

use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::services::pattern;
use mesh_harness::sim::{Link, NodeId, World, run};
use node::user::Event;

use crate::users::{User, addresses, fleet};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

fn isolate(world: &World, proxies: &[NodeId], agent: NodeId) {
    for other in proxies[1..].iter().chain([&agent]) {
        world.cut(proxies[0], *other);
    }
}

fn is_refusal(event: &Event) -> bool {
    matches!(event, Event::Refused { .. })
}

#[test]
fn users_leave_an_isolated_proxy() -> Result {
    for count in [2, 3, 8] {
        run("users_leave_an_isolated_proxy", async |world| {
            world.net().set_default_link(Link::latency(10 * MS));
            let (proxies, agent, echo, host) = fleet(world, count).await?;
            let forward = format!("0:a-1/{}", echo.address);
            let user = User::start(world, host, addresses(world, &proxies), &forward)?;
            user.echoes(b"hello").await?;
            world.run_for(20 * SECOND).await;
            ensure!(user.proxy() == "proxy-1");
            isolate(world, &proxies, agent);
            world
                .within(3 * SECOND, "the user moves", |_| user.proxy() == "proxy-2")
                .await?;
            user.echoes(b"hello").await?;
            user.stop().await;

            // A later user does not stay there either, and its first connection succeeds.
            world.run_for(60 * SECOND).await;
            let later = User::start(world, host, addresses(world, &proxies), &forward)?;
            later.echoes(b"hello").await?;
            ensure!(later.proxy() == "proxy-2");
            later.stop().await;
            Ok(())
        })?;
    }
    Ok(())
}

/// The packets of the others still arrive. A new certificate does not lead the user back.
#[test]
fn users_leave_a_proxy_whose_packets_are_lost() -> Result {
    run(
        "users_leave_a_proxy_whose_packets_are_lost",
        async |world| {
            world.net().set_default_link(Link::latency(10 * MS));
            let (proxies, agent, echo, host) = fleet(world, 2).await?;
            let forward = format!("0:a-1/{}", echo.address);
            let user = User::start(world, host, addresses(world, &proxies), &forward)?;
            user.echoes(b"hello").await?;
            world.run_for(20 * SECOND).await;
            for other in [proxies[1], agent] {
                world.net().cut_one_way(proxies[0], other);
            }
            world
                .within(3 * SECOND, "the user moves", |_| user.proxy() == "proxy-2")
                .await?;
            let renewed = world.pki().issue(certs::Kind::User, "alice")?;
            user.client.dialer().set_credentials(&renewed)?;
            for _ in 0..200 {
                world.run_for(10 * MS).await;
                ensure!(user.proxy() == "proxy-2");
            }
            user.stop().await;
            Ok(())
        },
    )
}

/// The dial is sent with its first bytes, or without them after an idle time.
#[test]
fn a_dial_at_an_isolated_proxy_reaches_its_target_once() -> Result {
    for idle in [Duration::ZERO, 10 * SECOND] {
        let name = "a_dial_at_an_isolated_proxy_reaches_its_target_once";
        run(name, async |world| {
            world.net().set_default_link(Link::latency(10 * MS));
            let (proxies, agent, echo, host) = fleet(world, 2).await?;
            let forward = format!("0:a-1/{}", echo.address);
            let user = User::start(world, host, addresses(world, &proxies), &forward)?;
            user.echoes(b"hello").await?;
            world.run_for(idle).await;
            // The agent still receives the dial, but its answer is lost.
            world.cut(proxies[0], proxies[1]);
            world.net().cut_one_way(agent, proxies[0]);
            user.echoes(&pattern(0, 1000)).await?;
            world.run_for(30 * SECOND).await;
            ensure!(echo.stats.read() == 1005, "{} bytes", echo.stats.read());
            ensure!(user.proxy() == "proxy-2" && user.count(is_refusal) == 0);
            user.stop().await;
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_proxy_keeps_its_users_while_an_agent_responds() -> Result {
    let name = "a_proxy_keeps_its_users_while_an_agent_responds";
    run(name, async |world| {
        world.net().set_default_link(Link::latency(10 * MS));
        let (proxies, agent, echo, host) = fleet(world, 2).await?;
        let forward = format!("0:a-1/{}", echo.address);
        let user = User::start(world, host, addresses(world, &proxies), &forward)?;
        user.echoes(b"hello").await?;
        world.cut(proxies[0], proxies[1]);
        world.run_for(60 * SECOND).await;
        ensure!(user.proxy() == "proxy-1");
        world.cut(proxies[0], agent);
        world
            .within(3 * SECOND, "the user moves", |_| user.proxy() == "proxy-2")
            .await?;
        user.stop().await;
        Ok(())
    })
}

/// The user stays connected, gets its refusals at once, and is served when the agent returns.
#[test]
fn an_isolated_proxy_is_better_than_none() -> Result {
    run("an_isolated_proxy_is_better_than_none", async |world| {
        world.net().set_default_link(Link::latency(10 * MS));
        let (proxies, agent, echo, host) = fleet(world, 1).await?;
        let forward = format!("0:a-1/{}", echo.address);
        world.stop(agent).await?;
        let user = User::start(world, host, addresses(world, &proxies), &forward)?;
        for _ in 0..3 {
            let started = world.elapsed();
            ensure!(user.echoes(b"hello").await.is_err());
            let took = world.elapsed() - started;
            ensure!(took < SECOND, "refused after {took:?}");
            world.run_for(40 * SECOND).await;
        }
        world.restart(agent).await?;
        world
            .until("the agent is connected", |w| w.connections(agent) == 1)
            .await?;
        user.echoes(b"hello").await?;
        ensure!(
            user.count(|event| !is_refusal(event)) == 1,
            "only connected"
        );
        user.stop().await;
        Ok(())
    })
}

#[test]
fn users_are_served_after_a_restart_of_the_whole_cluster() -> Result {
    let name = "users_are_served_after_a_restart_of_the_whole_cluster";
    run(name, async |world| {
        world.net().set_default_link(Link::latency(10 * MS));
        let (proxies, agent, echo, host) = fleet(world, 3).await?;
        let forward = format!("0:a-1/{}", echo.address);
        let user = User::start(world, host, addresses(world, &proxies), &forward)?;
        user.echoes(b"hello").await?;
        for node in proxies.iter().chain([&agent]) {
            world.kill(*node);
        }
        world.run_for(30 * SECOND).await;
        world.restart(proxies[0]).await?;
        world
            .until("the user is connected", |_| user.proxy() == "proxy-1")
            .await?;
        for node in proxies[1..].iter().chain([&agent]) {
            world.restart(*node).await?;
        }
        world
            .until("the agent is connected", |w| w.connections(agent) == 3)
            .await?;
        user.echoes(b"hello").await?;
        user.stop().await;
        Ok(())
    })
}
