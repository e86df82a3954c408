//! The gauges of the health of sites, and the same ones of ports.

use std::collections::BTreeSet;

use mesh_core::observe::metrics::{self, MetricsError, gauge_value};
use prometheus::{IntGaugeVec, Registry};

use crate::health::sites::SiteHealth;

const AGENT_STATES: [&str; 3] = ["healthy", "unhealthy", "remote"];

#[derive(Debug, Clone)]
pub(crate) struct HealthMetrics {
    agents: IntGaugeVec,
    failing: IntGaugeVec,
}

impl HealthMetrics {
    /// `noun` is part of the names of the metrics.
    pub(super) fn new(registry: &Registry, noun: &str, label: &str) -> Result<Self, MetricsError> {
        Ok(Self {
            agents: metrics::gauge_vec(
                registry,
                &format!("mesh_{noun}_agents"),
                &format!(
                    "Agents of a {noun}: healthy or unhealthy ones at this proxy, and remote ones, whatever their health."
                ),
                &[label, "state"],
            )?,
            failing: metrics::gauge_vec(
                registry,
                &format!("mesh_{noun}_failing_seconds"),
                &format!(
                    "Time from the first to the latest failure of a {noun}, while most of its recent uses have failed."
                ),
                &[label],
            )?,
        })
    }

    /// Exports a sample in place of the `previous` one.
    pub(crate) fn set(&self, previous: &[SiteHealth], sites: &[SiteHealth]) {
        let gauge = &self.agents;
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
        let failing = sites.iter().filter_map(|site| {
            let seconds = gauge_value(site.failing_for?.as_secs());
            Some((site.label.as_str(), seconds))
        });
        metrics::set_series(&self.failing, &failing.collect());
    }
}
