//! Measures the rate at which the peer acknowledges data.
//!
//! The [`Governor`](super::Governor), which wraps the congestion controller of each connection, computes its upper
//! limit for the window from this rate. It measures the rate itself, because the limit applies to CUBIC as well as to
//! BBR.

use std::time::{Duration, Instant};

/// Minimum duration of a measurement. Acknowledgements arrive in bursts, a few milliseconds apart if a thread is
/// busy.
const SAMPLE_TIME: Duration = Duration::from_millis(10);

/// The fastest measurement counts for one to two periods of this length, so that a short pause of the sender does not
/// reduce the rate.
const PERIOD: Duration = Duration::from_millis(500);

/// The maximum of the recent delivery rate, a windowed maximum as in BBR.
///
/// Acknowledged bytes are summed until [`SAMPLE_TIME`] has passed, which gives one measurement. Only an acknowledgement
/// ends a measurement or a period, so an idle connection keeps its last rate.
#[derive(Debug, Clone, Copy)]
pub(super) struct DeliveryRate {
    /// When the current measurement began, and the bytes that were acknowledged since.
    since: Instant,
    bytes: u64,
    /// The fastest measurement of the current period and of the previous one, in bytes per millisecond.
    current_max: u64,
    previous_max: u64,
    /// When the current period began.
    period_since: Instant,
}

impl DeliveryRate {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            since: now,
            bytes: 0,
            current_max: 0,
            previous_max: 0,
            period_since: now,
        }
    }

    /// Records that `bytes` were acknowledged.
    pub(super) fn acknowledged(&mut self, now: Instant, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
        let time = now.saturating_duration_since(self.since);
        if time < SAMPLE_TIME {
            return;
        }

        if now.saturating_duration_since(self.period_since) >= PERIOD {
            self.previous_max = self.current_max;
            self.current_max = 0;
            self.period_since = now;
        }

        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let per_milli = self.bytes.saturating_mul(1000) / micros;
        self.current_max = self.current_max.max(per_milli);
        self.since = now;
        self.bytes = 0;
    }

    /// Returns the rate in bytes per millisecond, or 0 before the first measurement.
    pub(super) fn per_milli(&self) -> u64 {
        self.current_max.max(self.previous_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_maximum_counts() {
        let begin = tokio::time::Instant::now().into_std();
        let mut rate = DeliveryRate::new(begin);
        let mut now = begin;
        let mut run = |millis: u32, bytes: u64| {
            for _ in 0..millis {
                now += Duration::from_millis(1);
                rate.acknowledged(now, bytes);
            }
            rate.per_milli()
        };
        assert_eq!(run(9, 100), 0, "too early");
        assert_eq!(run(1, 100), 100);
        assert_eq!(run(100, 700), 700);
        assert_eq!(run(400, 100), 700, "still counts");
        assert_eq!(run(1_100, 100), 100, "expired");
        assert_eq!(run(10, 0), 100);
    }

    #[test]
    fn burst_after_a_pause_is_not_fast() {
        let begin = tokio::time::Instant::now().into_std();
        let mut rate = DeliveryRate::new(begin);
        rate.acknowledged(begin + Duration::from_secs(10), 1_000_000);
        assert_eq!(rate.per_milli(), 100);
    }
}
