//! Divides acknowledgements and losses into rounds, and measures each round.
//!
//! A single ACK frame shows little about a path, so [`Bbr`](super::Bbr) measures the rate and responds to losses once
//! for each *round*. A round lasts until a packet that was sent after its start is acknowledged, which takes about one
//! round trip. On a very short or slow path it lasts longer, see [`DURATION_MIN`] and [`BYTES_MIN`].

use std::time::{Duration, Instant};

use crate::congestion::PACING_WAIT_MAX;

/// Minimum duration of a round. Acknowledgements arrive in bursts, a few milliseconds apart if a thread is busy.
const DURATION_MIN: Duration = Duration::from_millis(10);

/// Minimum size of a round while the sender has data. The rate of fewer packets varies too much.
const BYTES_MIN: u64 = 12_000;

/// The packets that one ACK frame acknowledges.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ack {
    pub(super) bytes: u64,
    /// When the first and the last of these packets were sent.
    pub(super) first_sent: Instant,
    pub(super) last_sent: Instant,
}

/// The measurements of one round.
///
/// For each ACK frame, the controller calls [`Self::add`] and then [`Self::end`], which replaces a completed round with
/// the next one. It writes losses and ECN marks directly to `lost` and `is_marked`.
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
    /// Whether the sender ran out of data while these packets were acknowledged. The packets of the next round were
    /// sent in that time, so that round inherits this as `is_app_limited`.
    ran_out: bool,
    /// When its last packet was sent and acknowledged.
    last_sent: Instant,
    last_acknowledged: Instant,
    /// When the last packet of the previous round was sent.
    pub(super) previous_last_sent: Instant,
    /// The time for which the sender had no data.
    paused: Duration,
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
            last_sent: began,
            last_acknowledged: began,
            previous_last_sent: began,
            paused: Duration::ZERO,
        }
    }

    /// Adds the packets of an ACK frame.
    pub(super) fn add(&mut self, now: Instant, ack: Ack, is_app_limited: bool) {
        self.delivered += ack.bytes;
        self.quickest = self
            .quickest
            .min(now.saturating_duration_since(ack.last_sent));
        self.slowest = self
            .slowest
            .max(now.saturating_duration_since(ack.first_sent));

        self.ran_out |= is_app_limited;
        self.is_app_limited |= is_app_limited;

        let gap = ack
            .first_sent
            .saturating_duration_since(self.last_acknowledged);
        // A gap between the previous acknowledgement and the sending of these packets is a pause if the sender had no
        // data, or if the gap is far longer than the pacer ever waits. Other gaps come from pacing and loss, and must
        // lower the measured rate.
        if self.is_app_limited || gap > 2 * PACING_WAIT_MAX {
            self.paused += gap;
        }

        self.last_sent = ack.last_sent;
        self.last_acknowledged = now;
    }

    /// If the round is complete, returns it, and begins the next one.
    pub(super) fn end(&mut self) -> Option<Self> {
        debug_assert!(self.is_app_limited || !self.ran_out);

        // No packet that was sent in this round is acknowledged yet, or the round is still too short.
        if self.last_sent < self.began || self.last_acknowledged < self.began + DURATION_MIN {
            return None;
        }
        // Only a sender with data waits for more bytes. One that has run out might never reach the minimum.
        if !self.is_app_limited && self.delivered + self.lost < BYTES_MIN {
            return None;
        }

        let next = Self {
            is_app_limited: self.ran_out,
            previous_last_sent: self.last_sent,
            ..Self::new(self.last_acknowledged)
        };
        Some(std::mem::replace(self, next))
    }

    /// Returns the delivery rate in bytes per second. Pauses do not count, and a round shorter than `time_min` counts
    /// as that long.
    ///
    /// Acknowledgements can arrive in bursts, so the result is limited to the rate at which the packets were sent.
    pub(super) fn rate(&self, time_min: Duration) -> f64 {
        let sending = self
            .last_sent
            .saturating_duration_since(self.previous_last_sent);
        let arriving = self.last_acknowledged.saturating_duration_since(self.began);
        let time = sending.max(arriving).saturating_sub(self.paused);
        self.delivered as f64
            / time
                .max(time_min)
                .max(Duration::from_micros(1))
                .as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn ack(bytes: u64, sent: Instant) -> Ack {
        Ack {
            bytes,
            first_sent: sent,
            last_sent: sent,
        }
    }

    #[test]
    fn a_round_lasts_a_round_trip_and_a_minimum_time() {
        let start = tokio::time::Instant::now().into_std();
        for (sent, millis, ends) in [
            (start, 9, false),
            (start - MS, 49, false),
            (start, 50, true),
        ] {
            let mut round = Round::new(start);
            round.add(start + millis * MS, ack(50_000, sent), false);
            assert_eq!(round.end().is_some(), ends, "{millis} ms");
        }
    }

    #[test]
    fn the_rate_excludes_pauses() {
        let start = tokio::time::Instant::now().into_std();
        for pause in [Duration::ZERO, 60_000 * MS] {
            let mut round = Round::new(start);
            round.add(start + pause + 50 * MS, ack(50_000, start + pause), true);
            assert_eq!(round.rate(MS).round(), 1e6);
        }
    }

    #[test]
    fn the_rate_is_at_most_that_of_the_sender() {
        let start = tokio::time::Instant::now().into_std();
        let mut round = Round::new(start);
        round.add(start + 100 * MS, ack(BYTES_MIN, start), false);
        round.end().expect("the end");
        round.add(start + 120 * MS, ack(50_000, start + 100 * MS), false);
        assert_eq!(round.rate(MS).round(), 5e5);
    }

    #[test]
    fn a_pause_of_the_sender_also_marks_the_next_round() {
        let mut now = tokio::time::Instant::now().into_std();
        let mut round = Round::new(now);
        let marks = [false, true, false, false].map(|ran_out| {
            round.add(now + 50 * MS, ack(BYTES_MIN, now), ran_out);
            now += 50 * MS;
            round.end().expect("the end").is_app_limited
        });
        assert_eq!(marks, [false, true, true, false]);
    }
}
