//! A tunnel that moves while some of the proxies are unreachable or revoked, in virtual time.

use std::time::Duration;

use certs::{Kind, Validity};
use mesh_harness::Result;
use mesh_harness::clusters::{A, trust, tunnel};
use mesh_harness::pki::Pki;
use mesh_harness::sim::{self, NodeId, World};
use mesh_link::denied;
use mesh_proto::denials::{Denial, Statement};

/// Longer than the former pool is kept.
const BOUND: Duration = Duration::from_secs(90);

/// Starts the keeper, a proxy of A without peers, and two proxies of A that know each other.
async fn world_of(world: &mut World) -> Result<(NodeId, NodeId, [NodeId; 2])> {
    world_with(world, &Pki::new(A)?).await
}

async fn world_with(world: &mut World, pki: &Pki) -> Result<(NodeId, NodeId, [NodeId; 2])> {
    let of_a = trust(pki, &[])?;
    let keeper = world
        .start_proxies_with(1, &mut |_, plan| {
            plan.config.trust = vec![of_a.clone()];
            Ok(())
        })
        .await?[0];
    let own = trust(world.pki(), &[])?;
    let mut first: Option<String> = None;
    let proxies = world
        .start_proxies_with(3, &mut |index, plan| {
            let config = &mut plan.config;
            let credentials = pki.issue(Kind::Proxy, &format!("a{index}"))?;
            config.common.name = credentials.identity().name.clone();
            config.common.cluster = credentials.identity().cluster.clone();
            config.common.credentials = credentials;
            config.peers = Vec::new();
            if index == 1 {
                first = config.common.quic.advertise.first().cloned();
            } else if index == 2 {
                config.peers.extend(first.clone());
            }
            config.trust = vec![own.clone()];
            Ok(())
        })
        .await?;
    Ok((keeper, proxies[0], [proxies[1], proxies[2]]))
}

/// One of the new proxies is never reachable. The keeper closes the former connection all the same, but only after it
/// has a new one.
#[test]
fn unreachable_proxy_does_not_block_a_move() -> Result {
    sim::run("unreachable_proxy_does_not_block_a_move", async |world| {
        let (keeper, former, [reached, unreached]) = world_of(world).await?;
        world.cut(keeper, unreached);
        let apply = |world: &World, to: NodeId| -> Result {
            let wanted = tunnel(A, &[world.quic_addr(to)], 0)?;
            world.proxy(keeper)?.tunnels().apply(vec![wanted]);
            Ok(())
        };
        apply(world, former)?;
        world
            .until("the tunnel is connected", |w| {
                w.agent_connections(former) == 1
            })
            .await?;
        apply(world, reached)?;
        world
            .until("both connections are open", |w| {
                w.agent_connections(reached) == 1 && w.agent_connections(former) == 1
            })
            .await?;
        world
            .within(BOUND, "the former connection is closed", |w| {
                w.agent_connections(former) == 0 && w.agent_connections(reached) == 1
            })
            .await?;
        Ok(())
    })
}

/// The unreachable proxy leaves, so that the connected one is all that is wanted, without a new or lost connection.
#[test]
fn fewer_wanted_proxies_end_a_move() -> Result {
    sim::run("fewer_wanted_proxies_end_a_move", async |world| {
        let (keeper, former, [reached, unreached]) = world_of(world).await?;
        world.cut(keeper, unreached);
        let apply = |world: &World, to: NodeId, count: u64| -> Result {
            let wanted = tunnel(A, &[world.quic_addr(to)], count)?;
            world.proxy(keeper)?.tunnels().apply(vec![wanted]);
            Ok(())
        };
        apply(world, former, 0)?;
        world
            .until("the tunnel is connected", |w| {
                w.agent_connections(former) == 1
            })
            .await?;
        apply(world, reached, 0)?;
        world
            .until("the new connection is open", |w| {
                w.agent_connections(reached) == 1
            })
            .await?;
        world.stop(unreached).await?;
        // Well before the time limit of a pool that misses connections.
        world
            .within(
                Duration::from_secs(40),
                "the former connection is closed",
                |w| w.agent_connections(former) == 0 && w.agent_connections(reached) == 1,
            )
            .await?;
        Ok(())
    })
}

#[test]
fn a_tunnel_leaves_a_revoked_proxy_and_remembers_it() -> Result {
    sim::run(
        "a_tunnel_leaves_a_revoked_proxy_and_remembers_it",
        async |world| {
            let pki = Pki::new(A)?;
            let (keeper, _, [honest, revoked]) = world_with(world, &pki).await?;
            let keep = |world: &World| {
                let addresses = [world.quic_addr(honest), world.quic_addr(revoked)];
                let tunnels = vec![tunnel(A, &addresses, 2)?];
                world.proxy(keeper)?.tunnels().apply(tunnels);
                anyhow::Ok(())
            };
            keep(world)?;
            world
                .until("the tunnel", |w| w.agent_connections(revoked) == 1)
                .await?;

            let denial = Denial::new(format!("spiffe://{A}/proxy/a2"), 1, "test");
            let record = denied::sign(
                &Statement::Deny(denial),
                pki.authority(),
                &Validity::days(1)?,
            )?;
            let reporter = world.proxy(honest)?.reporter();
            reporter.deny(&[], vec![record], "test").await?;
            world.run_for(Duration::from_secs(5)).await;
            assert_eq!(world.agent_connections(revoked), 0);

            world.stop(keeper).await?;
            world.cut(keeper, honest);
            world.restart(keeper).await?;
            keep(world)?;
            world.run_for(BOUND).await;
            assert_eq!(world.agent_connections(revoked), 0);
            Ok(())
        },
    )
}
