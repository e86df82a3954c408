//! Load of the shards. Each shard is one thread, and can be saturated while the host is mostly idle.

use std::time::Duration;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{CounterVec, Registry};
use tokio::runtime::Handle;

use super::MetricsError;
use super::catalog::SHARD_BUSY_SECONDS;

/// Reads the busy time from the runtimes at each scrape.
struct ShardsCollector {
    shards: Vec<Handle>,
    /// Provides only the description; it has no series.
    busy: CounterVec,
}

/// Registers the busy time of these shards.
pub fn register(registry: &Registry, shards: &[Handle]) -> Result<(), MetricsError> {
    registry.register(Box::new(ShardsCollector {
        shards: shards.to_vec(),
        busy: SHARD_BUSY_SECONDS.create()?,
    }))
}

fn busy_time(shard: &Handle) -> Duration {
    let metrics = shard.metrics();
    (0..metrics.num_workers())
        .map(|worker| metrics.worker_total_busy_duration(worker))
        .sum()
}

impl Collector for ShardsCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.busy.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        // A new counter for each scrape, because a counter can only be added to and scrapes may overlap.
        let Ok(busy) = SHARD_BUSY_SECONDS.create() else {
            return Vec::new();
        };
        for (index, shard) in self.shards.iter().enumerate() {
            busy.with_label_values(&[&index.to_string()])
                .inc_by(busy_time(shard).as_secs_f64());
        }
        busy.collect()
    }
}
