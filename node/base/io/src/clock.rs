//! The wall clock, for the validity of certificates. Timers use the monotonic clock, so that setting the wall
//! clock does not affect them.

pub mod millis;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

use self::millis::Clock;

/// How often a waiting task reads the wall clock. Timers do not notice that it was set, or that the host was suspended.
pub const CLOCK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the milliseconds of a duration for a frame, a document or the log. It saturates.
pub fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A node's source of the time of day.
#[derive(Clone)]
pub struct WallClock {
    time: Arc<dyn TimeProvider>,
    is_system: bool,
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallClock")
    }
}

impl WallClock {
    /// Returns the operating system's clock.
    #[must_use]
    pub fn system() -> Self {
        Self {
            time: certs::system_time(),
            is_system: true,
        }
    }

    /// Returns a clock with the given source of time.
    #[must_use]
    pub fn of(time: Arc<dyn TimeProvider>) -> Self {
        Self {
            time,
            is_system: false,
        }
    }

    /// Returns the clock in the form that rustls requires.
    #[must_use]
    pub fn provider(&self) -> Arc<dyn TimeProvider> {
        self.time.clone()
    }

    /// Returns the seconds since 1970-01-01 UTC, or 0 if the clock is before that or not available.
    #[must_use]
    pub fn unix_seconds(&self) -> u64 {
        self.time.current_time().map_or(0, |time| time.as_secs())
    }

    /// Returns [`Self::unix_seconds`] in the type that certificates use.
    #[doc(hidden)]
    pub fn unix_time(&self) -> i64 {
        i64::try_from(self.unix_seconds()).unwrap_or(i64::MAX)
    }

    /// Returns [`Self::unix_seconds`] in the type that rustls uses.
    #[doc(hidden)]
    pub fn tls_time(&self) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(self.unix_seconds()))
    }

    /// Returns the milliseconds since 1970-01-01 UTC. Clocks made by [`Self::of`] count whole seconds.
    #[must_use]
    pub fn unix_millis(&self) -> u64 {
        if self.is_system {
            Clock::system().now_ms()
        } else {
            self.unix_seconds().saturating_mul(1000)
        }
    }

    /// Completes when the Unix second `last` is over; at most [`CLOCK_INTERVAL`] after a step of the clock beyond it.
    #[doc(hidden)]
    pub async fn sleep_past(&self, last: i64) {
        let end = Duration::from_secs(u64::try_from(last).map_or(0, |last| last + 1));
        loop {
            let left = end.saturating_sub(Duration::from_millis(self.unix_millis()));
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left.min(CLOCK_INTERVAL)).await;
        }
    }

    /// Returns the clock in the form that a store requires.
    #[must_use]
    pub fn for_store(&self) -> Clock {
        let clock = self.clone();
        Clock::new(move || clock.unix_millis())
    }
}
