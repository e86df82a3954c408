//! Distinguishes losses caused by a full queue from random ones.
//!
//! quinn's CUBIC (RFC 9438) treats each lost packet as congestion. On a path with 1 % random loss, such as a radio
//! link, it keeps about one hundredth of the rate.

use std::time::{Duration, Instant};

/// Below this round-trip time, all losses count as congestion: CUBIC recovers within milliseconds, and the buffers
/// that overflow are too short to be visible in round-trip times.
const RTT_MIN: Duration = Duration::from_millis(5);

/// A queue exists if even the fastest packet of a round trip exceeds the minimum round-trip time by this fraction
/// (1/8) of it, within the bounds below. The values are those of HyStart++ (RFC 9406, section 4.3).
const QUEUE_SHARE: u32 = 8;
const QUEUE_MIN: Duration = Duration::from_millis(4);
const QUEUE_MAX: Duration = Duration::from_millis(16);

/// Minimum number of samples in a round trip (N_RTT_SAMPLE in RFC 9406).
const SAMPLES_MIN: u32 = 8;

/// If more than one in this many bytes is lost, the path is congested even without a visible queue, because of a
/// policer or a very short buffer.
const LOSS_SHARE: u64 = 16;

/// Number of lost packets from which the loss rate is meaningful.
const LOST_MIN: u64 = 30;

/// Number of packets over which the loss rate is measured. The previous period of the same length is included.
const TALLY_PACKETS: u64 = 500;

/// Recent losses and round-trip times of a path.
#[derive(Debug, Clone, Copy)]
pub(super) struct LossClassifier {
    /// Minimum round-trip time of the path.
    min_rtt: Duration,
    round: Round,
    /// The current period and the previous one.
    tallies: [Tally; 2],
}

/// The current round trip. It ends when a packet that was sent during it is acknowledged.
#[derive(Debug, Clone, Copy)]
struct Round {
    began: Instant,
    /// Round-trip time of the fastest packet, and the number of packets.
    quickest: Duration,
    samples: u32,
    /// The sum of their round-trip times.
    total: Duration,
    /// `quickest` of the last round trip with enough samples.
    last: Option<Duration>,
}

/// The times of the packets of a round trip that has ended.
#[derive(Debug, Clone, Copy)]
pub(super) struct RoundTimes {
    pub(super) quickest: Duration,
    pub(super) mean: Duration,
}

/// Lost bytes, and all bytes that were acknowledged or lost.
#[derive(Debug, Default, Clone, Copy)]
struct Tally {
    lost: u64,
    all: u64,
}

impl Round {
    const fn new(began: Instant) -> Self {
        Self {
            began,
            quickest: Duration::MAX,
            samples: 0,
            total: Duration::ZERO,
            last: None,
        }
    }

    /// Adds a packet. If it ends a round trip with enough samples, returns its times.
    fn add(&mut self, now: Instant, sent: Instant) -> Option<RoundTimes> {
        let mut ended = None;
        if sent >= self.began {
            ended = (self.samples >= SAMPLES_MIN).then(|| RoundTimes {
                quickest: self.quickest,
                mean: self.total / self.samples,
            });
            *self = Self {
                last: self.quickest(),
                ..Self::new(now)
            };
        }
        let time = now.saturating_duration_since(sent);
        self.quickest = self.quickest.min(time);
        self.total = self.total.saturating_add(time);
        self.samples = self.samples.saturating_add(1);
        ended
    }

    /// Returns the recent round-trip time of the fastest packet, if there were enough samples.
    fn quickest(&self) -> Option<Duration> {
        if self.samples >= SAMPLES_MIN {
            return Some(self.quickest);
        }
        self.last
    }
}

/// Returns the delay above which a path has a queue.
pub(super) fn queue_threshold(min_rtt: Duration) -> Duration {
    (min_rtt / QUEUE_SHARE).clamp(QUEUE_MIN, QUEUE_MAX)
}

/// Returns whether round-trip times indicate a queue. Short paths always count as having one. Without samples, the
/// answer is no, because otherwise one random loss at the start would reduce the rate to a tenth for a long time.
fn has_queue(quickest: Option<Duration>, min_rtt: Duration) -> bool {
    let allowed = queue_threshold(min_rtt);
    min_rtt < RTT_MIN || quickest.is_some_and(|quickest| quickest > min_rtt + allowed)
}

impl LossClassifier {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            min_rtt: Duration::MAX,
            round: Round::new(now),
            tallies: [Tally { lost: 0, all: 0 }; 2],
        }
    }

    /// Records that `bytes` of a packet sent at `sent` were acknowledged. `min_rtt` is the lowest round-trip time so
    /// far. If the packet ends a round trip, returns its times.
    pub(super) fn acknowledged(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        min_rtt: Duration,
        mtu: u64,
    ) -> Option<RoundTimes> {
        self.count(0, bytes, mtu);
        self.min_rtt = min_rtt;
        self.round.add(now, sent)
    }

    /// Records that `bytes` were lost. Returns whether this loss is considered random.
    pub(super) fn lost(&mut self, bytes: u64, mtu: u64) -> bool {
        self.count(bytes, bytes, mtu);
        !has_queue(self.round.quickest(), self.min_rtt) && !self.has_heavy_loss(mtu)
    }

    fn count(&mut self, lost: u64, all: u64, mtu: u64) {
        let [late, before] = &mut self.tallies;
        if late.all >= TALLY_PACKETS * mtu {
            (*before, *late) = (*late, Tally::default());
        }
        late.lost += lost;
        late.all += all;
    }

    pub(super) fn has_heavy_loss(&self, mtu: u64) -> bool {
        let [late, before] = self.tallies;
        let (lost, all) = (late.lost + before.lost, late.all + before.all);
        lost >= LOST_MIN * mtu && lost * LOSS_SHARE > all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u64 = 1_452;
    const LONG: Duration = Duration::from_millis(50);

    fn now() -> Instant {
        tokio::time::Instant::now().into_std()
    }

    /// A path with the given last and minimum round-trip times.
    fn path(round_trip: Duration, min_rtt: Duration) -> LossClassifier {
        LossClassifier {
            min_rtt,
            round: Round {
                last: Some(round_trip),
                ..Round::new(now())
            },
            ..LossClassifier::new(now())
        }
    }

    /// Sends `packets`, of which each `nth` is lost. Returns the number of losses that count as congestion.
    fn lose(path: &mut LossClassifier, packets: u64, nth: u64) -> u64 {
        let mut congested = 0;
        for packet in 1..=packets {
            if packet % nth == 0 {
                congested += u64::from(!path.lost(MTU, MTU));
            } else {
                path.count(0, MTU, MTU);
            }
        }
        congested
    }

    #[test]
    fn losses_without_a_queue_are_random() {
        let calm = LONG + Duration::from_millis(6);
        for nth in [100, 33, 20] {
            assert_eq!(lose(&mut path(calm, LONG), 10_000, nth), 0, "each {nth}th");
        }
    }

    #[test]
    fn losses_in_a_queue_are_congestion() {
        let queued = LONG + Duration::from_millis(7);
        assert_eq!(lose(&mut path(queued, LONG), 1_000, 100), 10);
    }

    #[test]
    fn losses_on_short_paths_are_congestion() {
        let short = Duration::from_millis(4);
        assert_eq!(lose(&mut path(short, short), 1_000, 100), 10);
    }

    #[test]
    fn queue_threshold_has_bounds() {
        for (shortest_ms, allowed_ms) in [(5, 4), (32, 4), (64, 8), (128, 16), (600, 16)] {
            let min_rtt = Duration::from_millis(shortest_ms);
            let allowed = min_rtt + Duration::from_millis(allowed_ms);
            let calm = lose(&mut path(allowed, min_rtt), 1_000, 100);
            let beyond = allowed + Duration::from_micros(1);
            let queued = lose(&mut path(beyond, min_rtt), 1_000, 100);
            assert_eq!((calm, queued), (0, 10), "{shortest_ms} ms");
        }
    }

    #[test]
    fn fastest_packet_of_a_round_trip_counts() {
        let start = now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut round = Round::new(start);
        assert_eq!(round.quickest(), None);
        assert!(!has_queue(None, LONG), "nothing is known");
        // Sent before the round trip began, so it continues. The third packet is the fastest.
        let sent = start - Duration::from_millis(1);
        for ms in [80, 70, 59, 90, 80, 80, 80] {
            round.add(at(ms - 1), sent);
        }
        assert_eq!(round.quickest(), None, "seven are too few");
        round.add(at(79), sent);
        assert_eq!(round.quickest(), Some(Duration::from_millis(59)));
        // The next round trip does not count until it has enough samples.
        round.add(at(100), at(95));
        assert_eq!(round.quickest(), Some(Duration::from_millis(59)));
        for _ in 0..SAMPLES_MIN {
            round.add(at(120), at(99));
        }
        assert_eq!(round.quickest(), Some(Duration::from_millis(5)));
    }

    #[test]
    fn heavy_loss_is_congestion_without_a_queue() {
        let mut path = path(LONG, LONG);
        // A tenth is lost, which is congestion once enough packets were lost.
        assert_eq!(lose(&mut path, 1_000, 10), 100 - (LOST_MIN - 1));
        // The loss rate falls within two periods.
        lose(&mut path, 2 * TALLY_PACKETS, 100);
        assert_eq!(lose(&mut path, 1_000, 100), 0);
    }
}
