//! Divides acknowledgements and losses into rounds, and measures each.

use std::time::{Duration, Instant};

/// Minimum duration of a round. Acknowledgements arrive in bursts, a few milliseconds apart if a thread is busy.
const DURATION_MIN: Duration = Duration::from_millis(10);

/// What the path did in one round: from its start until a packet that was sent after it is acknowledged.
#[derive(Debug, Clone, Copy)]
pub(super) struct Round {
    pub(super) began: Instant,
    /// Bytes that were acknowledged, and bytes that were lost.
    pub(super) delivered: u64,
    pub(super) lost: u64,
    /// The lowest and the highest round-trip time of its packets.
    pub(super) quickest: Duration,
    pub(super) slowest: Duration,
    /// Whether a router has marked a packet instead of dropping it (ECN, RFC 3168).
    pub(super) is_marked: bool,
    /// Whether the sender ran out of data while these packets were sent or acknowledged.
    pub(super) is_app_limited: bool,
    /// Whether it did while they were acknowledged, which is when those of the next round were sent.
    ran_out: bool,
}

impl Round {
    pub(super) const fn new(began: Instant) -> Self {
        Self {
            began,
            delivered: 0,
            lost: 0,
            quickest: Duration::MAX,
            slowest: Duration::ZERO,
            is_marked: false,
            is_app_limited: false,
            ran_out: false,
        }
    }

    /// If the acknowledgement of a packet that was `sent` ends the round, returns it, and begins the next one.
    pub(super) fn end(&mut self, now: Instant, sent: Instant) -> Option<Self> {
        if sent < self.began || self.delivered == 0 || now < self.began + DURATION_MIN {
            return None;
        }
        let next = Self {
            is_app_limited: self.ran_out,
            ..Self::new(now)
        };
        Some(std::mem::replace(self, next))
    }

    pub(super) fn acknowledged(&mut self, bytes: u64, rtt: Duration, is_app_limited: bool) {
        self.delivered += bytes;
        self.quickest = self.quickest.min(rtt);
        self.slowest = self.slowest.max(rtt);
        self.ran_out |= is_app_limited;
        self.is_app_limited |= is_app_limited;
    }

    /// Returns the bytes per second that were delivered until `now`, in a time of at least `time_min`.
    pub(super) fn rate(&self, now: Instant, time_min: Duration) -> f64 {
        let time = now.saturating_duration_since(self.began).max(time_min);
        self.delivered as f64 / time.max(Duration::from_micros(1)).as_secs_f64()
    }

    /// Like [`Self::rate`], but without the pause that may follow the last packet of an application.
    pub(super) fn rate_without_pause(&self, now: Instant, time_min: Duration) -> f64 {
        if self.is_app_limited {
            return self.rate(self.began, self.slowest.max(DURATION_MIN));
        }
        self.rate(now, time_min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_round_lasts_a_round_trip_and_a_minimum_time() {
        let start = tokio::time::Instant::now().into_std();
        let mut round = Round::new(start);
        round.acknowledged(5_000, 50 * MS, false);
        assert!(round.end(start + 9 * MS, start).is_none(), "too short");
        assert!(round.end(start + 49 * MS, start - MS).is_none(), "older");
        let ended = round.end(start + 50 * MS, start).expect("the end");
        assert_eq!(ended.rate(start + 50 * MS, MS).round(), 100_000.0);
        assert_eq!((round.began, round.delivered), (start + 50 * MS, 0));
    }

    #[test]
    fn a_pause_of_the_sender_also_marks_the_next_round() {
        let mut now = tokio::time::Instant::now().into_std();
        let mut round = Round::new(now);
        let marks = [false, true, false, false].map(|ran_out| {
            round.acknowledged(1_000, 50 * MS, ran_out);
            now += 50 * MS;
            round.end(now, now).expect("the end").is_app_limited
        });
        assert_eq!(marks, [false, true, true, false]);
    }
}
