//! Users when an agent or their only proxy leaves, and when they leave themselves.

use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Link, Service, World, run};
use node::user::Event;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::users::{User, addresses, fleet};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

fn draining(event: &Event) -> bool {
    matches!(event, Event::Refused { reason, .. } if *reason == "draining")
}

/// The user reports the leaving agent at once, and neither waits for another proxy nor changes to one.
#[test]
fn a_leaving_agent_does_not_move_its_users() -> Result {
    for count in [1, 2] {
        let name = "a_leaving_agent_does_not_move_its_users";
        run(name, async |world| {
            world.net().set_default_link(Link::latency(20 * MS));
            let (proxies, agent, echo, host) = fleet(world, count).await?;
            let forward = format!("0:a-1/{}", echo.address);
            let user = User::start(world, host, addresses(world, &proxies), &forward)?;
            let mut open = user.connect().await?;
            open.write_all(b"x").await?;
            open.read_exact(&mut [0]).await?;
            let used = user.proxy();
            // The agent waits for the open stream, and serves until the last second before its deadline.
            let left = tokio::spawn(world.leave(agent)?);
            world.run_for(28 * SECOND).await;
            user.echoes(b"hello").await?;
            world.run_for(SECOND).await;
            for _ in 0..5 {
                let started = world.elapsed();
                ensure!(
                    user.echoes(b"hello").await.is_err(),
                    "the leaving agent still served"
                );
                let took = world.elapsed() - started;
                ensure!(took < SECOND, "{count} proxies: refused after {took:?}");
            }
            ensure!(user.proxy() == used, "at {} now", user.proxy());
            let others =
                |event: &Event| !draining(event) && !matches!(event, Event::Connected { .. });
            ensure!(user.count(draining) == 1 && user.count(others) == 0);
            drop(open);
            left.await?;
            user.stop().await;
            Ok(())
        })?;
    }
    Ok(())
}

/// When the only proxy leaves, its user reports the loss and the reconnection.
#[test]
fn the_loss_of_the_only_proxy_is_reported() -> Result {
    let name = "the_loss_of_the_only_proxy_is_reported";
    run(name, async |world| {
        world.net().set_default_link(Link::latency(20 * MS));
        let (proxies, _, echo, host) = fleet(world, 1).await?;
        let forward = format!("0:a-1/{}", echo.address);
        let user = User::start(world, host, addresses(world, &proxies), &forward)?;
        let mut open = user.connect().await?;
        open.write_all(b"x").await?;
        open.read_exact(&mut [0]).await?;
        let lost = |event: &Event| matches!(event, Event::Lost { .. });
        let connected = |event: &Event| matches!(event, Event::Connected { .. });
        let left = tokio::spawn(world.leave(proxies[0])?);
        // By then, the user waits long between its attempts to reach another proxy.
        world.run_for(20 * SECOND).await;
        ensure!(user.proxy() == "proxy-1" && user.count(lost) == 0);
        drop(open);
        left.await?;
        world
            .within(SECOND, "the user reports the loss", |_| {
                user.proxy().is_empty()
            })
            .await?;
        ensure!(user.count(lost) == 1, "reported {} times", user.count(lost));

        world.kill(proxies[0]);
        world.restart(proxies[0]).await?;
        world
            .until("the user is connected again", |_| user.proxy() == "proxy-1")
            .await?;
        ensure!(user.count(lost) == 1 && user.count(connected) == 2);
        user.stop().await;
        Ok(())
    })
}

/// When a user has disconnected, each node on the way ends the user's dial and stops waiting for the target.
#[test]
fn a_disconnected_users_dial_ends_at_every_hop() -> Result {
    let name = "a_disconnected_users_dial_ends_at_every_hop";
    run(name, async |world| {
        world.net().set_default_link(Link::latency(20 * MS));
        let proxies = world.start_proxies(2).await?;
        let target = world.net().add_host("services");
        let echo = world.serve(target, 7, Service::Echo)?;
        let agents = world
            .start_agents_with(1, &mut |_, plan| plan.allow(&[echo.rule()]))
            .await?;
        let agent = agents[0];
        world
            .until("the agent is connected", |w| w.all_hold(&agents, 2))
            .await?;
        let host = world.net().add_host("user");
        // The agent is connected to the other proxy alone, so that the dial crosses the hop between the two.
        world.cut(agent, proxies[0]);
        world
            .until("one proxy is disconnected", |w| w.connections(agent) == 1)
            .await?;
        let forward = format!("0:a-1/{}", echo.address);
        let user = User::start(world, host, addresses(world, &proxies[..1]), &forward)?;
        user.echoes(b"hello").await?;
        ensure!(user.proxy() == "proxy-1");
        let nodes = [proxies[0], proxies[1], agent];
        let open = |w: &World| -> f64 {
            let of = |node| {
                let metrics = w.metrics(node);
                metrics.and_then(|m| m.get("mesh_streams_open"))
            };
            nodes.iter().map(|node| of(*node).unwrap()).sum()
        };
        world
            .until("all streams have ended", |w| open(w) < 0.5)
            .await?;
        // From here on, the target does not answer.
        world.net().kill(target);
        let mut waiting = Vec::new();
        for _ in 0..10 {
            waiting.push(user.connect().await?);
        }
        world
            .within(SECOND, "the agent dials", |w| open(w) > 49.5)
            .await?;
        for socket in waiting {
            socket.set_reset_on_close(true);
            drop(socket);
        }
        world
            .within(SECOND, "no dial is open", |w| open(w) < 0.5)
            .await?;
        user.stop().await;
        Ok(())
    })
}
