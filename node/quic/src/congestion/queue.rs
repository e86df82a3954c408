//! Fits the window to a long path while streams use lanes.
//!
//! With lanes, one download is fast enough for CUBIC to fill the queue of the path, and each small request would wait in
//! it. The window is therefore what the path delivers in its lowest round-trip time and a few milliseconds. If a queue
//! remains, other traffic fills it and would displace this connection, so CUBIC alone decides for a while.

use std::time::{Duration, Instant};

use super::loss::queue_threshold;

/// How long the window is fitted after the last use of lanes.
const LIFETIME: Duration = Duration::from_secs(3);

/// A queue that lasts this long is that of other traffic. The estimate of the rate can be outdated for a second.
const OWN_QUEUE_MAX: Duration = Duration::from_millis(1500);

/// How long CUBIC then competes with that traffic.
const COMPETE_FOR: Duration = Duration::from_secs(15);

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
    long_since: Option<Instant>,
    competes_until: Option<Instant>,
}

impl QueueControl {
    pub(super) const fn lanes_used(&mut self, now: Instant) {
        self.lanes_used_at = Some(now);
    }

    /// Records a round trip whose fastest packet took `quickest`.
    pub(super) fn round_ended(&mut self, now: Instant, quickest: Duration, min_rtt: Duration) {
        if self.lanes_used_at.is_none_or(|at| at + LIFETIME <= now) {
            *self = Self::default();
            return;
        }
        if self.competes_until.is_some_and(|until| now < until) {
            return;
        }
        let (queue, threshold) = (quickest.saturating_sub(min_rtt), queue_threshold(min_rtt));
        // Below the threshold, so that random losses still count as random.
        let target = threshold / 2;
        self.has_filled |= queue >= target;
        self.empty_rounds = if queue < target / 4 {
            self.empty_rounds.saturating_add(1)
        } else {
            0
        };
        self.long_since = (queue > threshold).then(|| self.long_since.unwrap_or(now));
        let surplus = if !self.has_filled {
            min_rtt / 2
        } else if self.empty_rounds >= EMPTY_ROUNDS {
            min_rtt / 4
        } else {
            target
        };
        self.spans = Some([min_rtt + target, min_rtt + surplus.max(target)]);
        let is_foreign = |since: &mut Instant| now >= *since + OWN_QUEUE_MAX.max(4 * quickest);
        if self.long_since.take_if(is_foreign).is_some() {
            (self.spans, self.competes_until) = (None, Some(now + COMPETE_FOR));
        }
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
            control.round_ended(now, quickest, MIN_RTT);
            control.windows(1).map(|[_, most]| most)
        });
        spans.collect()
    }

    #[test]
    fn the_window_grows_until_there_is_a_queue_and_again_when_it_stays_empty() {
        let expected = [240, 168, 168, 168, 168, 168, 200, 168].map(Some);
        assert_eq!(spans(&[0, 80, 8, 0, 0, 0, 0, 30], true), expected);
    }

    #[test]
    fn cubic_competes_with_traffic_that_keeps_a_queue() {
        let spans = spans(&[140; 60], true);
        assert_eq!(spans[..5], [Some(168); 5]);
        assert_eq!(spans[5..55], [None; 50]);
        assert_eq!(spans[55..], [Some(168); 5]);
    }

    #[test]
    fn cubic_decides_without_lanes() {
        let spans = spans(&[8; 18], false);
        assert_eq!(spans[16..], [Some(168), None]);
    }
}
