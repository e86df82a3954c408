//! Fits the window to a long path while streams use lanes.
//!
//! With lanes, one download is fast enough for CUBIC to fill the queue of the path, and each small request would wait in
//! it. The window is therefore what the path delivers in its lowest round-trip time and a few milliseconds. If a queue
//! remains although the rate falls, other traffic is displacing this connection, so CUBIC alone decides for a while.

use std::time::{Duration, Instant};

use super::loss::{RoundTimes, queue_threshold};

/// How long the window is fitted after the last use of lanes.
const LIFETIME: Duration = Duration::from_secs(3);

/// If the rate falls by this fraction while a queue lasts, the queue is that of other traffic, or the path is longer.
const DISPLACED_SHARE: u64 = 4;

/// How long CUBIC then competes with that traffic.
const COMPETE_FOR: Duration = Duration::from_secs(10);

/// How long CUBIC's reductions apply in full after a signal that is certainly congestion.
const CONGESTED_FOR: Duration = Duration::from_secs(10);

/// Round trips without any queue after which the path is assumed to have become faster.
const EMPTY_ROUNDS: u32 = 4;

/// The state of the path's queue.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct QueueControl {
    lanes_used_at: Option<Instant>,
    /// The times for which the least and the largest window hold data. `None` while CUBIC decides alone.
    spans: Option<[Duration; 2]>,
    /// Whether a queue was seen since the lanes came into use.
    has_filled: bool,
    empty_rounds: u32,
    /// The highest rate while the queue has been above its target, in bytes per millisecond.
    rate_with_queue: u64,
    congested_until: Option<Instant>,
    competes_until: Option<Instant>,
}

impl QueueControl {
    pub(super) const fn lanes_used(&mut self, now: Instant) {
        self.lanes_used_at = Some(now);
    }

    /// Records an ECN mark or persistent congestion.
    pub(super) fn congested(&mut self, now: Instant) {
        self.congested_until = Some(now + CONGESTED_FOR);
        self.spans = self.spans.map(|[_, most]| [Duration::ZERO, most]);
    }

    /// Records a round trip on a path that delivers `bytes_per_milli`.
    pub(super) fn round_ended(
        &mut self,
        now: Instant,
        RoundTimes { quickest, mean }: RoundTimes,
        min_rtt: Duration,
        bytes_per_milli: u64,
    ) {
        if self.lanes_used_at.is_none_or(|at| at + LIFETIME <= now) {
            *self = Self::default();
            return;
        }
        if self.competes_until.is_some_and(|until| now < until) {
            return;
        }
        let queue = quickest.saturating_sub(min_rtt);
        // Below the threshold, so that random losses still count as random.
        let target = queue_threshold(min_rtt) * 3 / 4;
        self.has_filled |= queue >= target;
        self.empty_rounds = if queue < target / 4 {
            self.empty_rounds.saturating_add(1)
        } else {
            0
        };
        self.rate_with_queue = if queue > target {
            self.rate_with_queue.max(bytes_per_milli)
        } else {
            0
        };
        if bytes_per_milli < self.rate_with_queue - self.rate_with_queue / DISPLACED_SHARE {
            (self.spans, self.rate_with_queue) = (None, 0);
            self.competes_until = Some(now + COMPETE_FOR);
            return;
        }
        let surplus = if !self.has_filled {
            min_rtt / 2
        } else if self.empty_rounds >= EMPTY_ROUNDS {
            min_rtt / 4
        } else {
            target
        };
        // Radio links and busy threads delay most packets, although the fastest one finds no queue.
        let span = min_rtt + mean.saturating_sub(quickest).min(min_rtt / 2);
        let is_congested = self.congested_until.is_some_and(|until| now < until);
        let least = if is_congested {
            Duration::ZERO
        } else {
            span + target
        };
        self.spans = Some([least, (span + target).max(min_rtt + surplus)]);
    }

    /// Returns the least and the largest window in bytes for a path that delivers `bytes_per_milli`, or `None` if CUBIC
    /// decides alone.
    pub(super) fn windows(&self, bytes_per_milli: u64) -> Option<[u64; 2]> {
        Some(self.spans?.map(|span| {
            let micros = u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
            micros.saturating_mul(bytes_per_milli) / 1000
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_RTT: Duration = Duration::from_millis(160);

    fn steady(quickest: Duration) -> RoundTimes {
        let mean = quickest;
        RoundTimes { quickest, mean }
    }

    #[test]
    fn the_window_covers_jitter() {
        let now = tokio::time::Instant::now().into_std();
        let mut control = QueueControl::default();
        control.lanes_used(now);
        let [quickest, mean] = [172, 192].map(Duration::from_millis);
        control.round_ended(now, RoundTimes { quickest, mean }, MIN_RTT, 1);
        assert_eq!(control.windows(1), Some([192, 192]));
    }

    /// Returns the larger span in milliseconds after each round trip with these milliseconds in the queue.
    fn spans(queues: &[u64], keeps_using_lanes: bool) -> Vec<Option<u64>> {
        let mut now = tokio::time::Instant::now().into_std();
        let mut control = QueueControl::default();
        control.lanes_used(now);
        let spans = queues.iter().map(|millis| {
            let quickest = MIN_RTT + Duration::from_millis(*millis);
            now += quickest;
            if keeps_using_lanes {
                control.lanes_used(now);
            }
            control.round_ended(now, steady(quickest), MIN_RTT, 1000);
            control.windows(1).map(|[_, most]| most)
        });
        spans.collect()
    }

    #[test]
    fn the_window_grows_until_there_is_a_queue_and_again_when_it_stays_empty() {
        let expected = [240, 172, 172, 172, 172, 172, 200, 172].map(Some);
        assert_eq!(spans(&[0, 80, 12, 0, 0, 0, 0, 30], true), expected);
    }

    #[test]
    fn cubic_competes_when_the_rate_falls_and_the_queue_stays() {
        let start = tokio::time::Instant::now().into_std();
        let mut control = QueueControl::default();
        for (seconds, queue_millis, rate, is_fitted) in [
            (0, 14, 1000, true),
            (1, 14, 900, true),
            (2, 4, 800, true),
            (3, 14, 800, true),
            (4, 14, 590, false),
            (13, 100, 1000, false),
            (14, 100, 1000, true),
        ] {
            let now = start + Duration::from_secs(seconds);
            control.lanes_used(now);
            let quickest = MIN_RTT + Duration::from_millis(queue_millis);
            control.round_ended(now, steady(quickest), MIN_RTT, rate);
            assert_eq!(control.windows(1).is_some(), is_fitted, "{seconds}");
        }
    }

    #[test]
    fn marked_packets_remove_the_least_window() {
        let start = tokio::time::Instant::now().into_std();
        let mut control = QueueControl::default();
        let mut least_after = |time, is_marked| {
            if is_marked {
                control.congested(start + time);
            }
            control.lanes_used(start + time);
            control.round_ended(start + time, steady(MIN_RTT), MIN_RTT, 1);
            control.windows(1).map(|[least, _]| least)
        };
        assert_eq!(least_after(Duration::ZERO, false), Some(172));
        assert_eq!(least_after(Duration::ZERO, true), Some(0));
        assert_eq!(least_after(CONGESTED_FOR, false), Some(172));
    }

    #[test]
    fn cubic_decides_without_lanes() {
        let spans = spans(&[12; 18], false);
        assert_eq!(spans[16..], [Some(172), None]);
    }
}
