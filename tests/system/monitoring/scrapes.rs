//! The cost of a scrape does not depend on the number of agents.

use std::collections::BTreeSet;

use anyhow::ensure;
use mesh_harness::fleet::{Node, agent_config, proxy_config, tcp_ingress};
use mesh_harness::pki::Pki;
use mesh_harness::services::{self, Service};
use mesh_harness::{Result, probe};
use node::metrics::{Registry, encode};

/// The number of agents in addition to the first one.
const MORE_AGENTS: usize = 30;

/// The series of a scrape, and the number of its allocations.
fn scrape(registry: &Registry) -> Result<(BTreeSet<String>, u64)> {
    let mut text = Ok(String::new());
    let counted = allocation_counter::measure(|| text = encode(registry));
    let series = text?
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| Some(line.rsplit_once(' ')?.0.to_owned()))
        .collect();
    Ok((series, counted.count_total))
}

/// Agents, their dials and their disconnects add no series and no allocations to a scrape, because it only copies
/// counters.
#[tokio::test]
async fn scrape_cost_is_independent_of_the_number_of_agents() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let mut config = proxy_config(&pki, "proxy-1")?;
    config.ingresses = vec![tcp_ingress("a1", &echo.rule())?];
    let node = Node::proxy(config).await?;
    let proxy = node.as_proxy()?;
    let registry = node.0.registry().clone();
    let (quic, ingress) = (proxy.quic_addr(), proxy.ingress_addrs()[0]);
    let connected = async |count: usize| {
        let what = format!("{count} agents are connected");
        probe::until(&what, || proxy.agent_connections().len() == count).await
    };
    let first = Node::agent(agent_config(&pki, "a1", &[quic], &[echo.rule()])?).await?;
    connected(1).await?;
    services::echoes(ingress, b"with one").await?;
    let (series, allocations) = scrape(&registry)?;
    ensure!(series.len() > 100, "{series:?}");

    let mut agents = Vec::new();
    for number in 0..MORE_AGENTS {
        let config = agent_config(&pki, &format!("more-{number}"), &[quic], &[])?;
        agents.push(Node::agent(config).await?);
    }
    connected(1 + MORE_AGENTS).await?;
    services::echoes(ingress, b"with many").await?;
    let (with_many, allocations_with_many) = scrape(&registry)?;
    let new: Vec<_> = with_many.difference(&series).collect();
    ensure!(new.is_empty(), "{new:?}");
    // Longer numbers may make the text's buffer grow once more.
    ensure!(
        allocations_with_many <= allocations + 2,
        "{allocations_with_many} allocations, and {allocations} with one agent"
    );

    futures_util::future::join_all(agents.into_iter().map(Node::stop)).await;
    connected(1).await?;
    ensure!(scrape(&registry)?.0 == series);
    first.stop().await;
    node.stop().await;
    Ok(())
}
