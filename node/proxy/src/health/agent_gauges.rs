//! Exports how many agents the cluster has, and which certificates of the agents here expire soon.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::expiry::Lifetime;
use mesh_core::observe::metrics::{gauge_value, set_series};
use mesh_io::clock::WallClock;
use mesh_proto::name::NodeName;
use mesh_proto::sorted::{Sort as _, SortedMap};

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
    loop {
        lifecycle.wait_for(|phase| phase != Phase::Joining).await;
        let here = directory.connections.names();
        let count = directory.agent_routes.count_with(&here);
        metrics.cluster_agents.set(gauge_value(count));
        set_series(
            &metrics.agent_expiries,
            &first_expiries(
                &directory.connections.certificate_lifetimes(),
                clock.unix_time(),
            ),
        );
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

/// Returns the ends of the certificates that expire soon, by agent. Times are in Unix seconds.
fn first_expiries(lifetimes: &SortedMap<NodeName, Lifetime>, now: i64) -> SortedMap<&str, i64> {
    let mut expiries: Vec<(&str, i64)> = lifetimes
        .iter()
        .filter(|(_, lifetime)| lifetime.warning(now).is_some())
        .map(|(agent, lifetime)| (agent.as_str(), lifetime.not_after))
        .collect();
    expiries.order_by_key(|(_, not_after)| *not_after);
    expiries.into_iter().take(EXPIRIES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    #[test]
    fn only_the_first_overdue_certificates_have_a_series() {
        let agent = |name: &str, not_before: i64, not_after: i64| {
            let lifetime = Lifetime {
                not_before: Some(not_before),
                not_after,
            };
            (name.parse::<NodeName>().unwrap(), lifetime)
        };
        let mut lifetimes = SortedMap::from([
            agent("overdue", -88 * DAY, 2 * DAY),
            agent("short-lived", 0, DAY),
            agent("valid", -70 * DAY, 20 * DAY),
        ]);
        let expected = SortedMap::from([("overdue", 2 * DAY)]);
        assert_eq!(first_expiries(&lifetimes, 0), expected);

        lifetimes.extend((0..200).map(|number| agent(&format!("a{number}"), -80 * DAY, 10 * DAY)));
        let expiries = first_expiries(&lifetimes, 0);
        assert_eq!(expiries.len(), EXPIRIES_MAX);
        assert!(expiries.contains_key("overdue"));
    }
}
