//! Reloads of `proxy.peers`.

use anyhow::{bail, ensure};
use mesh_harness::Result;
use mesh_harness::sim::{NodeId, World, echoes, run};
use node::config::NodeConfig;

use crate::mesh::support::{SECOND, connected_agent_at, is_meshed};

fn set_peers(world: &mut World, proxy: NodeId, addresses: &[&str]) -> Result {
    let NodeConfig::Proxy(config) = world.config(proxy) else {
        bail!("not a proxy");
    };
    config.peers = addresses.iter().map(|it| (*it).to_owned()).collect();
    world.reload(proxy)
}

#[test]
fn an_added_address_is_dialled_and_its_removal_cuts_nothing() -> Result {
    run(
        "an_added_address_is_dialled_and_its_removal_cuts_nothing",
        async |world| {
            let proxies = world
                .start_proxies_with(2, &mut |_, plan| {
                    plan.config.peers.clear();
                    Ok(())
                })
                .await?;
            let (agent, echo) = connected_agent_at(world, proxies[1]).await?;
            let address = world.quic_addr(proxies[1]).to_string();
            set_peers(world, proxies[0], &[&address])?;
            world
                .within(SECOND, "a mesh", |w| is_meshed(w, &proxies))
                .await?;
            let stream = world.dial(proxies[0], agent, &echo.rule()).await?;
            set_peers(world, proxies[0], &[])?;
            world.run_for(60 * SECOND).await;
            echoes(stream, b"still open").await
        },
    )
}

#[test]
fn a_removed_address_is_neither_dialled_nor_reported() -> Result {
    run(
        "a_removed_address_is_neither_dialled_nor_reported",
        async |world| {
            let proxy = world.start_proxies(1).await?[0];
            let desired = |w: &World| w.metrics(proxy)?.get("mesh_proxy_desired_peers");
            for name in ["a.test", "b.test", "a.test"] {
                set_peers(world, proxy, &[&format!("{name}:7443")])?;
                world.run_for(30 * SECOND).await;
                let problems = world.proxy(proxy)?.reports().status().problems;
                ensure!(
                    problems.iter().any(|it| it.what.contains(name)),
                    "{problems:?}"
                );
                ensure!(desired(world)? > 0.0);

                set_peers(world, proxy, &[])?;
                world.run_for(SECOND).await;
                let questions = world.net().questions(name);
                world.run_for(60 * SECOND).await;
                ensure!(questions > 0 && world.net().questions(name) == questions);
                assert_eq!(world.proxy(proxy)?.reports().status().problems, []);
                ensure!(desired(world)? < 1.0);
            }
            Ok(())
        },
    )
}
