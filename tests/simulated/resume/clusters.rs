//! Streams to an agent of another cluster.

use certs::Kind;
use mesh_harness::Result;
use mesh_harness::clusters::{B, trust, tunnel};
use mesh_harness::pki::Pki;
use mesh_harness::sim::{Link, NodeId, World, run};
use mesh_proto::grant::{Grant, Permission};

use super::sockets::Traffic;
use super::support::{MS, Resumable, SECOND, TIMEOUT, Target};
use crate::users::{User, addresses};

/// Starts the user's proxy in the cluster of the world, and a proxy and the agent in the cluster `B`.
async fn two_clusters(world: &mut World) -> Result<Resumable> {
    world.net().set_default_link(Link::latency(10 * MS));
    let (pki, own) = (Pki::new(B)?, trust(world.pki(), &[])?);
    let grant = Grant {
        who: vec![format!("cluster:{}", world.cluster()).parse()?],
        may: [Permission::Dial].into(),
        agents: Some(vec!["a-1".parse()?]),
        targets: None,
    };
    let proxies = world
        .start_proxies_with(2, &mut |index, plan| {
            let config = &mut plan.config;
            config.peers.clear();
            if index == 0 {
                config.trust = vec![trust(&pki, &[])?];
            } else {
                config.common.credentials = pki.issue(Kind::Proxy, "proxy-2")?;
                config.common.cluster = B.parse()?;
                config.trust = vec![own.clone()];
                config.grants = vec![grant.clone()];
            }
            Ok(())
        })
        .await?;
    apply_tunnel(world, &proxies)?;
    let (target, foreign) = (Target::start(world)?, world.quic_addr(proxies[1]));
    let agents = world
        .start_agents_with(1, &mut |_, plan| {
            plan.config.common.credentials = pki.issue(Kind::Agent, "a-1")?;
            plan.config.common.cluster = B.parse()?;
            plan.config.proxies = vec![foreign.to_string()];
            plan.allow(&[target.address.to_string()])
        })
        .await?;
    world.run_for(20 * SECOND).await;
    let user_host = world.net().add_host("user");
    let forward = format!("0:a-1.{B}/{}", target.address);
    let user = User::start(world, user_host, addresses(world, &proxies[..1]), &forward)?;
    user.client.set_resume_timeout(TIMEOUT);
    user.client.connected().await?;
    Ok(Resumable {
        proxies,
        agent: agents[0],
        user,
        user_host,
        target,
    })
}

/// The second proxy has no store, so it needs its tunnel after each start.
fn apply_tunnel(world: &World, proxies: &[NodeId]) -> Result {
    let wanted = tunnel(world.cluster(), &[world.quic_addr(proxies[0])], 0)?;
    world.proxy(proxies[1])?.tunnels().apply(vec![wanted]);
    Ok(())
}

#[test]
fn streams_to_another_cluster_survive_a_restart_of_either_proxy() -> Result {
    let name = "streams_to_another_cluster_survive_a_restart_of_either_proxy";
    for (index, drains) in [(0, false), (0, true), (1, false), (1, true)] {
        run(name, async |world| {
            let fleet = two_clusters(world).await?;
            let traffic = Traffic::start(&fleet).await?;
            let proxy = fleet.proxies[index];
            if drains {
                world.stop(proxy).await?;
            }
            world.kill(proxy);
            world.run_for(SECOND).await;
            world.restart(proxy).await?;
            apply_tunnel(world, &fleet.proxies)?;
            fleet.until_resumed(world, Traffic::STREAMS).await?;
            world.run_for(SECOND).await;
            traffic.finish().await?;
            fleet.target.expect_no_connection().await
        })?;
    }
    Ok(())
}
