//! The delivery rate of a connection.

use std::time::{Duration, Instant};

/// Minimum duration of a measurement. Acknowledgements arrive in bursts, a few milliseconds apart if a thread is
/// busy.
const SAMPLE_TIME: Duration = Duration::from_millis(10);

/// The fastest measurement counts for one to two periods of this length, so that a short pause of the sender does not
/// reduce the rate.
const PERIOD: Duration = Duration::from_millis(500);

/// The maximum of the recent delivery rate, a windowed maximum as in BBR.
#[derive(Debug, Clone, Copy)]
pub(super) struct DeliveryRate {
    since: Instant,
    bytes: u64,
    /// Maximum of the current period and of the previous one, in bytes per millisecond.
    fastest: [u64; 2],
    period_since: Instant,
}

impl DeliveryRate {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            since: now,
            bytes: 0,
            fastest: [0; 2],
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
            self.fastest = [0, self.fastest[0]];
            self.period_since = now;
        }
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.fastest[0] = self.fastest[0].max(self.bytes.saturating_mul(1000) / micros);
        self.since = now;
        self.bytes = 0;
    }

    /// Returns the rate in bytes per millisecond, or 0 before the first measurement.
    pub(super) fn per_milli(&self) -> u64 {
        self.fastest[0].max(self.fastest[1])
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
