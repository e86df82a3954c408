//! The dial of a command that has just started. All times are those of the simulator.

use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{HostId, Link, NodeId, Running, World, echoes, run};
use node::user::Request;
use tokio::task::JoinSet;

use crate::users::{User, addresses, fleet, fleet_of};

const MS: Duration = Duration::from_millis(1);

fn set_round_trip(world: &World, host: HostId, proxy: NodeId, millis: u32) {
    let link = Link::latency(millis * MS / 2);
    world.net().set_link(host, proxy, link.clone());
    world.net().set_link(proxy, host, link);
}

/// Returns the time of the dial, and its proxy.
async fn first_dial(
    world: &World,
    host: HostId,
    proxies: &[NodeId],
    echo: &Running,
) -> Result<(Duration, String)> {
    let began = world.elapsed();
    let user = User::start(
        world,
        host,
        addresses(world, proxies),
        "0:a-1/service:unused",
    )?;
    let request = Request {
        agent: "a-1".parse()?,
        target: echo.address.to_string().parse()?,
    };
    let stream = user.client.dialer().dial(&request, None).await?;
    let took = world.elapsed() - began;
    echoes(stream, b"SSH-2.0").await?;
    Ok((took, user.proxy()))
}

#[test]
fn the_first_dial_takes_two_round_trips_and_one_proxy() -> Result {
    run(
        "the_first_dial_takes_two_round_trips_and_one_proxy",
        async |world| {
            let (proxies, _, echo, host) = fleet(world, 2).await?;
            // The second attempt begins after the first handshake, and is answered sooner.
            set_round_trip(world, host, proxies[0], 800);
            set_round_trip(world, host, proxies[1], 20);
            let (took, proxy) = first_dial(world, host, &proxies, &echo).await?;
            // The proxy needs 40 ms for the agent and its target.
            ensure!(
                took == 1_640 * MS && proxy == "proxy-1",
                "{took:?} at {proxy}"
            );
            ensure!(echo.stats.accepted() == 1);
            Ok(())
        },
    )
}

#[test]
fn a_proxy_that_is_about_to_leave_does_not_serve_the_first_dial() -> Result {
    run(
        "a_proxy_that_is_about_to_leave_does_not_serve_the_first_dial",
        async |world| {
            let (proxies, _, echo, host) = fleet_of(world, 2, 29_000 * MS).await?;
            set_round_trip(world, host, proxies[0], 100);
            world.run_for(5_000 * MS).await;
            let mut leaving = JoinSet::new();
            leaving.spawn(world.leave(proxies[0])?);
            world.run_for(100 * MS).await;
            let (_, proxy) = first_dial(world, host, &proxies, &echo).await?;
            ensure!(proxy == "proxy-2" && echo.stats.accepted() == 1);
            Ok(())
        },
    )
}

#[test]
fn the_first_dial_leaves_a_proxy_that_is_silent_after_the_handshake() -> Result {
    run(
        "the_first_dial_leaves_a_proxy_that_is_silent_after_the_handshake",
        async |world| {
            let (proxies, _, echo, host) = fleet(world, 2).await?;
            set_round_trip(world, host, proxies[0], 100);
            let cut = async {
                tokio::time::sleep(80 * MS).await;
                world
                    .net()
                    .set_link(host, proxies[0], Link::latency(MS).lossy(1.0));
            };
            let (dialled, ()) = tokio::join!(first_dial(world, host, &proxies, &echo), cut);
            let (took, proxy) = dialled?;
            ensure!(
                took < 1_200 * MS && proxy == "proxy-2",
                "{took:?} at {proxy}"
            );
            ensure!(echo.stats.accepted() == 1);
            Ok(())
        },
    )
}
