//! The targets for Prometheus keep each agent and its services, whichever nodes fail.

use anyhow::{Context as _, ensure};
use mesh_config::ProxySpec;
use mesh_harness::Result;
use mesh_harness::fleet::{any_port, service};
use mesh_harness::sim::{AgentPlan, NodeId, World, run};
use node::config::{MetricsConfig, NodeConfig};
use serde_json::Value;

use crate::agents::support::{SECOND, stay};

/// Sets `metrics.discovery` at the proxy itself, because a simulated node cannot open a metrics listener.
fn enable_discovery(world: &World, proxy: NodeId) -> Result {
    let proxy = world.proxy(proxy)?;
    let mut metrics = MetricsConfig::new(any_port());
    metrics.discovery = true;
    let mut settings = ProxySpec::clone(&proxy.settings().config());
    settings.base.common.metrics = Some(metrics);
    proxy.reload_handle().apply(settings)?;
    Ok(())
}

async fn start_proxies(world: &mut World, count: usize) -> Result<Vec<NodeId>> {
    let proxies = world.start_proxies(count).await?;
    for proxy in &proxies {
        enable_discovery(world, *proxy)?;
    }
    Ok(proxies)
}

/// Starts an agent with the service `node`, which is connected only to this proxy.
async fn start_agent_at(world: &mut World, proxy: NodeId) -> Result<NodeId> {
    let address = world.quic_addr(proxy).to_string();
    let mut configure = |_, plan: &mut AgentPlan| {
        plan.config.proxies = vec![address.clone()];
        plan.config.connection_count = Some(1);
        plan.config.services = vec![service("node", "127.0.0.1:9100".parse()?)?];
        stay(plan);
        plan.allow(&["127.0.0.1:*".into()])
    };
    let agent = world.start_agents_with(1, &mut configure).await?[0];
    world.run_for(20 * SECOND).await;
    Ok(agent)
}

/// Returns a line for each target: its name, whether it is connected, and its services.
async fn targets(world: &World, proxy: NodeId) -> Result<Vec<String>> {
    let json = world.proxy(proxy)?.reporter().discovery().await?;
    let groups: Vec<Value> = serde_json::from_slice(&json)?;
    let line = |group: &Value| {
        let labels = &group["labels"];
        let cells = [
            &group["targets"][0],
            &labels["__meta_mesh_connected"],
            &labels["__meta_mesh_services"],
        ];
        cells.map(|cell| cell.as_str().unwrap_or("?")).join(" ")
    };
    Ok(groups.iter().map(line).collect())
}

#[test]
fn services_outlast_their_agent_and_all_proxies() -> Result {
    run(
        "services_outlast_their_agent_and_all_proxies",
        async |world| {
            let proxies = start_proxies(world, 2).await?;
            let agent = start_agent_at(world, proxies[1]).await?;
            assert_eq!(world.agent_connections(proxies[0]), 0);
            assert_eq!(targets(world, proxies[0]).await?, ["a-1 true ,node,"]);

            if let NodeConfig::Agent(config) = world.config(agent) {
                config
                    .services
                    .push(service("db", "127.0.0.1:5432".parse()?)?);
            }
            world.reload(agent)?;
            world.run_for(10 * SECOND).await;
            assert_eq!(targets(world, proxies[0]).await?, ["a-1 true ,db,node,"]);

            // The first proxy has never had a connection of this agent.
            let offline = ["a-1 false ,db,node,"];
            world.kill(agent);
            world.kill(proxies[1]);
            world.run_for(1500 * SECOND).await;
            assert_eq!(targets(world, proxies[0]).await?, offline);

            world.kill(proxies[0]);
            world.run_for(SECOND).await;
            world.restart(proxies[0]).await?;
            enable_discovery(world, proxies[0])?;
            world.run_for(60 * SECOND).await;
            assert_eq!(targets(world, proxies[0]).await?, offline);

            let new = start_proxies(world, 1).await?[0];
            world.run_for(60 * SECOND).await;
            world.kill(proxies[0]);
            world.run_for(60 * SECOND).await;
            assert_eq!(targets(world, new).await?, offline);

            ensure!(world.proxy(new)?.reporter().forget(&"a-1".parse()?));
            ensure!(targets(world, new).await?.is_empty());
            Ok(())
        },
    )
}

#[test]
fn a_new_proxy_lists_nothing_until_it_has_read_a_peer() -> Result {
    run(
        "a_new_proxy_lists_nothing_until_it_has_read_a_peer",
        async |world| {
            let old = start_proxies(world, 1).await?[0];
            let agent = start_agent_at(world, old).await?;
            world.stop(agent).await?;
            world.run_for(10 * SECOND).await;
            world.freeze(old);

            let new = start_proxies(world, 1).await?[0];
            for _ in 0..120 {
                let error = targets(world, new).await.err().context("a list")?;
                ensure!(error.to_string().starts_with("incomplete: "), "{error}");
                world.run_for(SECOND).await;
            }

            world.thaw(old);
            world.run_for(120 * SECOND).await;
            assert_eq!(targets(world, new).await?, ["a-1 false ,node,"]);
            Ok(())
        },
    )
}

#[test]
fn a_running_peer_that_cannot_be_read_is_an_error() -> Result {
    run(
        "a_running_peer_that_cannot_be_read_is_an_error",
        async |world| {
            let proxies = start_proxies(world, 3).await?;
            start_agent_at(world, proxies[1]).await?;
            // The third proxy still reports that the second one is alive.
            world.cut(proxies[0], proxies[1]);
            world.run_for(120 * SECOND).await;
            let error = targets(world, proxies[0]).await.err().context("a list")?;
            ensure!(error.to_string().contains("proxy-2"), "{error}");
            assert_eq!(targets(world, proxies[2]).await?, ["a-1 true ,node,"]);

            world.heal(proxies[0], proxies[1]);
            world.run_for(120 * SECOND).await;
            assert_eq!(targets(world, proxies[0]).await?, ["a-1 true ,node,"]);
            Ok(())
        },
    )
}
