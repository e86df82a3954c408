//! Helpers for the scenarios.

use std::time::Duration;

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::services::pattern;
use mesh_harness::sim::{NodeId, Running, Service, World, echoes};
use mesh_proto::name::AgentName;
use node::admin_api::{Peer, Route};

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// An agent that connects to one proxy only, and an echo service on its host.
pub(crate) async fn agent_at(world: &mut World, proxy: NodeId) -> Result<(NodeId, Running)> {
    let address = world.quic_addr(proxy).to_string();
    let agents = world
        .start_agents_with(1, &mut |_, plan| {
            plan.config.proxies = vec![address.clone()];
            plan.config.connection_count = Some(1);
            plan.allow(&["10.0.0.0/8:7".into()])
        })
        .await?;
    let echo = world.serve(agents[0], 7, Service::Echo)?;
    Ok((agents[0], echo))
}

/// Like [`agent_at`], and waits until the agent is connected.
pub(crate) async fn connected_agent_at(
    world: &mut World,
    proxy: NodeId,
) -> Result<(NodeId, Running)> {
    let (agent, echo) = agent_at(world, proxy).await?;
    world
        .until("the agent is connected", |w| w.connections(agent) == 1)
        .await?;
    Ok((agent, echo))
}

/// Dials an agent's echo service through a proxy, and checks that it returns the bytes.
pub(crate) async fn reaches(world: &World, proxy: NodeId, agent: NodeId, echo: &Running) -> Result {
    let tunnel = world
        .dial(proxy, agent, &echo.rule())
        .await
        .with_context(|| format!("through {} to {}", world.name(proxy), world.name(agent)))?;
    echoes(tunnel, &pattern(0, 20_000)).await
}

/// The peers that a proxy knows.
pub(crate) fn peers(world: &World, proxy: NodeId) -> Result<Vec<Peer>> {
    Ok(world.proxy(proxy)?.reports().peers())
}

/// The proxies that hold an agent, as `proxy` knows them.
pub(crate) fn route(world: &World, proxy: NodeId, agent: NodeId) -> Result<Route> {
    let name: AgentName = world.name(agent).parse()?;
    Ok(world.proxy(proxy)?.reports().route(&name))
}

/// Whether all these proxies are connected to each other and consider each other alive.
pub(crate) fn is_meshed(world: &World, proxies: &[NodeId]) -> bool {
    proxies.iter().all(|proxy| {
        let Ok(peers) = peers(world, *proxy) else {
            return false;
        };
        let alive = peers
            .iter()
            .filter(|peer| peer.state == "alive" && peer.connection.is_some())
            .count();
        alive == proxies.len() - 1
    })
}

/// Starts `count` proxies and waits until they are connected.
pub(crate) async fn mesh(world: &mut World, count: usize) -> Result<Vec<NodeId>> {
    let proxies = world.start_proxies(count).await?;
    world
        .until("the proxies are a mesh", |w| is_meshed(w, &proxies))
        .await?;
    Ok(proxies)
}
