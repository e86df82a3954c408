//! Shared helpers: the metrics of agents, and the times of their arrival.

use std::sync::Arc;
use std::time::Duration;

use mesh_harness::Result;
use mesh_harness::sim::{AgentPlan, NodeId, ProxyPlan, World};
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// An address without a route: packets to it are lost.
const NOWHERE: &str = "10.99.0.1:7443";

/// Returns the number of connection attempts of an agent with this result.
pub(crate) fn connects(world: &World, agent: NodeId, result: &str) -> Result<usize> {
    let series = format!("mesh_agent_connects_total{{result=\"{result}\"}}");
    Ok(to_count(world.metrics(agent)?.get(&series)?))
}

/// Returns the number of connection attempts of an agent.
pub(crate) fn attempts(world: &World, agent: NodeId) -> Result<usize> {
    Ok(to_count(
        world.metrics(agent)?.sum("mesh_agent_connects_total"),
    ))
}

/// Returns the value of one time series of a node.
pub(crate) fn gauge(world: &World, node: NodeId, series: &str) -> Result<usize> {
    Ok(to_count(world.metrics(node)?.get(series)?))
}

/// Converts a metric's value to a count.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "counts of a test are small and not negative"
)]
pub(crate) fn to_count(value: f64) -> usize {
    value as usize
}

/// Makes the proxy advertise an unreachable address, so that agents reach it only through a balancer.
pub(crate) fn advertise_nowhere(plan: &mut ProxyPlan) {
    plan.config.common.quic.advertise = vec![NOWHERE.into()];
}

/// Keeps an agent at the proxies that it reaches, for scenarios that count its dials or depend on its place.
pub(crate) fn stay(plan: &mut AgentPlan) {
    plan.config.rebalance = Some(false);
}

/// Waits until the proxies know each other and announce each other to agents.
pub(crate) async fn wait_until_proxies_know_each_other(world: &World) {
    world.run_for(5 * SECOND).await;
}

/// Arrival times of agents at a proxy, including connections that were closed as duplicates.
#[derive(Debug, Clone, Default)]
pub(crate) struct Arrivals(Arc<Mutex<Vec<Instant>>>);

impl Arrivals {
    /// Records the arrivals at a proxy that is about to start.
    pub(crate) fn watch(&self, plan: &mut ProxyPlan) {
        let arrivals = self.0.clone();
        plan.hooks.on_connect = Some(Arc::new(move |_| {
            let mut arrivals = arrivals.lock();
            arrivals.push(Instant::now());
        }));
    }

    /// Returns the arrivals since `from`.
    pub(crate) fn since(&self, from: Instant) -> Vec<Instant> {
        let arrivals = self.0.lock();
        let late = arrivals.iter().filter(|at| **at >= from);
        late.copied().collect()
    }

    /// Returns the highest number of arrivals since `from` in any window of one second.
    pub(crate) fn most_in_a_second(&self, from: Instant) -> usize {
        let times = self.since(from);
        let mut first = 0;
        let mut most = 0;
        for (last, at) in times.iter().enumerate() {
            while *at - times[first] >= SECOND {
                first += 1;
            }
            most = most.max(last - first + 1);
        }
        most
    }
}

/// The entry of an agent in the list of a proxy.
pub(crate) fn listed(world: &World, proxy: NodeId, name: &str) -> Result<node::admin_api::Agent> {
    let all = world
        .proxy(proxy)?
        .reports()
        .agents(&node::admin_api::AgentsQuery::default())?;
    let found = all.agents.into_iter().find(|agent| agent.name == name);
    found.ok_or_else(|| anyhow::anyhow!("{} does not list {name}", world.name(proxy)))
}
