//! The gauges of the health of sites, and the same ones of ports.

use mesh_core::observe::metrics::{self, MetricsError};
use prometheus::{IntGaugeVec, Registry};

#[derive(Debug, Clone)]
pub(crate) struct HealthMetrics {
    pub(crate) agents: IntGaugeVec,
    pub(crate) failing: IntGaugeVec,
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
}
