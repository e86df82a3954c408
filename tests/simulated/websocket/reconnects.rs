//! A QUIC connection outlives its TCP connections, and ends when its proxy does.

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Balancing, Link, run};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::support::{
    CONNECT_BOUND, IDLE_TIMEOUT, MINUTE, MS, SECOND, UDP, connected_within, connects, dial_echo,
    gauge, has_within, pair_without_udp, requests, start_agent,
};
use crate::agents::support::advertise_nowhere;

const RECONNECTS: &str = "mesh_websocket_reconnects_total";

#[test]
fn streams_survive_a_replaced_tcp_connection() -> Result {
    run("streams_survive_a_replaced_tcp_connection", async |world| {
        let mut random = StdRng::seed_from_u64(world.seed());
        let (proxy, agent) = pair_without_udp(world).await?;
        let mut stream = dial_echo(world, proxy, agent).await?;
        let resets = world.size(100, 1200);
        for _ in 0..resets {
            // The reset loses data of either direction, or acknowledgements.
            let reset = async {
                world.run_for(random.random_range(0..30) * MS).await;
                world.net().reset_tcp(agent, proxy);
            };
            let exchange = tokio::time::timeout(3 * SECOND, stream.exchange());
            tokio::join!(exchange, reset, world.run_for(3 * SECOND)).0??;
        }
        stream.finish().await?;
        assert_eq!(gauge(world, agent, RECONNECTS)?, resets);
        assert_eq!(requests(world, proxy, "resumed")?, resets);
        assert_eq!(connects(world, agent, "ok")?, 1);
        Ok(())
    })
}

#[test]
fn a_silent_tcp_connection_is_replaced() -> Result {
    run("a_silent_tcp_connection_is_replaced", async |world| {
        let (proxy, agent) = pair_without_udp(world).await?;
        let mut stream = dial_echo(world, proxy, agent).await?;
        world.run_for(5 * MINUTE).await;
        assert_eq!(gauge(world, agent, RECONNECTS)?, 0);
        // At each phase of the keepalive, with and without data in transit.
        for seconds in 0..5 {
            world.run_for(seconds * SECOND).await;
            world.net().silence_tcp(agent, proxy);
            stream.exchange().await?;
            world.run_for(seconds * SECOND).await;
            world.net().silence_tcp(agent, proxy);
            world.run_for(2 * IDLE_TIMEOUT).await;
        }
        // From the second time on, the connection that has taken over the new streams is replaced too.
        assert_eq!(gauge(world, agent, RECONNECTS)?, 10 + 9);
        stream.finish().await
    })
}

/// The proxy's probes keep arriving meanwhile.
#[test]
fn a_tcp_connection_that_stalls_towards_the_proxy_is_replaced() -> Result {
    let name = "a_tcp_connection_that_stalls_towards_the_proxy_is_replaced";
    for (idle_seconds, is_in_use) in [
        (0, true),
        (11, false),
        (14, false),
        (17, false),
        (20, false),
    ] {
        run(name, async |world| {
            let (proxy, agent) = pair_without_udp(world).await?;
            let mut stream = dial_echo(world, proxy, agent).await?;
            world.run_for(idle_seconds * SECOND).await;
            world.net().silence_tcp_upwards(agent, proxy);
            if is_in_use {
                stream.exchange().await?;
            }
            world.run_for(2 * IDLE_TIMEOUT).await;
            assert_eq!(gauge(world, agent, RECONNECTS)?, 1);
            stream.finish().await
        })?;
    }
    Ok(())
}

#[test]
fn a_token_that_reaches_the_wrong_proxy_is_sent_again() -> Result {
    let name = "a_token_that_reaches_the_wrong_proxy_is_sent_again";
    run(name, async |world| {
        let proxies = world
            .start_proxies_with(3, &mut |_, plan| {
                advertise_nowhere(plan);
                plan.config.peers.clear();
                Ok(())
            })
            .await?;
        let balancer = world.net().add_balancer(443, Balancing::RoundRobin);
        for proxy in &proxies {
            world.net().add_backend(balancer, world.quic_addr(*proxy));
        }
        let url = format!("https://{}/mesh", world.net().balancer_address(balancer));
        let agent = start_agent(world, |plan| {
            plan.config.proxies = vec![url.clone()];
            plan.config.connection_count = Some(1);
        })
        .await?;
        connected_within(world, CONNECT_BOUND, agent).await?;
        let (holders, others): (Vec<_>, Vec<_>) = proxies
            .into_iter()
            .partition(|proxy| world.agent_connections(*proxy) == 1);

        let stream = dial_echo(world, holders[0], agent).await?;
        world.net().reset_tcp(agent, holders[0]);
        stream.finish().await?;
        for proxy in others {
            assert_eq!(requests(world, proxy, "unknown")?, 1);
        }
        Ok(())
    })
}

#[test]
fn a_replaced_tcp_connection_triggers_the_return_to_udp() -> Result {
    let name = "a_replaced_tcp_connection_triggers_the_return_to_udp";
    run(name, async |world| {
        let (proxy, agent) = pair_without_udp(world).await?;
        world.run_for(20 * SECOND).await;
        world.net().allow_udp(agent, proxy);
        world.net().reset_tcp(agent, proxy);
        has_within(world, CONNECT_BOUND, agent, UDP).await
    })
}

#[test]
fn a_restarted_proxy_is_noticed_before_the_idle_timeout() -> Result {
    let name = "a_restarted_proxy_is_noticed_before_the_idle_timeout";
    run(name, async |world| {
        let (proxy, agent) = pair_without_udp(world).await?;
        world.run_for(2 * MINUTE).await;
        // The kernel resets the connections of a process that has crashed.
        world.net().reset_tcp(agent, proxy);
        world.kill(proxy);
        world.run_for(MS).await;
        world.restart(proxy).await?;
        world
            .within(CONNECT_BOUND, "the agent has reconnected", |w| {
                w.agent_connections(proxy) == 1
            })
            .await?;
        assert_eq!(requests(world, proxy, "unknown")?, 1);
        dial_echo(world, proxy, agent).await?.finish().await
    })
}

#[test]
fn a_draining_proxy_accepts_only_known_tokens() -> Result {
    run(
        "a_draining_proxy_accepts_only_known_tokens",
        async |world| {
            let (proxy, agent) = pair_without_udp(world).await?;
            // Otherwise the only proxy would prolong its notice for the stream.
            if let node::config::NodeConfig::Proxy(config) = world.config(proxy) {
                config.drain_notice = std::time::Duration::ZERO;
            }
            world.reload(proxy)?;
            let stream = dial_echo(world, proxy, agent).await?;
            let drain = tokio::spawn(world.leave(proxy)?);
            world.run_for(6 * SECOND).await;

            let late = start_agent(world, |_| ()).await?;
            world.net().drop_udp(late, proxy);
            world.run_for(11 * SECOND).await;
            assert_eq!(connects(world, late, "ok")?, 0);
            ensure!(connects(world, late, "refused")? > 0);

            world.net().reset_tcp(agent, proxy);
            stream.finish().await?;
            assert_eq!(drain.await?, 0, "streams were cut");
            world
                .within(SECOND, "the agent notices the end", |w| {
                    w.connections(agent) == 0
                })
                .await?;
            world.restart(proxy).await?;
            connected_within(world, MINUTE, agent).await
        },
    )
}

/// The agent's first attempt finds the TCP port closed, and must not wait for UDP until its timeout.
#[test]
fn an_agent_without_udp_reconnects_soon_after_a_restart() -> Result {
    let name = "an_agent_without_udp_reconnects_soon_after_a_restart";
    run(name, async |world| {
        let (proxy, agent) = pair_without_udp(world).await?;
        world.run_for(2 * MINUTE).await;
        world.stop(proxy).await?;
        world.run_for(2 * SECOND).await;
        assert_eq!(world.connections(agent), 0);
        world.restart(proxy).await?;
        connected_within(world, CONNECT_BOUND, agent).await
    })
}

#[test]
fn websockets_that_break_at_once_are_replaced_with_pauses() -> Result {
    let name = "websockets_that_break_at_once_are_replaced_with_pauses";
    run(name, async |world| {
        let (proxy, agent) = pair_without_udp(world).await?;
        world.net().set_path(agent, proxy, Link::latency(MS));
        let mut stream = dial_echo(world, proxy, agent).await?;
        let mut replaced = None;
        for _ in 0..160 {
            let now = gauge(world, agent, RECONNECTS)?;
            if replaced.replace(now) != Some(now) {
                world.net().reset_tcp(agent, proxy);
            }
            world.run_for(50 * MS).await;
        }
        // The shortest pauses are 125, 250 and 500 ms, and then 1 s, which permits 11 replacements. During a long pause,
        // the agent may open another connection, which has its own pauses.
        let most = 11 * connects(world, agent, "ok")?;
        ensure!(
            replaced.is_some_and(|count| (5..=most).contains(&count)),
            "{replaced:?} in 8 s"
        );
        stream.exchange().await?;

        // After a WebSocket that has lasted, the first attempt follows at once again.
        world.run_for(3 * SECOND).await;
        let before = gauge(world, agent, RECONNECTS)?;
        world.net().reset_tcp(agent, proxy);
        world.run_for(50 * MS).await;
        let connections = world.agent_connections(proxy);
        assert_eq!(gauge(world, agent, RECONNECTS)?, before + connections);
        stream.finish().await
    })
}
