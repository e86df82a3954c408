//! Every kind of dialer returns to UDP without breaking a stream, and does so rarely on an unstable network.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::clusters::{A, trust, tunnel};
use mesh_harness::pki::Pki;
use mesh_harness::sim::{Balancing, HostId, NodeId, Service, World, run};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncRead, AsyncWrite};

use super::support::{
    BOTH, CONNECT_BOUND, Connections, ECHO, EchoStream, IDLE_TIMEOUT, MINUTE, MS, SECOND, UDP,
    WEBSOCKET, changes, connected_within, connections, dial_echo, has_within, pair_without_udp,
    start_agent,
};
use crate::agents::support::advertise_nowhere;
use crate::users::{User, addresses};

/// The first attempt to return follows after a minute with 20 % jitter.
const RETURN_BOUND: Duration = Duration::from_secs(75);

#[test]
fn agents_return_to_udp() -> Result {
    run("agents_return_to_udp", async |world| {
        let (proxy, agent) = pair_without_udp(world).await?;
        let open = async || world.dial(proxy, agent, ECHO).await;
        check_return(world, agent.into(), proxy, open).await?;
        assert_eq!(connections(world, agent), UDP);
        assert_eq!(changes(world, agent, "udp")?, 1);
        assert_eq!(world.connections(agent), 1);
        Ok(())
    })
}

/// Each proxy is reached through one balancer for TCP and another for UDP.
#[test]
fn agents_find_a_separate_address_for_udp() -> Result {
    for (count, bound) in [(1, MINUTE / 2), (3, 90 * SECOND)] {
        run("agents_find_a_separate_address_for_udp", async |world| {
            let proxies = world
                .start_proxies_with(count, &mut |_, plan| {
                    advertise_nowhere(plan);
                    Ok(())
                })
                .await?;
            let [tcp, udp] = [443, 7443].map(|port| {
                let balancer = world.net().add_balancer(port, Balancing::FourTuple);
                for proxy in &proxies {
                    world.net().add_backend(balancer, world.quic_addr(*proxy));
                }
                world.net().balancer_address(balancer)
            });
            let agents = world
                .start_agents_with(4, &mut |_, plan| {
                    plan.config.proxies = vec![format!("https://{tcp}"), udp.to_string()];
                    Ok(())
                })
                .await?;
            for _ in 0..3 {
                world.run_for(bound).await;
                for agent in &agents {
                    assert_eq!(
                        connections(world, *agent),
                        Connections {
                            udp: count,
                            websocket: 0
                        }
                    );
                }
                world.stop(proxies[0]).await?;
                world.restart(proxies[0]).await?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn users_return_to_udp() -> Result {
    run("users_return_to_udp", async |world| {
        let proxy = world.start_proxies(1).await?[0];
        start_agent(world, |_| ()).await?;
        let host = world.net().add_host("user");
        world.net().drop_udp(host, proxy);
        let forward = format!("0:a-1/{ECHO}");
        let user = User::start(world, host, addresses(world, &[proxy]), &forward)?;
        has_within(world, CONNECT_BOUND, proxy, BOTH).await?;
        check_return(world, host, proxy, async || user.connect().await).await?;
        user.stop().await;
        has_within(world, SECOND, proxy, UDP).await
    })
}

/// The names of two proxies decide which of their connections remains, so each of them is the dialer once.
#[test]
fn peers_return_to_udp() -> Result {
    for name in ["proxy-0", "proxy-2"] {
        run("peers_return_to_udp", async |world| {
            let holder = world.start_proxies(1).await?[0];
            let agent = start_agent(world, |plan| plan.config.connection_count = Some(1)).await?;
            connected_within(world, CONNECT_BOUND, agent).await?;
            let credentials = world.pki().issue(Kind::Proxy, name)?;
            let entry = world
                .start_proxies_with(1, &mut |_, plan| {
                    plan.config.common.name = credentials.identity().name.clone();
                    plan.config.common.credentials = credentials.clone();
                    Ok(())
                })
                .await?[0];
            world.net().drop_udp(entry, holder);
            world.cut(agent, entry);
            has_within(world, CONNECT_BOUND, entry, WEBSOCKET).await?;
            world.run_for(10 * SECOND).await;
            let open = async || world.dial(entry, agent, ECHO).await;
            check_return(world, entry.into(), holder, open).await
        })
        .with_context(|| format!("{name} dials proxy-1"))?;
    }
    Ok(())
}

#[test]
fn tunnels_return_to_udp() -> Result {
    run("tunnels_return_to_udp", async |world| {
        let pki = Pki::new(A)?;
        let own = trust(world.pki(), &[])?;
        let proxies = world
            .start_proxies_with(2, &mut |index, plan| {
                let config = &mut plan.config;
                config.peers.clear();
                if index == 0 {
                    config.trust = vec![trust(&pki, &[ECHO.into()])?];
                } else {
                    config.common.credentials = pki.issue(Kind::Proxy, "proxy-2")?;
                    config.common.cluster = A.parse()?;
                    config.trust = vec![own.clone()];
                }
                Ok(())
            })
            .await?;
        let (keeper, foreign) = (proxies[0], proxies[1]);
        world.serve_loopback(keeper, 7, Service::Echo)?;
        world.net().drop_udp(keeper, foreign);
        let wanted = tunnel(A, &[world.quic_addr(foreign)], 0)?;
        world.proxy(keeper)?.tunnels().apply(vec![wanted]);
        world
            .within(CONNECT_BOUND, "the tunnel is connected", |w| {
                w.agent_connections(foreign) == 1
            })
            .await?;
        let dialer = world.proxy(foreign)?.dialer(world.cluster())?;
        let open = async || Ok(dialer.dial(ECHO).await?);
        check_return(world, keeper.into(), foreign, open).await
    })
}

#[test]
fn an_unstable_network_causes_few_transport_changes() -> Result {
    let name = "an_unstable_network_causes_few_transport_changes";
    run(name, async |world| {
        let mut random = StdRng::seed_from_u64(world.seed());
        let mut period = || random.random_range(30_000..1_200_000) * MS;
        let (proxy, agent) = pair_without_udp(world).await?;
        let mut longest_outage = Duration::ZERO;
        while world.elapsed() < 24 * 60 * MINUTE {
            world.net().allow_udp(agent, proxy);
            world.run_for(period()).await;
            world.net().drop_udp(agent, proxy);
            let outage = world.within(MINUTE, "the agent uses WebSocket", |w| {
                w.connections(agent) == 1 && connections(w, agent) == WEBSOCKET
            });
            longest_outage = longest_outage.max(outage.await?);
            dial_echo(world, proxy, agent).await?.finish().await?;
            world.run_for(period() / 2).await;
        }
        let returns = changes(world, agent, "udp")?;
        ensure!((2..=10).contains(&returns), "{returns} returns to UDP");
        ensure!(
            longest_outage <= IDLE_TIMEOUT + CONNECT_BOUND,
            "{longest_outage:?} without a proxy"
        );
        Ok(())
    })
}

/// Allows UDP for a dialer that is connected over WebSocket. `open` opens a stream that passes this connection.
async fn check_return<S: AsyncRead + AsyncWrite + Unpin>(
    world: &World,
    dialer: HostId,
    proxy: NodeId,
    open: impl AsyncFn() -> Result<S>,
) -> Result {
    let mut old = EchoStream::new(open().await?).await?;
    let before = connections(world, proxy);
    assert_eq!(before.websocket, 1);
    let udp = before.udp + 1;

    world.net().allow_udp(dialer, proxy);
    has_within(world, RETURN_BOUND, proxy, Connections { udp, ..before }).await?;
    for _ in 0..10 {
        let stream = open().await.context("a dial during the return")?;
        EchoStream::new(stream).await?.finish().await?;
    }
    let new = EchoStream::new(open().await?).await?;

    // No drain deadline applies to the old stream, and its TCP connection can still be replaced.
    world.run_for(10 * MINUTE).await;
    old.exchange().await.context("the stream over WebSocket")?;
    world.net().reset_tcp(dialer, proxy);
    old.finish()
        .await
        .context("the stream over a new WebSocket")?;

    // The new stream outlives the WebSocket, so it uses UDP.
    has_within(world, 10 * SECOND, proxy, Connections { udp, websocket: 0 }).await?;
    new.finish().await.context("the stream over UDP")?;
    EchoStream::new(open().await?).await?.finish().await
}
