//! Metrics of tunnel resources and their store.

use std::sync::{Arc, Weak};

use mesh_core::observe::metrics::{self, MetricsError};
use mesh_proto::labels;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry};

use super::Resources;

labels! {
    /// An operation on the store.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(super) enum Operation {
        /// Receiving changes.
        Watch = "watch",
        /// Reading a value.
        Read = "read",
        /// Writing or deleting a value.
        Write = "write",
    }
    const ALL;
}

/// Counts failed operations of the store.
#[derive(Debug, Clone)]
pub(super) struct Errors(IntCounterVec);

impl Errors {
    pub(super) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        metrics::counter_vec(
            registry,
            "mesh_store_errors_total",
            "Failed operations of the tunnel store.",
            "operation",
            Operation::ALL.map(Operation::as_str),
        )
        .map(Self)
    }

    pub(super) fn count(&self, operation: Operation) {
        self.0.with_label_values(&[operation.as_str()]).inc();
    }
}

/// Gauges that are computed on each scrape, so that no task polls the tunnels' states.
pub(super) struct Gauges {
    /// The registry may outlive the proxy.
    resources: Weak<Resources>,
    tunnels: IntGaugeVec,
    connected: IntGauge,
}

impl Gauges {
    pub(super) fn register(
        registry: &Registry,
        resources: &Arc<Resources>,
    ) -> Result<(), MetricsError> {
        registry.register(Box::new(Self { resources: Arc::downgrade(resources),
            tunnels: IntGaugeVec::new(
                Opts::new(
                    "mesh_tunnel_resources",
                    "Tunnels to other clusters, by state.",
                ),
                &["state"],
            )?,
            connected: IntGauge::new(
                "mesh_store_connected",
                "1 while the view of the tunnel store is up to date, 0 while the store cannot be read.",
            )?, }))
    }
}

impl Collector for Gauges {
    fn desc(&self) -> Vec<&Desc> {
        [self.tunnels.desc(), self.connected.desc()].concat()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let Some(resources) = self.resources.upgrade() else {
            return Vec::new();
        };
        for (state, count) in resources.by_state() {
            let count = i64::try_from(count).unwrap_or(i64::MAX);
            self.tunnels.with_label_values(&[&state]).set(count);
        }
        self.connected.set(i64::from(resources.is_up_to_date()));
        [self.tunnels.collect(), self.connected.collect()].concat()
    }
}
