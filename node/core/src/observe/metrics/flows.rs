//! The metrics of UDP flows.

use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry};

use super::{MetricsError, gauge, registered};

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
        let help = "Packets of UDP flows at this node, by direction and by whether it passed them on or dropped them.";
        let options = Opts::new("mesh_udp_packets_total", help);
        let packets = registered(
            registry,
            IntCounterVec::new(options, &["direction", "result"])?,
        )?;
        let counters = |direction| PacketCounters {
            passed: packets.with_label_values(&[direction, "passed"]),
            dropped: packets.with_label_values(&[direction, "dropped"]),
        };
        Ok(Self {
            open: gauge(
                registry,
                "mesh_udp_flows",
                "Open UDP flows through this node.",
            )?,
            to_target: counters("to_target"),
            to_client: counters("to_client"),
        })
    }
}
