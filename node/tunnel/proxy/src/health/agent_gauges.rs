//! Exports how many agents the cluster has, and which certificates of the agents here expire soon.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_api::expiry::Lifetime;
use mesh_io::clock::WallClock;
use mesh_link::observe::metrics::{gauge_value, set_series};
use mesh_proto::name::NodeName;

use crate::context::lifecycle::{Lifecycle, Phase};
use crate::context::metrics::ProxyMetrics;
use crate::directory::AgentDirectory;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The most agents whose certificates have a series.
const EXPIRIES_MAX: usize = 100;

/// Keeps the gauges current. Pauses while the proxy joins, because it does not know the agents of its peers yet.
/// Never completes.
pub(crate) async fn export(
    directory: Arc<AgentDirectory>,
    lifecycle: Arc<Lifecycle>,
    metrics: Arc<ProxyMetrics>,
    clock: WallClock,
) {
    let mut here = Vec::new();
    loop {
        lifecycle.wait_for(|phase| phase != Phase::Joining).await;
        here.clear();
        directory.connections.add_names_to(&mut here);
        let count = directory.agent_routes.count_with(&here);
        metrics.cluster_agents.set(gauge_value(count));
        let expiring = directory
            .connections
            .expiring_certificates(clock.unix_time());
        set_series(&metrics.agent_expiries, &first_expiries(&expiring));
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

/// Returns the ends of the certificates that expire first, by agent, in Unix seconds.
fn first_expiries(lifetimes: &BTreeMap<NodeName, Lifetime>) -> BTreeMap<&str, i64> {
    let mut expiries: Vec<(&str, i64)> = lifetimes
        .iter()
        .map(|(agent, lifetime)| (agent.as_str(), lifetime.not_after))
        .collect();
    expiries.sort_by_key(|(_, not_after)| *not_after);
    expiries.into_iter().take(EXPIRIES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_certificates_that_end_first_have_a_series() {
        let agent = |number: i64| {
            let lifetime = Lifetime {
                not_before: None,
                not_after: 1_000 - number,
            };
            (format!("a{number}").parse().unwrap(), lifetime)
        };
        let lifetimes = (0..200).map(agent).collect();
        let expiries = first_expiries(&lifetimes);
        assert_eq!(expiries.len(), EXPIRIES_MAX);
        assert_eq!(expiries.get("a199"), Some(&801));
        assert_eq!(expiries.get("a99"), None);
    }
}
