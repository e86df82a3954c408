//! The facts that Linux has in `/proc`, on other systems.

use std::ops::RangeInclusive;
use std::time::SystemTime;

use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Counter, Gauge};

use super::{ListeningSocket, ProcessScope, system};

/// The range of RFC 6335, section 6.
pub(super) fn ephemeral_ports() -> RangeInclusive<u16> {
    49152..=65535
}

pub(super) fn memory_limit_bytes() -> Option<u64> {
    None
}

pub(super) fn send_buffer_bytes_max() -> Option<usize> {
    None
}

pub(super) fn congestion_controllers() -> Option<String> {
    None
}

pub(super) fn listening_sockets() -> Option<Vec<ListeningSocket>> {
    None
}

/// All boots of a host share one scope. A process of an earlier boot then seems to run only if its id is in use again.
pub(super) fn process_scope() -> Option<ProcessScope> {
    Some(ProcessScope {
        boot: fingerprint()?,
        namespace: Vec::new(),
    })
}

pub(super) fn fingerprint() -> Option<Vec<u8>> {
    system::fingerprint()
}

pub(super) fn report() -> Vec<(&'static str, String)> {
    system::report()
}

pub(super) fn process_metrics() -> prometheus::Result<Box<dyn Collector>> {
    let metrics = ProcessMetrics {
        cpu: Counter::new(
            "process_cpu_seconds_total",
            "Total user and system CPU time spent in seconds.",
        )?,
        start: Gauge::new(
            "process_start_time_seconds",
            "Start time of the process since unix epoch in seconds.",
        )?,
        open: Gauge::new("process_open_fds", "Number of open file descriptors.")?,
        open_max: Gauge::new(
            "process_max_fds",
            "Maximum number of open file descriptors.",
        )?,
        updating: Mutex::new(()),
    };
    #[expect(clippy::disallowed_methods, reason = "a fact about the real process")]
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    metrics.start.set(now.unwrap_or_default().as_secs() as f64);
    Ok(Box::new(metrics))
}

struct ProcessMetrics {
    cpu: Counter,
    start: Gauge,
    open: Gauge,
    open_max: Gauge,
    /// Keeps two scrapes from adding the same time to `cpu`.
    updating: Mutex<()>,
}

impl Collector for ProcessMetrics {
    fn desc(&self) -> Vec<&Desc> {
        let (cpu, start) = (self.cpu.desc(), self.start.desc());
        [cpu, start, self.open.desc(), self.open_max.desc()].concat()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut families = self.start.collect();
        if let Some(seconds) = system::cpu_seconds() {
            let _updating = self.updating.lock();
            self.cpu.inc_by((seconds - self.cpu.get()).max(0.0));
            families.extend(self.cpu.collect());
        }
        let limit = system::file_limits().ok().map(|limits| limits.soft);
        for (gauge, value) in [(&self.open, system::open_files()), (&self.open_max, limit)] {
            if let Some(value) = value {
                gauge.set(value as f64);
                families.extend(gauge.collect());
            }
        }
        families
    }
}
