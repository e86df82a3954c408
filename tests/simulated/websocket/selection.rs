//! Agents use WebSocket where UDP fails, and only there.

use mesh_harness::Result;
use mesh_harness::sim::{Action, Link, ProxyPlan, Transport, run, run_seeded, seeds};
use node::config::{TransportMode, WebSocketListen};

use super::support::{
    CONNECT_BOUND, MINUTE, MS, SECOND, UDP, WEBSOCKET, changes, connected_within, connections,
    connects, dial_echo, pair_without_udp, requests, start_agent,
};
use crate::agents::support::attempts;

#[test]
fn an_agent_without_udp_reaches_all_proxies_in_five_seconds() -> Result {
    let name = "an_agent_without_udp_reaches_all_proxies_in_five_seconds";
    run(name, async |world| {
        world.net().set_default_link(Link::latency(25 * MS));
        let proxies = world.start_proxies(3).await?;
        world.run_for(5 * SECOND).await;
        let agent = start_agent(world, |plan| plan.config.proxies.truncate(1)).await?;
        for proxy in &proxies {
            world.net().drop_udp(agent, proxy);
        }
        world
            .within(CONNECT_BOUND, "three connections", |w| {
                w.connections(agent) == 3
            })
            .await?;
        assert_eq!(connections(world, agent).websocket, 3);
        for proxy in proxies {
            dial_echo(world, proxy, agent).await?.finish().await?;
        }
        Ok(())
    })
}

#[test]
fn a_slow_proxy_keeps_its_agents_on_udp() -> Result {
    run("a_slow_proxy_keeps_its_agents_on_udp", async |world| {
        let mut without_retry = |_, plan: &mut ProxyPlan| {
            plan.config.common.quic.handshakes_per_second = 10_000;
            Ok(())
        };
        let proxies = world.start_proxies_with(2, &mut without_retry).await?;
        let (slow, crashing) = (proxies[0], proxies[1]);
        world.run_for(5 * SECOND).await;

        // The agents know only the slow proxy, so they have no evidence yet that UDP works.
        world.freeze(slow);
        let agents = world
            .start_agents_with(world.size(50, 1000), &mut |_, plan| {
                plan.config.proxies.truncate(1);
                Ok(())
            })
            .await?;
        world.run_for(3 * SECOND).await;
        world.thaw(slow);
        world
            .until("all are connected", |w| w.all_hold(&agents, 2))
            .await?;
        assert_eq!(connections(world, slow).websocket, 0);

        world.kill(crashing);
        world
            .until("all have lost a proxy", |w| w.all_hold(&agents, 1))
            .await?;
        world.restart(crashing).await?;
        world.freeze(crashing);
        world.run_for(3 * SECOND).await;
        world.thaw(crashing);
        world
            .until("all have reconnected", |w| w.all_hold(&agents, 2))
            .await?;
        for agent in agents {
            assert_eq!(connections(world, agent).websocket, 0);
            assert_eq!(changes(world, agent, "websocket")?, 0);
        }
        Ok(())
    })
}

/// For some of the agents, the proxy starts after a UDP packet was lost and before the next SYN.
#[test]
fn an_agent_that_starts_before_its_proxy_stays_on_udp() -> Result {
    let name = "an_agent_that_starts_before_its_proxy_stays_on_udp";
    run(name, async |world| {
        let proxy = world.start_proxies(1).await?[0];
        world.kill(proxy);
        let mut agents = Vec::new();
        for _ in 0..40 {
            agents.extend(world.start_agents(1).await?);
            world.run_for(300 * MS).await;
        }
        world.restart(proxy).await?;
        world
            .within(MINUTE / 2, "all are connected", |w| w.all_hold(&agents, 1))
            .await?;
        assert!(
            world.net().count(Transport::Tcp, Action::Delivered) > 0,
            "no WebSocket competed with UDP"
        );
        for agent in agents {
            assert_eq!(connections(world, agent), UDP, "{}", world.name(agent));
        }
        Ok(())
    })
}

#[test]
fn a_configured_transport_is_the_only_one() -> Result {
    run("a_configured_transport_is_the_only_one", async |world| {
        let proxy = world.start_proxies(1).await?[0];
        let over_websocket = start_agent(world, |plan| {
            plan.settings.set_transport_mode(TransportMode::WebSocket);
        })
        .await?;
        let over_udp = start_agent(world, |plan| {
            plan.settings.set_transport_mode(TransportMode::Udp);
        })
        .await?;
        world.net().drop_udp(over_udp, proxy);
        world.run_for(5 * MINUTE).await;
        assert_eq!(connections(world, over_websocket), WEBSOCKET);
        assert_eq!(world.connections(over_udp), 0);
        assert_eq!(requests(world, proxy, "opened")?, 1);

        world
            .settings(over_udp)
            .set_transport_mode(TransportMode::Auto);
        world.reload(over_udp)?;
        connected_within(world, MINUTE, over_udp).await
    })
}

#[test]
fn a_refused_websocket_does_not_end_the_udp_attempt() -> Result {
    let name = "a_refused_websocket_does_not_end_the_udp_attempt";
    run(name, async |world| {
        let proxy = world
            .start_proxies_with(1, &mut |_, plan| {
                plan.settings.set_websocket_listen(WebSocketListen::Off);
                Ok(())
            })
            .await?[0];
        let agent = start_agent(world, |_| ()).await?;
        world.net().drop_udp(agent, proxy);
        world.run_for(3 * SECOND).await;
        world.net().allow_udp(agent, proxy);
        connected_within(world, 7 * SECOND, agent).await?;
        assert_eq!(connections(world, agent), UDP);
        assert_eq!(attempts(world, agent)?, 1);
        Ok(())
    })
}

#[test]
fn a_seed_repeats_its_trace_over_websocket() -> Result {
    let trace = |seed| {
        run_seeded(
            "a_seed_repeats_its_trace_over_websocket",
            seed,
            async |world| {
                let (proxy, agent) = pair_without_udp(world).await?;
                let stream = dial_echo(world, proxy, agent).await?;
                world.net().reset_tcp(agent, proxy);
                stream.finish().await?;
                Ok(world.net().trace_hash())
            },
        )
    };
    for seed in seeds()? {
        let first = trace(seed)?;
        for _ in 0..3 {
            assert_eq!(trace(seed)?, first, "seed {seed}");
        }
    }
    Ok(())
}

#[test]
fn a_rejection_over_websocket_ends_the_attempt() -> Result {
    let name = "a_rejection_over_websocket_ends_the_attempt";
    for (cause, result) in [
        ("draining", "refused"),
        ("full", "refused"),
        ("expired", "untrusted"),
    ] {
        run(name, async |world| {
            let proxy = world
                .start_proxies_with(1, &mut |_, plan| {
                    plan.config.drain_notice = std::time::Duration::ZERO;
                    if cause == "full" {
                        plan.config.common.quic.connections_max = 1;
                    }
                    Ok(())
                })
                .await?[0];
            let first = start_agent(world, |_| ()).await?;
            connected_within(world, CONNECT_BOUND, first).await?;
            let _stream = dial_echo(world, proxy, first).await?;
            let mut drain = tokio::task::JoinSet::new();
            if cause == "draining" {
                drain.spawn(world.leave(proxy)?);
                world.run_for(6 * SECOND).await;
            }
            let late = start_agent(world, |_| ()).await?;
            world.net().drop_udp(late, proxy);
            if cause == "expired" {
                world.set_clock_off(late, 20 * 365 * 86_400);
            }
            world.run_for(CONNECT_BOUND).await;
            assert_eq!(connects(world, late, result)?, 1, "{cause}");
            Ok(())
        })?;
    }
    Ok(())
}
