//! A firewall lets UDP flows begin, and drops each after some bytes.

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::sim::{NodeId, World, run};
use tokio::time::timeout;

use super::support::{
    BOTH, Connections, ECHO, EchoStream, MINUTE, SECOND, UDP, WEBSOCKET, changes, connections,
    dial_echo, has_within, start_agent,
};
use crate::users::{User, addresses};

async fn transfer(world: &World, proxy: NodeId, agent: NodeId) -> Result {
    let echo = async { dial_echo(world, proxy, agent).await?.finish().await };
    timeout(5 * SECOND, echo).await?
}

#[test]
fn agents_leave_udp_until_the_firewall_is_gone() -> Result {
    for (bytes, proxies) in [(6_000, 1), (20_000, 1), (100_000, 1), (100_000, 3)] {
        run(
            "agents_leave_udp_until_the_firewall_is_gone",
            async |world| {
                let proxy = world.start_proxies(proxies).await?[0];
                let agent =
                    start_agent(world, |plan| plan.config.connection_count = Some(1)).await?;
                world.net().cut_udp_flows(agent, bytes);
                while world.elapsed() < MINUTE {
                    let _ = transfer(world, proxy, agent).await;
                    world.run_for(2 * SECOND).await;
                }
                // The first trial is in this time.
                while world.elapsed() < 2 * MINUTE {
                    transfer(world, proxy, agent).await?;
                    world.run_for(4 * SECOND).await;
                }
                world.stop(proxy).await?;
                world.run_for(8 * SECOND).await;
                world.restart(proxy).await?;
                world.run_for(3 * MINUTE).await;
                assert_eq!(connections(world, agent), WEBSOCKET);
                assert_eq!(changes(world, agent, "udp")?, 0);

                world.net().cut_udp_flows(agent, usize::MAX);
                world.run_for(10 * MINUTE).await;
                assert_eq!(connections(world, agent), UDP);
                transfer(world, proxy, agent).await
            },
        )
        .with_context(|| format!("{bytes} bytes, {proxies} proxies"))?;
    }
    Ok(())
}

#[test]
fn users_leave_udp_until_the_firewall_is_gone() -> Result {
    run(
        "users_leave_udp_until_the_firewall_is_gone",
        async |world| {
            let proxy = world.start_proxies(1).await?[0];
            start_agent(world, |_| ()).await?;
            let host = world.net().add_host("user");
            world.net().cut_udp_flows(host, 50_000);
            let user = User::start(
                world,
                host,
                addresses(world, &[proxy]),
                &format!("0:a-1/{ECHO}"),
            )?;
            world.run_for(SECOND).await;
            let mut stream = EchoStream::new(user.connect().await?).await?;
            for _ in 0..3 {
                stream.exchange().await?;
            }
            has_within(world, MINUTE / 2, proxy, BOTH).await?;
            // The first trial is in this time. A cut would pause the stream for longer.
            for _ in 0..25 {
                timeout(SECOND, stream.exchange()).await??;
                world.run_for(4 * SECOND).await;
            }
            world.net().cut_udp_flows(host, usize::MAX);
            world.run_for(13 * MINUTE).await;
            let Connections { udp, websocket } = connections(world, proxy);
            assert_eq!((udp, websocket), (2, 0));
            stream.finish().await
        },
    )
}

#[test]
fn repeated_outages_are_no_firewall() -> Result {
    run("repeated_outages_are_no_firewall", async |world| {
        let proxy = world.start_proxies(1).await?[0];
        let agent = start_agent(world, |_| ()).await?;
        for seconds in [5, 6, 7, 8, 40, 40, 40, 40] {
            world.run_for(MINUTE).await;
            world.cut(agent, proxy);
            world.run_for(seconds * SECOND).await;
            world.heal(agent, proxy);
        }
        has_within(world, MINUTE, agent, UDP).await?;
        assert_eq!(changes(world, agent, "websocket")?, 0);
        Ok(())
    })
}
