//! Metrics of tunnel resources and their store.

use std::sync::{Arc, Weak};

use mesh_link::observe::metrics::MetricsError;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounterVec, IntGauge, IntGaugeVec, Registry};

use super::Resources;
use crate::context::metrics::{StoreOperation, catalog};

/// Counts failed operations of the store.
#[derive(Debug, Clone)]
pub(super) struct Errors(IntCounterVec);

impl Errors {
    pub(super) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        catalog::STORE_ERRORS.register(registry).map(Self)
    }

    pub(super) fn count(&self, operation: StoreOperation) {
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
        registry.register(Box::new(Self {
            resources: Arc::downgrade(resources),
            tunnels: catalog::TUNNEL_RESOURCES.create()?,
            connected: catalog::STORE_CONNECTED.create()?,
        }))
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
