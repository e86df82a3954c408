//! The model of a path: its rate, its lowest round-trip time, and its jitter. All of them expire.

use std::time::{Duration, Instant};

/// The number of rounds for which a rate or a jitter counts.
const ROUNDS: usize = 4;

/// The lowest round-trip time expires after this time, or after [`BASE_LIFETIME_RTTS`] if that is longer.
const BASE_LIFETIME: Duration = Duration::from_secs(4);
const BASE_LIFETIME_RTTS: u32 = 20;

/// The part of the path's capacity that stays in flight during a drain.
const DRAIN_SHARE: f64 = 0.75;

/// Minimum duration of a drain, so that those of connections with one bottleneck overlap.
const DRAIN_TIME_MIN: Duration = Duration::from_millis(10);

/// Delays below this are the noise of timers, and no queue.
const NOISE: Duration = Duration::from_millis(2);

/// A delay that so many drains in a row have confirmed belongs to the route, because the queues of others vary.
const STEADY_DRAINS: u8 = 2;

/// This connection queues so many bytes for each that it delivers behind the queue of others. It is more than 1, because
/// a drain also shortens their queue.
const COMPETING_GAIN: f64 = 1.5;

/// What is known about a path.
#[derive(Debug, Clone, Copy)]
pub(super) struct PathModel {
    /// Bytes per second of the last rounds.
    rates: [f64; ROUNDS],
    /// The differences between the slowest and the quickest packet of the last rounds.
    spreads: [Duration; ROUNDS],
    /// The round-trip time without a queue of this connection, and when it was measured.
    base: Duration,
    base_at: Instant,
    /// The round-trip time without any queue.
    empty: Duration,
    steady_drains: u8,
    drain: Option<Drain>,
    /// When the last drain ended, and the rate before it.
    drained: (Instant, f64),
}

/// A short time with little data in flight, which empties this connection's queue and measures `base` anew.
#[derive(Debug, Clone, Copy)]
struct Drain {
    rate: f64,
    window: f64,
    /// The window is small until a packet that was sent after this time is acknowledged.
    holds_past: Instant,
    /// When that happened. The drain ends with the packets that were in flight then.
    released_at: Option<Instant>,
    /// The lowest round-trip time so far, and when it was measured.
    quickest: (Duration, Instant),
}

impl PathModel {
    /// Returns the model of a path whose first round trip took `rtt`.
    pub(super) const fn new(now: Instant, rtt: Duration) -> Self {
        Self {
            rates: [0.0; ROUNDS],
            spreads: [Duration::ZERO; ROUNDS],
            base: rtt,
            base_at: now,
            empty: rtt,
            steady_drains: 0,
            drain: None,
            drained: (now, 0.0),
        }
    }

    /// Returns the highest recent rate, in bytes per second.
    pub(super) fn rate(&self) -> f64 {
        self.rates.into_iter().fold(0.0, f64::max)
    }

    pub(super) const fn base(&self) -> Duration {
        self.base
    }

    /// Returns how much longer than `base` packets take without a queue. It is the second lowest spread, because a
    /// queue that grows or shrinks also spreads the packets of a round.
    pub(super) fn jitter(&self) -> Duration {
        let mut spreads = self.spreads;
        spreads.sort_unstable();
        spreads[1]
    }

    /// Returns the bytes that the path delivers in `time`.
    pub(super) fn bytes_in(&self, time: Duration) -> f64 {
        self.rate() * time.as_secs_f64()
    }

    /// Returns the bytes that match the queue of others. The share of a bottleneck is the share of its queue, and the
    /// queue of others is long when they have most of it, so each drain moves the shares towards each other.
    pub(super) fn competing_bytes(&self) -> f64 {
        COMPETING_GAIN * self.drained.1 * self.base.saturating_sub(self.empty).as_secs_f64()
    }

    /// Returns the highest delay that is no queue.
    pub(super) fn noise(&self) -> Duration {
        NOISE.max(self.base / 64)
    }

    /// Returns whether a round with this quickest packet has met a queue of any sender.
    pub(super) fn has_queue(&self, quickest: Duration) -> bool {
        quickest > self.empty + self.noise() + self.jitter() / 2
    }

    pub(super) fn add_rate(&mut self, rate: f64) {
        self.rates.rotate_right(1);
        self.rates[0] = rate;
    }

    /// Replaces all recent rates.
    pub(super) const fn set_rate(&mut self, rate: f64) {
        self.rates = [rate; ROUNDS];
    }

    pub(super) fn add_spread(&mut self, spread: Duration) {
        self.spreads.rotate_right(1);
        self.spreads[0] = spread;
    }

    /// Records the round trip of a packet.
    pub(super) fn acknowledged(&mut self, now: Instant, sent: Instant) {
        let rtt = now.saturating_duration_since(sent);
        if rtt <= self.base {
            (self.base, self.base_at) = (rtt, now);
            self.empty = self.empty.min(rtt);
        }
        let Some(drain) = &mut self.drain else {
            return;
        };
        drain.quickest = drain.quickest.min((rtt, now));
        if sent > drain.holds_past && sent >= *drain.released_at.get_or_insert(now) {
            let drain = *drain;
            self.end_drain(now, &drain);
        }
    }

    pub(super) fn is_base_expired(&self, now: Instant) -> bool {
        now >= self.base_at + BASE_LIFETIME.max(self.base * BASE_LIFETIME_RTTS)
    }

    /// Begins a drain, unless one is in progress.
    pub(super) fn begin_drain(&mut self, now: Instant) {
        if self.drain.is_none() {
            self.drain = Some(Drain {
                rate: self.rate(),
                window: DRAIN_SHARE * self.bytes_in(self.base),
                holds_past: now + DRAIN_TIME_MIN + 2 * self.jitter(),
                released_at: None,
                quickest: (Duration::MAX, now),
            });
        }
    }

    /// Returns the window in bytes, while a drain limits it.
    pub(super) fn drain_window(&self) -> Option<f64> {
        let drain = self.drain.filter(|drain| drain.released_at.is_none())?;
        Some(drain.window)
    }

    /// Returns whether a drain has lowered the rate at any time after `since`.
    pub(super) fn has_drained_since(&self, since: Instant) -> bool {
        self.drain.is_some() || since < self.drained.0
    }

    fn end_drain(&mut self, now: Instant, drain: &Drain) {
        let margin = NOISE + self.jitter() / 2 + self.base / 50;
        self.steady_drains = if drain.quickest.0.abs_diff(self.base) <= margin {
            self.steady_drains.saturating_add(1)
        } else {
            0
        };
        // Connections with one bottleneck see the lowest time together, so they also drain together the next time.
        (self.base, self.base_at) = drain.quickest;
        if self.steady_drains >= STEADY_DRAINS {
            self.empty = self.base;
        }
        (self.drain, self.drained) = (None, (now, drain.rate));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns a path of 1 MB/s and 20 ms, and the time.
    fn path() -> (PathModel, Instant) {
        let now = tokio::time::Instant::now().into_std();
        let mut path = PathModel::new(now, 20 * MS);
        path.add_rate(1e6);
        (path, now)
    }

    /// Runs a drain in which each packet takes `rtt`.
    fn drain(path: &mut PathModel, now: &mut Instant, rtt: Duration) {
        path.begin_drain(*now);
        while path.has_drained_since(*now) {
            *now += MS;
            path.acknowledged(*now, *now - rtt);
        }
    }

    #[test]
    fn a_rate_expires() {
        let (mut path, _) = path();
        let rates = [(); ROUNDS].map(|()| {
            path.add_rate(1e5);
            path.rate()
        });
        assert_eq!(rates, [1e6, 1e6, 1e6, 1e5]);
    }

    #[test]
    fn a_longer_round_trip_counts_only_after_a_drain() {
        let (mut path, mut now) = path();
        assert!(!path.is_base_expired(now + BASE_LIFETIME - MS));
        now += BASE_LIFETIME;
        path.acknowledged(now, now - 80 * MS);
        assert_eq!((path.base(), path.is_base_expired(now)), (20 * MS, true));
        drain(&mut path, &mut now, 80 * MS);
        assert_eq!((path.base(), path.is_base_expired(now)), (80 * MS, false));
    }

    #[test]
    fn a_delay_that_varies_is_the_queue_of_others_and_a_steady_one_is_the_route() {
        let (mut path, mut now) = path();
        let competing = [120, 100, 140, 140, 140, 20].map(|millis| {
            drain(&mut path, &mut now, millis * MS);
            path.competing_bytes().round()
        });
        assert_eq!(competing, [15e4, 12e4, 18e4, 18e4, 0.0, 0.0]);
    }
}
