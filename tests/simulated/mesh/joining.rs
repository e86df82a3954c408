//! A proxy that has not joined the mesh yet.

use std::future::Future as _;
use std::net::IpAddr;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::fleet::proxy_config;
use mesh_harness::pki::Pki;
use mesh_harness::sim::{Answer, Link, World, run};
use node::app::{self, Parts};
use node::proxy::Phase;

use crate::mesh::support::{SECOND, connected_agent_at, is_meshed, reaches};

/// A cancelled drain restores the earlier state: the proxy is not ready before it knows the agents of a peer.
#[tokio::test]
async fn cancelled_drain_does_not_make_a_joining_proxy_ready() -> Result {
    let pki = Pki::new("test.example.com")?;
    let mut config = proxy_config(&pki, "proxy-1")?;
    // No host has this address (RFC 5737).
    config.peers = vec!["192.0.2.1:7443".to_owned()];
    config.join_deadline = Duration::from_secs(600);
    config.drain_notice = Duration::from_secs(3599);
    config.common.drain_deadline = Duration::from_secs(3600);
    let node = app::start(config.into(), Parts::current()).await?;
    let proxy = node.proxy().context("not a proxy")?;
    let phase = proxy.readiness();
    ensure!(*phase.borrow() == Phase::Joining);
    let begun = pin!(proxy.notice()).poll(&mut Context::from_waker(Waker::noop()));
    ensure!(begun.is_pending() && *phase.borrow() == Phase::Notice);
    proxy.cancel_notice();
    ensure!(*phase.borrow() == Phase::Joining, "{:?}", *phase.borrow());
    Ok(())
}

/// Returns the addresses of hosts that are switched off.
fn dead_hosts(world: &World, count: usize) -> Vec<IpAddr> {
    let add = |index| {
        let host = world.net().add_host(&format!("dead-{index}"));
        world.net().set_isolated(host, true);
        world.net().ip(host)
    };
    (0..count).map(add).collect()
}

#[test]
fn dead_addresses_of_a_name_do_not_delay_the_join() -> Result {
    for dead in [3, 20] {
        run(
            "dead_addresses_of_a_name_do_not_delay_the_join",
            async |world| {
                let old = world.start_proxies(1).await?[0];
                let (agent, echo) = connected_agent_at(world, old).await?;
                let mut addresses = dead_hosts(world, dead);
                addresses.push(world.net().ip(old));
                world
                    .net()
                    .set_name("proxies.example.com", Answer::Addresses(addresses));
                let new = world
                    .start_proxies_with(1, &mut |_, plan| {
                        plan.config.peers = vec!["proxies.example.com:7443".into()];
                        Ok(())
                    })
                    .await?[0];
                let phase = world.proxy(new)?.readiness();
                let is_ready = |_: &World| *phase.borrow() == Phase::Serving;
                world
                    .within(8 * SECOND, "the proxy is ready", is_ready)
                    .await?;
                reaches(world, new, agent, &echo).await
            },
        )?;
    }
    Ok(())
}

/// The second and the third proxy know each other only from gossip.
#[test]
fn dead_advertised_addresses_do_not_delay_the_join() -> Result {
    run(
        "dead_advertised_addresses_do_not_delay_the_join",
        async |world| {
            let mut proxies = world.start_proxies(1).await?;
            let (first, dead) = (world.quic_addr(proxies[0]), dead_hosts(world, 2));
            let others = world
                .start_proxies_with(2, &mut |_, plan| {
                    plan.config.peers = vec![first.to_string()];
                    for ip in &dead {
                        plan.config
                            .common
                            .quic
                            .advertise
                            .insert(0, format!("{ip}:7443"));
                    }
                    Ok(())
                })
                .await?;
            proxies.extend(others);
            world
                .within(6 * SECOND, "the proxies are a mesh", |w| {
                    is_meshed(w, &proxies)
                })
                .await?;
            Ok(())
        },
    )
}

/// The handshakes with both addresses overlap, because each takes longer than the delay between them.
#[test]
fn a_distant_proxy_with_two_addresses_stays_connected() -> Result {
    run(
        "a_distant_proxy_with_two_addresses_stays_connected",
        async |world| {
            world.net().set_default_link(Link {
                latency: Duration::from_millis(200),
                ..Link::default()
            });
            let proxies = world
                .start_proxies_with(2, &mut |index, plan| {
                    plan.config.common.quic.listen = "[::]:7443".parse()?;
                    plan.config.peers = vec!["proxies.example.com:7443".into(); index];
                    Ok(())
                })
                .await?;
            let addresses = world.net().ips(proxies[0]);
            ensure!(addresses.len() == 2);
            world
                .net()
                .set_name("proxies.example.com", Answer::Addresses(addresses));
            world
                .within(8 * SECOND, "the proxies are a mesh", |w| {
                    is_meshed(w, &proxies)
                })
                .await?;
            for _ in 0..600 {
                world.run_for(SECOND / 10).await;
                ensure!(is_meshed(world, &proxies));
            }
            Ok(())
        },
    )
}
