//! The gauges of the health of sites, and the same ones of ports.

use mesh_core::observe::metrics::{self, MetricsError};
use prometheus::{IntGaugeVec, Registry};

#[derive(Debug, Clone)]
pub(crate) struct HealthMetrics {
    pub(crate) agents: IntGaugeVec,
    pub(crate) failing: IntGaugeVec,
    pub(crate) standby_agents: IntGaugeVec,
    pub(crate) standby_in_use: IntGaugeVec,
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
            standby_agents: metrics::gauge_vec(
                registry,
                &format!("mesh_{noun}_standby_agents"),
                &format!("Healthy standby agents of a {noun}, at any proxy."),
                &[label],
            )?,
            standby_in_use: metrics::gauge_vec(
                registry,
                &format!("mesh_{noun}_standby_in_use"),
                &format!("1 while a standby gets the traffic of a {noun}, and otherwise 0."),
                &[label],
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
