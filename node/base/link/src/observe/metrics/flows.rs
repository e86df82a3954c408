//! The metrics of UDP flows.

use prometheus::{IntCounter, IntGauge, Registry};

use super::{MetricsError, catalog};

#[derive(Debug, Clone)]
pub struct FlowMetrics {
    pub(crate) open: IntGauge,
    pub(crate) to_target: PacketCounters,
    pub(crate) to_client: PacketCounters,
}

/// The packets of one direction.
#[derive(Debug, Clone)]
pub(crate) struct PacketCounters {
    pub(crate) passed: IntCounter,
    pub(crate) dropped: IntCounter,
}

impl FlowMetrics {
    pub(super) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        let packets = catalog::UDP_PACKETS.register(registry)?;
        let counters = |direction| PacketCounters {
            passed: packets.with_label_values(&[direction, "passed"]),
            dropped: packets.with_label_values(&[direction, "dropped"]),
        };
        Ok(Self {
            open: catalog::UDP_FLOWS.register(registry)?,
            to_target: counters("to_target"),
            to_client: counters("to_client"),
        })
    }
}
