//! Agents and streams return when their only address works again.

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::clusters::ping;
use mesh_harness::sim::{Answer, Balancing, World, echoes, run};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

use super::support::start_user;
use crate::agents::support::{
    Arrivals, SECOND, advertise_nowhere, wait_until_proxies_know_each_other,
};
use crate::websocket::support::{ECHO, EchoStream, start_agent};

#[test]
fn an_agent_follows_a_floating_address() -> Result {
    for count in [Some(1), None] {
        run("an_agent_follows_a_floating_address", async |world| {
            let proxies = world
                .start_proxies_with(3, &mut |index, plan| {
                    advertise_nowhere(plan);
                    plan.config.common.quic.peer_advertise =
                        Some(format!("p{index}.example.com:7443"));
                    Ok(())
                })
                .await?;
            let (proxies, net) = (proxies, world.net().clone());
            for (index, proxy) in proxies.iter().enumerate() {
                let answer = Answer::Addresses(vec![net.ip(proxy)]);
                net.set_name(&format!("p{index}.example.com"), answer);
            }
            let (active, standby) = (proxies[0], proxies[1]);
            let floating = net.add_balancer(7443, Balancing::RoundRobin);
            net.add_backend(floating, world.quic_addr(active));
            let agent = start_agent(world, |plan| {
                plan.config.proxies = vec![net.balancer_address(floating).to_string()];
                plan.config.connection_count = count;
            });
            let agent = agent.await?;
            world.run_for(60 * SECOND).await;
            echoes(world.dial(active, agent, ECHO).await?, b"x").await?;

            world.kill(active);
            net.remove_backend(floating, world.quic_addr(active));
            net.add_backend(floating, world.quic_addr(standby));
            let has_moved = |w: &World| w.agent_connections(standby) > 0;
            world
                .within(6 * SECOND, "the agent has moved", has_moved)
                .await?;
            echoes(world.dial(standby, agent, ECHO).await?, b"x").await
        })
        .with_context(|| format!("connection count: {count:?}"))?;
    }
    Ok(())
}

#[test]
fn an_agent_returns_while_dns_is_down() -> Result {
    const HOST: &str = "proxy.example.com";
    for outage in [Answer::Failure, Answer::Silence] {
        run("an_agent_returns_while_dns_is_down", async |world| {
            let address = format!("{HOST}:7443");
            let proxy = world
                .start_proxies_with(1, &mut |_, plan| {
                    plan.config.common.quic.advertise = vec![address.clone()];
                    Ok(())
                })
                .await?[0];
            let answer = Answer::Addresses(vec![world.net().ip(proxy)]);
            world.net().set_name(HOST, answer);
            let agent =
                start_agent(world, |plan| plan.config.proxies = vec![address.clone()]).await?;
            world.run_for(5 * SECOND).await;
            ensure!(world.connections(agent) == 1);

            world.net().set_name(HOST, outage.clone());
            world.run_for(120 * SECOND).await;
            world.kill(proxy);
            world.run_for(SECOND).await;
            world.restart(proxy).await?;
            let has_returned = |w: &World| w.agent_connections(proxy) > 0;
            world
                .within(20 * SECOND, "the agent has returned", has_returned)
                .await?;
            echoes(world.dial(proxy, agent, ECHO).await?, b"x").await
        })
        .with_context(|| format!("{outage:?}"))?;
    }
    Ok(())
}

#[test]
fn a_dead_proxy_does_not_delay_an_agents_stop() -> Result {
    run(
        "a_dead_proxy_does_not_delay_an_agents_stop",
        async |world| {
            let proxies = world.start_proxies(2).await?;
            let agent = start_agent(world, |_| ()).await?;
            world.run_for(30 * SECOND).await;
            ensure!(world.connections(agent) == 2);

            world.kill(proxies[0]);
            assert_eq!(timeout(4 * SECOND, world.stop(agent)).await??, 0);
            Ok(())
        },
    )
}

#[test]
fn streams_survive_an_outage_just_below_their_timeout() -> Result {
    let name = "streams_survive_an_outage_just_below_their_timeout";
    // After an orderly stop, both ends notice the loss at once, so their timeouts start earliest.
    for (outage, limit, is_orderly) in [
        (14_u32, 15_u32, false),
        (14, 15, true),
        (115, 120, false),
        (115, 120, true),
    ] {
        run(name, async |world| {
            let proxy = world.start_proxies(1).await?[0];
            start_agent(world, |_| ()).await?;
            world.run_for(5 * SECOND).await;
            let user = start_user(world, &[proxy], "a-1").await?;
            user.client.set_resume_timeout(limit * SECOND);
            let idle = EchoStream::new(user.connect().await?).await?;
            let mut active = user.connect().await?;
            ping(&mut active).await?;

            if is_orderly {
                world.stop(proxy).await?;
            }
            world.kill(proxy);
            active.write_u8(1).await?;
            world.run_for(outage * SECOND).await;
            world.restart(proxy).await?;
            let echo = timeout(30 * SECOND, active.read_u8()).await??;
            assert_eq!(echo, 1);
            idle.finish().await
        })
        .with_context(|| format!("outage of {outage} s; orderly: {is_orderly}"))?;
    }
    Ok(())
}

#[test]
fn a_fleet_returns_within_one_spread_after_all_proxies_were_down() -> Result {
    run("a_fleet_returns_within_one_spread", async |world| {
        // Both give a spread of 7.6 s.
        let (size, budget): (usize, usize) = world.size((100, 35), (1000, 200));
        let arrivals: [Arrivals; 2] = Default::default();
        let proxies = world
            .start_proxies_with(2, &mut |index, plan| {
                arrivals[index].watch(plan);
                plan.config.reconnects_per_second = u32::try_from(budget)?;
                Ok(())
            })
            .await?;
        wait_until_proxies_know_each_other(world).await;
        let agents = world.start_agents_with(size, &mut |_, _| Ok(())).await?;
        // The agents' timers are in step at the first outage, and no longer at the second.
        for outage in [8, 5] {
            // By then the proxies have announced the current spread.
            world.run_for(70 * SECOND).await;

            for proxy in &proxies {
                world.kill(*proxy);
            }
            world.run_for(outage * SECOND).await;
            let since = Instant::now();
            for proxy in &proxies {
                world.restart(*proxy).await?;
            }
            world.run_for(10 * SECOND).await;
            ensure!(world.all_hold(&agents, 2));
            for at_proxy in &arrivals {
                let most = at_proxy.most_in_a_second(since);
                ensure!(most <= budget, "{outage} s: {most} connections in a second");
                assert!(at_proxy.since(since).len() >= size);
            }
        }
        Ok(())
    })
}
