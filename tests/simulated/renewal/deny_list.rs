//! The signer keeps the cluster's deny list for the proxies.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::sim::{self, World};

use super::support::start_signer;

#[test]
fn a_proxy_without_its_peers_takes_the_list_of_the_signer_before_it_admits_agents() -> Result {
    sim::run("a_proxy_takes_the_list_of_the_signer", async |world| {
        let proxies = world.start_proxies(2).await?;
        let current = proxies[0];
        let stale = proxies[1];
        let signer = start_signer(world).await?;
        let agent = world.start_agents(1).await?[0];
        let is_connected = |world: &World| world.all_hold(&[signer, agent], 2);
        world.until("all connections", is_connected).await?;

        world.stop(stale).await?;
        let entry = format!("agent:{}", world.name(agent));
        let proxy = world.proxy(current)?.reporter();
        proxy.deny(&[entry], Vec::new(), "test").await?;
        world.run_for(Duration::from_millis(200)).await;
        let denied = world.bound(agent)?.agent().context("not an agent")?;
        let problems = denied.reporter().problems();
        ensure!(
            problems
                .iter()
                .any(|problem| problem.what.contains("is denied by")),
            "{problems:?}"
        );

        world.stop(current).await?;
        world.restart(stale).await?;
        for _ in 0..600 {
            world.run_for(Duration::from_millis(100)).await;
            assert_eq!(world.connections(agent), 0);
        }
        assert_eq!(world.connections(signer), 1);
        Ok(())
    })
}
