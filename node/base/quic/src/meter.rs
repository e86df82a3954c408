//! Counts streams, their payload and the time for which they were blocked.

mod blocked;
mod catalog;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use mesh_proto::close::ResetCode;
use mesh_proto::wire::measured::DialReport;
use prometheus::{IntCounter, IntGauge, Registry};
use tokio::sync::Notify;

use self::blocked::{BlockedCollector, BlockedTime};
#[doc(hidden)]
pub use self::catalog::METRIC_TABLES;
use crate::stall::StreamClient;

/// The metrics of all streams of a node. Clones share the counters.
#[derive(Debug, Clone)]
pub struct StreamMetrics(Arc<Counters>);

#[derive(Debug)]
struct Counters {
    streams_open: IntGauge,
    streams_waited: IntCounter,
    bytes_sent: IntCounter,
    bytes_received: IntCounter,
    blocked: Arc<BlockedTime>,
    no_streams: Notify,
    is_past_drain_deadline: AtomicBool,
}

impl StreamMetrics {
    /// Creates the metrics and registers them.
    ///
    /// # Errors
    /// Returns an error if these metrics are already in the registry.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let streams_open = catalog::STREAMS_OPEN.register(registry)?;
        let streams_waited = catalog::STREAMS_WAITED.register(registry)?;
        let bytes = catalog::STREAM_BYTES.register(registry)?;
        let blocked = BlockedTime::new();
        registry.register(Box::new(BlockedCollector::new(blocked.clone())?))?;
        Ok(Self(Arc::new(Counters {
            streams_open,
            streams_waited,
            bytes_sent: bytes.with_label_values(&["sent"]),
            bytes_received: bytes.with_label_values(&["received"]),
            blocked,
            no_streams: Notify::new(),
            is_past_drain_deadline: AtomicBool::new(false),
        })))
    }

    /// Returns the number of open streams.
    #[must_use]
    pub fn open(&self) -> i64 {
        self.0.streams_open.get()
    }

    /// Returns the payload bytes that all streams have sent.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.0.bytes_sent.get()
    }

    /// Returns the payload bytes that all streams have received.
    #[must_use]
    pub fn received_bytes(&self) -> u64 {
        self.0.bytes_received.get()
    }

    /// Makes streams that are dropped from now on report the drain deadline as the reason.
    pub fn set_drain_deadline_passed(&self) {
        self.0.is_past_drain_deadline.store(true, Ordering::Relaxed);
    }

    /// Completes when no stream is open.
    pub async fn all_closed(&self) {
        loop {
            let closed = self.0.no_streams.notified();
            if self.open() == 0 {
                return;
            }
            closed.await;
        }
    }

    pub(crate) fn count_wait(&self) {
        self.0.streams_waited.inc();
    }
}

/// Called when a metered stream ends.
pub type OnEnd = Box<dyn FnOnce(&StreamTotals) + Send + Sync>;

/// Totals of a stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamTotals {
    /// Payload bytes that this node sent.
    pub sent_bytes: u64,
    /// Payload bytes that this node received.
    pub received_bytes: u64,
    /// Why the peer's data ended before the end of the stream; `None` if it did not.
    pub cut: Option<&'static str>,
}

/// Counts a stream as open until the meter is dropped.
pub struct StreamMeter {
    metrics: Arc<Counters>,
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
    blocked: AtomicBool,
    cut: OnceLock<&'static str>,
    on_end: OnceLock<OnEnd>,
    /// Only the dialling end has it.
    dial: OnceLock<(Duration, DialReport)>,
    client: Mutex<Option<Weak<dyn StreamClient>>>,
}

impl std::fmt::Debug for StreamMeter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamMeter")
            .field("totals", &self.totals())
            .finish_non_exhaustive()
    }
}

impl StreamMeter {
    /// Counts a new open stream.
    #[must_use]
    pub fn open(metrics: &StreamMetrics) -> Arc<Self> {
        metrics.0.streams_open.inc();
        Arc::new(Self {
            metrics: metrics.0.clone(),
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            blocked: AtomicBool::new(false),
            cut: OnceLock::new(),
            on_end: OnceLock::new(),
            dial: OnceLock::new(),
            client: Mutex::default(),
        })
    }

    /// Sets the callback for the end of the stream. Only the first call has an effect.
    pub fn on_end(&self, on_end: OnEnd) {
        let _ = self.on_end.set(on_end);
    }

    /// Stores the time from the request of the stream's dial to its answer, and the measurements in that answer.
    #[doc(hidden)]
    pub fn set_dial(&self, took: Duration, report: DialReport) {
        let _ = self.dial.set((took, report));
    }

    /// Returns the arguments of [`Self::set_dial`].
    #[doc(hidden)]
    #[must_use]
    pub fn dial(&self) -> (Duration, DialReport) {
        self.dial.get().copied().unwrap_or_default()
    }

    /// Sets the client that the stream serves from now on. The meter does not keep it alive.
    pub fn set_client(&self, client: &Arc<impl StreamClient + 'static>) {
        let client = Arc::downgrade(client);
        *self.client_slot() = Some(client);
    }

    /// Sets the client to that of `other`.
    pub fn share_client_of(&self, other: &Self) {
        let client = other.client_slot().clone();
        *self.client_slot() = client;
    }

    pub(crate) fn client(&self) -> Option<Arc<dyn StreamClient>> {
        self.client_slot().as_ref()?.upgrade()
    }

    fn client_slot(&self) -> MutexGuard<'_, Option<Weak<dyn StreamClient>>> {
        self.client.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the totals so far.
    #[must_use]
    pub fn totals(&self) -> StreamTotals {
        StreamTotals {
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            cut: self.cut.get().copied(),
        }
    }

    /// Records that the peer's data ended before the end of the stream. Only the first cause is kept.
    pub fn note_cut(&self, cause: &'static str) {
        let _ = self.cut.set(cause);
    }

    /// Returns the code with which the stream is reset if it is dropped before its end.
    pub(crate) fn drop_code(&self) -> ResetCode {
        if self.metrics.is_past_drain_deadline.load(Ordering::Relaxed) {
            ResetCode::DrainDeadline
        } else {
            ResetCode::Cancelled
        }
    }

    /// Counts payload that was sent.
    pub fn add_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.metrics.bytes_sent.inc_by(bytes as u64);
    }

    /// Counts payload that was received.
    pub fn add_received(&self, bytes: usize) {
        self.received_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
        self.metrics.bytes_received.inc_by(bytes as u64);
    }

    /// Records whether flow control or the network blocks the sender. Only the sending half may call this, because
    /// the update is not atomic.
    pub(crate) fn set_blocked(&self, blocked: bool) {
        if self.blocked.load(Ordering::Relaxed) == blocked {
            return;
        }
        self.blocked.store(blocked, Ordering::Relaxed);
        if blocked {
            self.metrics.blocked.begin();
        } else {
            self.metrics.blocked.end();
        }
    }
}

impl Drop for StreamMeter {
    fn drop(&mut self) {
        self.metrics.streams_open.dec();
        if self.metrics.streams_open.get() == 0 {
            self.metrics.no_streams.notify_waiters();
        }
        let totals = self.totals();
        if let Some(on_end) = self.on_end.take() {
            on_end(&totals);
        }
    }
}
