//! The gauges of the health of sites, and the same ones of ports.

use mesh_link::observe::metrics::MetricsError;
use prometheus::{IntGaugeVec, Registry};

use super::catalog;

#[derive(Debug, Clone)]
pub(crate) struct HealthMetrics {
    pub(crate) agents: IntGaugeVec,
    pub(crate) failing: IntGaugeVec,
    pub(crate) standby_agents: IntGaugeVec,
    pub(crate) standby_in_use: IntGaugeVec,
}

impl HealthMetrics {
    pub(super) fn of_sites(registry: &Registry) -> Result<Self, MetricsError> {
        Ok(Self {
            agents: catalog::SITE_AGENTS.register(registry)?,
            failing: catalog::SITE_FAILING_SECONDS.register(registry)?,
            standby_agents: catalog::SITE_STANDBY_AGENTS.register(registry)?,
            standby_in_use: catalog::SITE_STANDBY_IN_USE.register(registry)?,
        })
    }

    pub(super) fn of_ports(registry: &Registry) -> Result<Self, MetricsError> {
        Ok(Self {
            agents: catalog::PORT_AGENTS.register(registry)?,
            failing: catalog::PORT_FAILING_SECONDS.register(registry)?,
            standby_agents: catalog::PORT_STANDBY_AGENTS.register(registry)?,
            standby_in_use: catalog::PORT_STANDBY_IN_USE.register(registry)?,
        })
    }
}
