//! An agent reports a config with which it could not connect again.

use anyhow::{Context as _, bail};
use mesh_harness::Result;
use mesh_harness::sim::{Answer, NodeId, World, run};
use node::config::NodeConfig;

use crate::agents::support::{SECOND, listed};

const COUNT: &str = r#"mesh_proxy_agent_problems{kind="proxy_addresses"}"#;

fn reload(world: &mut World, agent: NodeId, addresses: &[&str]) -> Result {
    let NodeConfig::Agent(config) = world.config(agent) else {
        bail!("not an agent");
    };
    config.proxies = addresses.iter().map(|it| (*it).to_owned()).collect();
    world.reload(agent)?;
    Ok(())
}

async fn configure(world: &mut World, agent: NodeId, addresses: &[&str]) -> Result {
    reload(world, agent, addresses)?;
    world.run_for(30 * SECOND).await;
    Ok(())
}

#[test]
fn a_wrong_address_is_reported_while_it_lasts() -> Result {
    run(
        "a_wrong_address_is_reported_while_it_lasts",
        async |world| {
            let proxy = world.start_proxies(1).await?[0];
            let agent = world.start_agents(2).await?[0];
            world.run_for(5 * SECOND).await;
            let right = world.quic_addr(proxy).to_string();
            let wrong = format!("{}:9", world.quic_addr(proxy).ip());

            configure(world, agent, &[&wrong]).await?;
            assert_eq!(listed(world, proxy, "a-1")?.problems, ["proxy_addresses"]);
            assert_eq!(world.metrics(proxy)?.get(COUNT)?, 1.0);
            assert_eq!(world.proxy(proxy)?.reports().status().problems, []);

            configure(world, agent, &[&wrong, &right]).await?;
            assert_eq!(world.metrics(proxy)?.get(COUNT)?, 0.0);

            // The last report may explain why an agent has not returned.
            configure(world, agent, &["misspelled.test:7443"]).await?;
            world.stop(agent).await?;
            world.run_for(10 * SECOND).await;
            assert_eq!(listed(world, proxy, "a-1")?.problems, ["proxy_addresses"]);
            assert_eq!(world.metrics(proxy)?.get(COUNT)?, 0.0);
            Ok(())
        },
    )
}

/// A deployment tool must not take the time before the first test for a success.
#[test]
fn a_changed_address_is_untested_until_a_proxy_answers_there() -> Result {
    run(
        "a_changed_address_is_untested_until_a_proxy_answers_there",
        async |world| {
            let proxy = world.start_proxies(1).await?[0];
            let agent = world.start_agents(1).await?[0];
            let is_untested = |world: &World| -> Result<bool> {
                let running = world.bound(agent)?.agent().context("no agent")?;
                let status = running.reporter().status();
                Ok(status.agent.context("not an agent")?.addresses_untested)
            };
            world.run_for(5 * SECOND).await;
            assert!(!is_untested(world)?);

            reload(world, agent, &["misspelled.test:7443"])?;
            assert!(is_untested(world)?);
            world.run_for(30 * SECOND).await;
            assert!(is_untested(world)?);

            let right = world.quic_addr(proxy).to_string();
            configure(world, agent, &[&right]).await?;
            assert!(!is_untested(world)?);
            Ok(())
        },
    )
}

#[test]
fn the_address_of_a_stopped_proxy_is_reported_until_it_returns() -> Result {
    run(
        "the_address_of_a_stopped_proxy_is_reported_until_it_returns",
        async |world| {
            let old = world.start_proxies(1).await?[0];
            world.start_agents(1).await?;
            let new = world.start_proxies(1).await?[0];
            world.start_agents(1).await?;
            world.run_for(10 * SECOND).await;
            world.stop(old).await?;
            world.run_for(40 * SECOND).await;
            assert_eq!(listed(world, new, "a-1")?.problems, ["proxy_addresses"]);
            assert_eq!(world.metrics(new)?.get(COUNT)?, 1.0);

            world.restart(old).await?;
            world.run_for(60 * SECOND).await;
            assert_eq!(world.metrics(new)?.get(COUNT)?, 0.0);
            Ok(())
        },
    )
}

#[test]
fn a_deleted_name_is_reported_although_its_last_address_works() -> Result {
    run(
        "a_deleted_name_is_reported_although_its_last_address_works",
        async |world| {
            let (host, address) = ("proxy.example.com", "proxy.example.com:7443");
            let proxy = world
                .start_proxies_with(1, &mut |_, plan| {
                    plan.config.common.quic.advertise = vec![address.into()];
                    Ok(())
                })
                .await?[0];
            let record = Answer::Addresses(vec![world.net().ip(proxy)]);
            world.net().set_name(host, record.clone());
            let agent = world.start_agents(1).await?[0];
            configure(world, agent, &[address]).await?;
            for (answer, expected) in [(record.clone(), 0.0), (Answer::Failure, 1.0), (record, 0.0)]
            {
                world.net().set_name(host, answer);
                world.kill(proxy);
                world.run_for(SECOND).await;
                world.restart(proxy).await?;
                world.run_for(60 * SECOND).await;
                assert_eq!(world.agent_connections(proxy), 1);
                assert_eq!(world.metrics(proxy)?.get(COUNT)?, expected);
            }
            Ok(())
        },
    )
}
