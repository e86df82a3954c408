//! Exports the samples of sites and ports as metrics.

use std::collections::BTreeSet;

use mesh_link::observe::metrics::{self, gauge_value};

use super::sites::SiteHealth;
use crate::context::metrics::HealthMetrics;

const AGENT_STATES: [&str; 3] = ["healthy", "unhealthy", "remote"];

/// Exports a sample in place of the `previous` one.
pub(super) fn export(gauges: &HealthMetrics, previous: &[SiteHealth], sites: &[SiteHealth]) {
    let gauge = &gauges.agents;
    let mut counted = BTreeSet::new();
    for site in sites {
        let Some(agents) = site.agents else {
            continue;
        };
        counted.insert(&site.label);
        let counts = [agents.healthy, agents.unhealthy, agents.remote];
        for (state, count) in AGENT_STATES.into_iter().zip(counts) {
            let series = gauge.with_label_values(&[site.label.as_str(), state]);
            series.set(gauge_value(count));
        }
    }
    for removed in previous.iter().filter(|it| !counted.contains(&it.label)) {
        for state in AGENT_STATES {
            // Fails only if the series does not exist.
            let _ = gauge.remove_label_values(&[removed.label.as_str(), state]);
        }
    }
    let standby = || {
        sites
            .iter()
            .filter_map(|it| Some((it.label.as_str(), it.standby?)))
    };
    let healthy = standby().map(|(label, it)| (label, gauge_value(it.healthy)));
    metrics::set_series(&gauges.standby_agents, &healthy.collect());
    let in_use = standby().map(|(label, it)| (label, i64::from(it.is_in_use)));
    metrics::set_series(&gauges.standby_in_use, &in_use.collect());
    let failing = sites.iter().filter_map(|site| {
        let seconds = gauge_value(site.failing_for?.as_secs());
        Some((site.label.as_str(), seconds))
    });
    metrics::set_series(&gauges.failing, &failing.collect());
}
