//! Agents dial where they last connected when no configured address answers.

use std::path::Path;

use certs::Kind;
use mesh_harness::Result;
use mesh_harness::sim::{Answer, NodeId, World, run, settings};

use super::support::{SECOND, connects};
use crate::websocket::support::start_agent;

async fn start_with_state(world: &mut World, dir: &Path, address: &str) -> Result<NodeId> {
    let text = format!(
        "role = 'agent'\n[agent]\nproxies = '{address}'\nstate_dir = '{}'",
        dir.display()
    );
    let settings = settings(world, Kind::Agent, &text)?;
    let agent = start_agent(world, |plan| {
        plan.load(&settings);
        plan.config.proxies = vec![address.to_owned()];
    })
    .await?;
    world.run_for(10 * SECOND).await;
    Ok(agent)
}

/// Restarts an agent, and returns its connections half a minute later.
async fn boot(world: &mut World, agent: NodeId) -> Result<usize> {
    world.kill(agent);
    world.restart(agent).await?;
    world.run_for(30 * SECOND).await;
    Ok(world.connections(agent))
}

#[test]
fn an_agent_finds_a_cluster_that_has_moved() -> Result {
    run("an_agent_finds_a_cluster_that_has_moved", async |world| {
        let dir = tempfile::tempdir()?;
        std::fs::write(dir.path().join("proxies.json"), "damaged")?;
        let proxies = world.start_proxies(2).await?;
        let old = world.quic_addr(proxies[0]).to_string();
        let agent = start_with_state(world, dir.path(), &old).await?;
        world.stop(proxies[0]).await?;
        assert_eq!(boot(world, agent).await?, 1);

        let new = world
            .config(proxies[1])
            .common()
            .credentials
            .identity()
            .to_string();
        world.settings(agent).deny(&new)?;
        assert_eq!(boot(world, agent).await?, 0);
        Ok(())
    })
}

#[test]
fn an_agent_boots_without_dns_and_prefers_its_configured_name() -> Result {
    run(
        "an_agent_boots_without_dns_and_prefers_its_configured_name",
        async |world| {
            const HOST: &str = "proxy.example.com";
            let dir = tempfile::tempdir()?;
            let proxies = world
                .start_proxies_with(2, &mut |_, plan| {
                    plan.config.peers.clear();
                    Ok(())
                })
                .await?;
            let net = world.net().clone();
            net.set_name(HOST, Answer::Addresses(vec![net.ip(proxies[0])]));
            let agent = start_with_state(world, dir.path(), &format!("{HOST}:7443")).await?;
            for outage in [Answer::Failure, Answer::Silence] {
                net.set_name(HOST, outage);
                assert_eq!(boot(world, agent).await?, 1);
            }
            net.set_name(HOST, Answer::Addresses(vec![net.ip(proxies[1])]));
            boot(world, agent).await?;
            assert_eq!(world.agent_connections(proxies[1]), 1);
            assert_eq!(connects(world, agent, "ok")?, 1);
            Ok(())
        },
    )
}
