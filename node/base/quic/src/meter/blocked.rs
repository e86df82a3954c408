//! Time for which senders were blocked by flow control or the network. Waits that have not ended are included,
//! because a stream that is stuck forever is the one to find.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Counter, IntGauge};
use tokio::time::Instant;

use super::catalog::{STREAM_FLOW_BLOCKED_SECONDS, STREAMS_BLOCKED};

/// Sum of the waits of all streams.
#[derive(Debug)]
pub(super) struct BlockedTime {
    start: Instant,
    sum: Mutex<Sum>,
}

/// A finished wait adds its end less its start; an unfinished one adds the present less its start. The sum at time
/// `t` is therefore `settled + waiting * t`, without visiting the streams.
#[derive(Debug, Default)]
struct Sum {
    waiting: u32,
    settled_nanos: i128,
    /// The last reported sum. It keeps the counter from falling when a wait ends during a read.
    reported_nanos: i128,
}

impl BlockedTime {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            start: Instant::now(),
            sum: Mutex::default(),
        })
    }

    /// Callers hold the lock only for a few additions.
    fn sum(&self) -> MutexGuard<'_, Sum> {
        self.sum.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_nanos(&self) -> i128 {
        let since = Instant::now().saturating_duration_since(self.start);
        i128::try_from(since.as_nanos()).unwrap_or(i128::MAX)
    }

    /// Records that a sender started to wait.
    pub(super) fn begin(&self) {
        let now = self.now_nanos();
        let mut sum = self.sum();
        sum.waiting = sum.waiting.saturating_add(1);
        sum.settled_nanos = sum.settled_nanos.saturating_sub(now);
    }

    /// Records that a sender no longer waits.
    pub(super) fn end(&self) {
        let now = self.now_nanos();
        let mut sum = self.sum();
        sum.waiting = sum.waiting.saturating_sub(1);
        sum.settled_nanos = sum.settled_nanos.saturating_add(now);
    }

    /// Returns the number of blocked senders, and the time that all senders were blocked, in seconds.
    fn read(&self) -> (u32, f64) {
        let now = self.now_nanos();
        let mut sum = self.sum();
        let total = i128::from(sum.waiting)
            .saturating_mul(now)
            .saturating_add(sum.settled_nanos);
        sum.reported_nanos = sum.reported_nanos.max(total);
        let (waiting, reported) = (sum.waiting, sum.reported_nanos);
        drop(sum);
        (waiting, reported as f64 / 1e9)
    }
}

/// Reads [`BlockedTime`] at each scrape.
pub(super) struct BlockedCollector {
    time: Arc<BlockedTime>,
    streams: IntGauge,
    seconds: Counter,
}

impl BlockedCollector {
    pub(super) fn new(time: Arc<BlockedTime>) -> Result<Self, prometheus::Error> {
        Ok(Self {
            time,
            streams: STREAMS_BLOCKED.create()?,
            seconds: STREAM_FLOW_BLOCKED_SECONDS.create()?,
        })
    }
}

impl Collector for BlockedCollector {
    fn desc(&self) -> Vec<&Desc> {
        [self.streams.desc(), self.seconds.desc()].concat()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let (waiting, total) = self.time.read();
        self.streams.set(waiting.into());
        // A new counter for each scrape, because a counter can only be added to and scrapes may overlap.
        let Ok(seconds) = STREAM_FLOW_BLOCKED_SECONDS.create() else {
            return self.streams.collect();
        };
        seconds.inc_by(total);
        [self.streams.collect(), seconds.collect()].concat()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn rounded((waiting, seconds): (u32, f64)) -> (u32, u64) {
        (waiting, (seconds * 1000.0).round() as u64)
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_waits_are_counted() {
        let time = BlockedTime::new();
        assert_eq!(rounded(time.read()), (0, 0));
        tokio::time::advance(Duration::from_secs(10)).await;
        time.begin();
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(rounded(time.read()), (1, 2_000));
        time.begin();
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(rounded(time.read()), (2, 8_000));
        time.end();
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(rounded(time.read()), (1, 9_000));
        time.end();
        tokio::time::advance(Duration::from_secs(100)).await;
        assert_eq!(rounded(time.read()), (0, 9_000));
    }
}
