//! The wall clocks of nodes. They advance with virtual time, and a scenario can make each of them wrong.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use rustls_pki_types::UnixTime;
use tokio::time::Instant;

/// The wall clock of a host.
#[derive(Debug)]
pub(super) struct Clock {
    /// The time of the machine's clock at the start of the scenario. It must be the real time, because certificates are
    /// issued with it.
    began: Duration,
    started: Instant,
    /// The time that all clocks of the world have skipped, in seconds.
    skipped: Arc<AtomicU64>,
    /// The error of the clock, in seconds.
    off: AtomicI64,
}

impl Clock {
    pub(super) fn new(started: Instant) -> Self {
        let now = DefaultTimeProvider.current_time();
        let now = now.map_or(Duration::ZERO, |now| Duration::from_secs(now.as_secs()));
        Self {
            began: now.saturating_sub(started.elapsed()),
            started,
            skipped: Arc::default(),
            off: AtomicI64::new(0),
        }
    }

    /// Returns the clock of another host, which shows the right time.
    pub(super) fn for_host(&self) -> Self {
        Self {
            began: self.began,
            started: self.started,
            skipped: self.skipped.clone(),
            off: AtomicI64::new(0),
        }
    }

    /// Advances the clocks of all hosts.
    pub(super) fn skip(&self, time: Duration) {
        self.skipped.fetch_add(time.as_secs(), Ordering::Relaxed);
    }

    /// Sets the error of the clock, in seconds.
    pub(super) fn set(&self, off: i64) {
        self.off.store(off, Ordering::Relaxed);
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        let right =
            (self.began + self.started.elapsed()).as_secs() + self.skipped.load(Ordering::Relaxed);
        let shown = right.checked_add_signed(self.off.load(Ordering::Relaxed))?;
        Some(UnixTime::since_unix_epoch(Duration::from_secs(shown)))
    }
}
