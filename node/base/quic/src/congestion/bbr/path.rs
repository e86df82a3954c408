//! The model of a network path, from which [`Bbr`](super::Bbr) computes its window and its pace.
//!
//! The controller feeds the model with each ACK frame, and with the results of each [round](super::round), which lasts
//! about one round trip. The model has these parts:
//!
//! | term | meaning |
//! |---|---|
//! | *rate* | the highest delivery rate of the recent rounds |
//! | *base* | the lowest round-trip time, that is, the one without a queue of this connection |
//! | *spread* | the difference between the highest and the lowest round-trip time of a round |
//! | *jitter* | how much longer than the base packets take without a queue; it is estimated from spreads |
//! | *queue* | the time by which even the quickest packet of a round exceeds the base |
//!
//! A path can become slower, so the base expires after some seconds. A [`Drain`] then measures it anew: the sender
//! briefly keeps less data in flight, like ProbeRTT in BBR. The rate and the jitter expire only while the path is in
//! use, so that a transfer after a pause begins at the last known rate.
//!
//! Some rules exist for *bonded lines*: parallel links with different delays, over which the packets of one connection
//! are distributed.

use std::time::{Duration, Instant};

/// The number of rounds for which the model keeps a rate, and the number of spreads that it keeps.
const RATE_ROUNDS: usize = 8;
const JITTER_ROUNDS: usize = 4;

/// The base expires after [`BASE_LIFETIME_RTTS`] round trips, but within these bounds.
const BASE_LIFETIME_MIN: Duration = Duration::from_secs(4);
const BASE_LIFETIME_MAX: Duration = Duration::from_secs(10);
const BASE_LIFETIME_RTTS: u32 = 20;

/// Longer than any round trip, so that the first one replaces it.
const BASE_UNKNOWN: Duration = Duration::from_secs(3600);

/// The fraction of the path's capacity (rate times base) that stays in flight during a drain.
const DRAIN_SHARE: f64 = 0.75;

/// Minimum duration of a drain, so that the drains of connections that share a bottleneck overlap.
const DRAIN_TIME_MIN: Duration = Duration::from_millis(10);

/// Delays below this are the noise of timers, and no queue.
const NOISE: Duration = Duration::from_millis(2);

/// A queue must have lasted for this many rounds before its shrinking counts as a collapse.
const LONG_QUEUE_ROUNDS: u8 = 8;

/// Jitter is high if it exceeds both this time and a third of the base.
const HIGH_JITTER_MIN: Duration = Duration::from_millis(10);

/// The measurements of one path.
///
/// The controller calls [`Self::acknowledged`] for each ACK frame, and the `add_*` methods at the end of a round. It
/// also decides when a drain begins; the model ends the drain by itself. Before the first acknowledgement, the rate is
/// 0 and the base is [`BASE_UNKNOWN`].
#[derive(Debug, Clone, Copy)]
pub(super) struct PathModel {
    /// The rates of the last rounds in bytes per second, newest first.
    rates: [f64; RATE_ROUNDS],
    /// The spreads of the last busy rounds that no probe has disturbed, newest first.
    spreads: [Duration; JITTER_ROUNDS],
    /// The spread of the last drain if it was large, and otherwise zero.
    ///
    /// This measures the jitter of bonded lines. In a busy round, packets on the fast line wait for those on the slow
    /// one, so all seem slow and the spread is small. Only a drain shows both delays.
    drained_spread: Duration,
    /// The round-trip time without a queue of this connection, and when it was measured.
    base: Duration,
    base_at: Instant,
    /// The rounds since the last one without a queue.
    queued_rounds: u8,
    /// The delay of the last round's queue.
    queue: Duration,
    /// Whether the queue has collapsed in that round, see [`Self::take_collapse`].
    has_queue_collapsed: bool,
    drain: Option<Drain>,
    /// When the last drain ended.
    drained_at: Instant,
}

/// A short time with little data in flight, which empties this connection's queue and measures `base` anew. It
/// corresponds to ProbeRTT in BBR, and has two steps:
///
/// 1. The window is small until a packet that was sent after `hold_until` is acknowledged. Then it is *released*.
/// 2. The measurement continues until a packet that was sent after the release is acknowledged. The lowest round-trip
///    time of the whole drain then becomes the base, even if it is higher than the former base.
#[derive(Debug, Clone, Copy)]
struct Drain {
    /// The part of the capacity that stays in flight.
    share: f64,
    /// The window stays small until a packet that was sent after this time is acknowledged.
    hold_until: Instant,
    /// When the window was released, or `None` while it is small.
    released_at: Option<Instant>,
    /// The lowest round-trip time so far, and when it was measured.
    quickest: (Duration, Instant),
    /// The highest round-trip time of the packets that were sent with the small window, after `hold_until`.
    slowest: Duration,
    /// The highest round-trip time that was usual before the drain. It caps `slowest`, because only a pause of the
    /// thread or of the link explains a higher one.
    usual_rtt_max: Duration,
}

impl PathModel {
    /// Returns the model of a path before its first round trip.
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            rates: [0.0; RATE_ROUNDS],
            spreads: [Duration::ZERO; JITTER_ROUNDS],
            drained_spread: Duration::ZERO,
            base: BASE_UNKNOWN,
            base_at: now,
            queued_rounds: 0,
            queue: Duration::ZERO,
            has_queue_collapsed: false,
            drain: None,
            drained_at: now,
        }
    }

    /// Returns the highest recent rate, in bytes per second.
    pub(super) fn rate(&self) -> f64 {
        self.rates.into_iter().fold(0.0, f64::max)
    }

    pub(super) const fn base(&self) -> Duration {
        self.base
    }

    /// Returns how much longer than `base` packets take without a queue.
    pub(super) fn jitter(&self) -> Duration {
        self.busy_spread().max(self.drained_spread)
    }

    /// Returns the usual spread of busy rounds. This is the second lowest of the recent ones, because a queue that
    /// grows or shrinks also spreads the packets of a round.
    fn busy_spread(&self) -> Duration {
        let mut spreads = self.spreads;
        spreads.sort_unstable();
        spreads[1]
    }

    /// Returns whether the jitter is so high that it often looks like a queue, see [`HIGH_JITTER_MIN`].
    pub(super) fn has_high_jitter(&self) -> bool {
        self.jitter() > HIGH_JITTER_MIN.max(self.base / 3)
    }

    /// Returns the bytes that the path delivers in `time`.
    pub(super) fn bytes_in(&self, time: Duration) -> f64 {
        self.rate() * time.as_secs_f64()
    }

    /// Returns whether a round has met a queue, given the round-trip time of its `quickest` packet.
    pub(super) fn has_queue(&self, quickest: Duration) -> bool {
        // With much jitter, even the quickest packet of a round is often delayed: a radio sends only a few batches in a
        // round, and behind bonded lines each packet waits for another. So all of a large jitter is tolerated, but only
        // half of a small one.
        let jitter = self.jitter();
        let tolerated = jitter / if jitter > HIGH_JITTER_MIN { 1 } else { 2 };
        quickest > self.base + NOISE.max(self.base / 64).max(tolerated)
    }

    /// Returns whether the last two rounds have met a queue. With jitter, a single one often seems to.
    pub(super) fn has_standing_queue(&self) -> bool {
        self.queued_rounds >= 2
    }

    /// Returns whether the queue has *collapsed* in the last round, and clears that flag. A queue collapses if it has
    /// lasted for [`LONG_QUEUE_ROUNDS`], and then loses more than half of its length in one round. This
    /// suggests that another sender has backed off.
    pub(super) fn take_collapse(&mut self) -> bool {
        std::mem::take(&mut self.has_queue_collapsed)
    }

    /// Records the lowest round-trip time of a round, which shows the length of the queue.
    pub(super) fn add_quickest(&mut self, quickest: Duration) {
        let queue = quickest.saturating_sub(self.base);
        // The new `queue` must be less than half of the previous one, and shorter than it by more than the noise.
        self.has_queue_collapsed =
            self.queued_rounds >= LONG_QUEUE_ROUNDS && queue + NOISE.max(queue) < self.queue;
        self.queue = queue;
        self.queued_rounds = if self.has_queue(quickest) {
            self.queued_rounds.saturating_add(1)
        } else {
            0
        };
    }

    /// Records the rate of a round, and forgets the oldest one.
    pub(super) fn add_rate(&mut self, rate: f64) {
        self.rates.rotate_right(1);
        self.rates[0] = rate;
    }

    /// Replaces all recent rates. Unlike [`Self::add_rate`], this can lower the rate at once.
    pub(super) const fn set_rate(&mut self, rate: f64) {
        self.rates = [rate; RATE_ROUNDS];
    }

    /// Records the spread of a busy round, and forgets the oldest one.
    pub(super) fn add_spread(&mut self, spread: Duration) {
        self.spreads.rotate_right(1);
        self.spreads[0] = spread;
    }

    /// Records the round trip of a packet that was `sent` at that time, and advances a drain.
    ///
    /// A packet that `was_alone` in flight has met no queue of this connection, so it renews an expired base without a
    /// drain.
    pub(super) fn acknowledged(&mut self, now: Instant, sent: Instant, was_alone: bool) {
        let rtt = now.saturating_duration_since(sent);
        if rtt < self.base || (was_alone && self.is_base_expired(now)) {
            self.base = rtt;
            self.base_at = now;
        }

        let Some(drain) = &mut self.drain else {
            return;
        };
        drain.quickest = drain.quickest.min((rtt, now));
        // Only the packets that were sent with the small window count for `slowest`. Those of the first moments do not,
        // because they can still meet the old queue.
        if sent > drain.hold_until && drain.released_at.is_none_or(|at| sent < at) {
            drain.slowest = drain.slowest.max(rtt);
        }

        // The first packet that was sent after `hold_until` releases the window, and the first one that was sent after
        // the release ends the drain.
        if sent > drain.hold_until && sent >= *drain.released_at.get_or_insert(now) {
            // The base is dated to its measurement. Connections that share a bottleneck see their lowest times
            // together, so their bases expire together, and their next drains overlap.
            (self.base, self.base_at) = drain.quickest;
            let spread = drain
                .slowest
                .min(drain.usual_rtt_max)
                .saturating_sub(self.base);
            let is_large = spread > self.base.max(HIGH_JITTER_MIN);
            self.drained_spread = if is_large { spread } else { Duration::ZERO };
            self.drain = None;
            self.drained_at = now;
        }
    }

    pub(super) fn is_base_expired(&self, now: Instant) -> bool {
        now >= self.base_at
            + (self.base * BASE_LIFETIME_RTTS).clamp(BASE_LIFETIME_MIN, BASE_LIFETIME_MAX)
    }

    /// Begins a drain, unless one is in progress.
    pub(super) fn begin_drain(&mut self, now: Instant) {
        if self.drain.is_none() {
            self.drain_to(now, DRAIN_SHARE);
        }
    }

    /// Begins a drain that leaves as little as possible in flight, because the capacity is unknown. It replaces a drain
    /// in progress.
    pub(super) fn begin_emptying(&mut self, now: Instant) {
        self.drain_to(now, 0.0);
    }

    /// Returns whether the drain in progress is one of [`Self::begin_emptying`].
    pub(super) fn is_emptying(&self) -> bool {
        self.drain.is_some_and(|drain| drain.share <= 0.0)
    }

    /// Begins a drain that leaves this `share` of the capacity in flight.
    fn drain_to(&mut self, now: Instant, share: f64) {
        self.drain = Some(Drain {
            share,
            hold_until: now + DRAIN_TIME_MIN + 2 * self.jitter(),
            released_at: None,
            quickest: (Duration::MAX, now),
            slowest: Duration::ZERO,
            // The drain removes the queue on purpose. `queue` is cleared, so that this does not count as a collapse.
            usual_rtt_max: self.base + std::mem::take(&mut self.queue) + self.busy_spread(),
        });
    }

    /// Returns the window in bytes, while a drain limits it.
    pub(super) fn drain_window(&self) -> Option<f64> {
        let drain = self.drain.filter(|drain| drain.released_at.is_none())?;
        Some(drain.share * self.bytes_in(self.base))
    }

    /// Returns whether a drain has lowered the rate at any time after `since`.
    pub(super) fn has_drained_since(&self, since: Instant) -> bool {
        self.drain.is_some() || since < self.drained_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns a path of 1 MB/s and 20 ms, and the time.
    fn path() -> (PathModel, Instant) {
        let now = tokio::time::Instant::now().into_std();
        let mut path = PathModel::new(now);
        path.acknowledged(now, now - 20 * MS, true);
        path.add_rate(1e6);
        (path, now)
    }

    /// Runs a drain in which each packet takes `rtt`.
    fn drain(path: &mut PathModel, now: &mut Instant, rtt: Duration) {
        path.begin_drain(*now);
        while path.has_drained_since(*now) {
            *now += MS;
            path.acknowledged(*now, *now - rtt, false);
        }
    }

    #[test]
    fn a_rate_expires() {
        let (mut path, _) = path();
        let rates = [(); RATE_ROUNDS].map(|()| {
            path.add_rate(1e5);
            path.rate()
        });
        assert_eq!(rates[RATE_ROUNDS - 2..], [1e6, 1e5]);
    }

    #[test]
    fn a_longer_round_trip_counts_only_after_a_drain() {
        let (mut path, mut now) = path();
        assert!(!path.is_base_expired(now + BASE_LIFETIME_MIN - MS));
        now += BASE_LIFETIME_MIN;
        path.acknowledged(now, now - 80 * MS, false);
        assert_eq!((path.base(), path.is_base_expired(now)), (20 * MS, true));
        drain(&mut path, &mut now, 80 * MS);
        assert_eq!((path.base(), path.is_base_expired(now)), (80 * MS, false));
    }

    #[test]
    fn only_a_large_and_usual_spread_in_a_drain_counts_as_jitter() {
        for (usual, slow, jitter) in [(35, 35, 0), (70, 70, 50), (25, 200, 0)] {
            let (mut path, mut now) = path();
            path.add_quickest(usual * MS);
            path.begin_drain(now);
            for (sent, rtt) in [(11, 20), (12, slow), (300, slow)] {
                path.acknowledged(now + (sent + rtt) * MS, now + sent * MS, false);
            }
            now += 1_000 * MS;
            assert_eq!(path.jitter(), jitter * MS);
            drain(&mut path, &mut now, 20 * MS);
            assert_eq!(path.jitter(), Duration::ZERO);
        }
    }

    #[test]
    fn the_queue_before_a_drain_is_no_jitter() {
        let (mut path, now) = path();
        path.add_quickest(70 * MS);
        path.begin_drain(now);
        for (sent, rtt) in [(3, 70), (60, 20), (300, 20)] {
            path.acknowledged(now + (sent + rtt) * MS, now + sent * MS, false);
        }
        assert!(!path.has_drained_since(now + 1_000 * MS));
        assert_eq!(path.jitter(), Duration::ZERO);
    }

    #[test]
    fn a_delay_within_much_jitter_is_no_queue() {
        for (jitter, quickest, expected) in [
            (30, 48, false),
            (30, 52, true),
            (8, 24, false),
            (8, 25, true),
        ] {
            let (mut path, _) = path();
            for _ in 0..JITTER_ROUNDS {
                path.add_spread(jitter * MS);
            }
            assert_eq!(path.has_queue(quickest * MS), expected, "{quickest}");
        }
    }

    #[test]
    fn only_a_long_standing_queue_can_collapse() {
        for (rounds, then, expected) in [(8, 22, true), (7, 22, false), (8, 26, false)] {
            let (mut path, _) = path();
            for _ in 0..rounds {
                path.add_quickest(30 * MS);
            }
            path.add_quickest(then * MS);
            assert_eq!(path.take_collapse(), expected, "{rounds}, {then}");
        }
    }

    #[test]
    fn a_keepalive_replaces_an_expired_round_trip() {
        let (mut path, start) = path();
        let bases = [BASE_LIFETIME_MIN - MS, BASE_LIFETIME_MIN].map(|time| {
            path.acknowledged(start + time, start + time - 80 * MS, true);
            path.base()
        });
        assert_eq!(bases, [20 * MS, 80 * MS]);
    }
}
