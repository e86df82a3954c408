//! The *ceiling*: an upper limit for BBR's window on a path whose queue overflows.
//!
//! BBR by itself sends at the rate that it has measured, so it keeps any share of a link that it has once had, at the
//! cost of other senders. To be fair to them, the ceiling falls and rises much as the window of CUBIC does (RFC 9438),
//! which most of them use. It falls a little further than CUBIC's window, because the kernel's TCP sends larger bursts,
//! and so loses packets more often.
//!
//! [`Bbr`](super::Bbr) decides whether a [round](super::round) (about one round trip) shows an overflow, and updates
//! the ceiling at the end of that round.

use std::time::Instant;

/// The fraction of the window that this sender gives up when an overflow drops its own packets.
const WINDOW_CUT: f64 = 0.35;

/// The factor of the cubic curve, in packets per cubed second.
const CUBIC_PACKETS: f64 = 0.4;

/// The least growth in a round, in packets.
const ROUND_PACKETS: f64 = 0.3;

/// A loss is *random* if it occurs while there is no queue. A path is *lossy* if that happens more often than once in
/// this many rounds.
const LOSSY_ROUNDS: u8 = 12;

/// Bounds the number of rounds for which a path stays lossy after its last random loss.
const LOSSY_ROUNDS_MAX: u8 = 5 * LOSSY_ROUNDS;

/// The evidence that a queue has overflowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Overflow {
    /// This sender has lost packets behind a queue that has lasted for more than one round.
    OwnLoss,
    /// The queue has suddenly become much shorter, so another sender has lost packets and slowed down. Overflows can
    /// keep hitting the same sender. If only that sender slowed down, this one would take most of the link.
    OtherYielded,
}

impl Overflow {
    /// Returns the fraction of the window that this sender gives up.
    const fn window_cut(self) -> f64 {
        match self {
            Self::OwnLoss => WINDOW_CUT,
            // The bursts of the kernel's TCP often overflow a queue. With a whole cut each time, this sender would get
            // too small a share of the link.
            Self::OtherYielded => WINDOW_CUT / 2.0,
        }
    }
}

/// The ceiling, and the curve along which it grows. All sizes are in bytes.
///
/// It is infinite until the first overflow. At the end of a round, call [`Self::lower`] after an overflow, and
/// otherwise [`Self::grow`]. For example, an own loss at a window of 500 packets sets the ceiling to 325. It regains
/// half of the cut within a few seconds, stays near that plateau of 412 for a while, and then rises ever faster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ceiling {
    /// The current limit.
    bytes: f64,
    /// At `lowered_at`, the curve is `rise` below `plateau`. It flattens out at `plateau`, and then rises ever faster.
    lowered_at: Instant,
    rise: f64,
    plateau: f64,
    /// A score of recent random losses: each round with one adds [`LOSSY_ROUNDS`], and every round subtracts one.
    loss_score: u8,
}

impl Ceiling {
    /// Returns a ceiling that limits nothing.
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            bytes: f64::INFINITY,
            lowered_at: now,
            rise: 0.0,
            plateau: 0.0,
            loss_score: 0,
        }
    }

    pub(super) const fn bytes(&self) -> f64 {
        self.bytes
    }

    /// Returns whether random losses are frequent, see [`LOSSY_ROUNDS`].
    pub(super) const fn is_lossy(&self) -> bool {
        self.loss_score > LOSSY_ROUNDS
    }

    /// Records a round in which `window` has overflowed the queue.
    pub(super) fn lower(&mut self, now: Instant, window: f64, overflow: Overflow) {
        let cut = overflow.window_cut() * window;
        *self = Self {
            bytes: window - cut,
            lowered_at: now,
            rise: cut / 2.0,
            plateau: window - cut / 2.0,
            loss_score: self.loss_score.saturating_sub(1),
        };
    }

    /// Records a round that does not lower the ceiling. The ceiling follows the cubic curve, but grows by at least
    /// [`ROUND_PACKETS`].
    pub(super) fn grow(&mut self, now: Instant, mtu: f64, has_random_loss: bool) {
        let factor = CUBIC_PACKETS * mtu;
        let seconds = now.saturating_duration_since(self.lowered_at).as_secs_f64();
        // The cube root is the time that the curve takes to reach the plateau, CUBIC's K. Before that time,
        // `past_plateau` is negative, and the curve is below the plateau.
        let past_plateau = seconds - (self.rise / factor).cbrt();
        let curve = self.plateau + factor * past_plateau.powi(3);
        self.bytes = curve.max(self.bytes + ROUND_PACKETS * mtu);

        if has_random_loss {
            self.loss_score = LOSSY_ROUNDS_MAX.min(self.loss_score + LOSSY_ROUNDS);
        }
        self.loss_score = self.loss_score.saturating_sub(1);
        debug_assert!(self.loss_score < LOSSY_ROUNDS_MAX);
    }

    /// Raises the ceiling to at least `bytes`, without changing the curve.
    pub(super) const fn raise_to(&mut self, bytes: f64) {
        self.bytes = self.bytes.max(bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MTU: f64 = 1_000.0;

    #[test]
    fn half_of_a_cut_returns_soon_and_the_rest_after_a_plateau() {
        let start = tokio::time::Instant::now().into_std();
        let mut ceiling = Ceiling::new(start);
        ceiling.lower(start, 500.0 * MTU, Overflow::OwnLoss);
        let packets = [0, 3, 5, 7, 12, 20].map(|seconds| {
            ceiling.grow(start + Duration::from_secs(seconds), MTU, false);
            (ceiling.bytes() / MTU) as u32
        });
        assert_eq!(packets, [325, 401, 412, 412, 497, 1_504]);
    }

    #[test]
    fn only_frequent_random_losses_make_a_path_lossy() {
        let now = tokio::time::Instant::now().into_std();
        for (period, expected) in [(1, true), (10, true), (12, false), (50, false)] {
            let mut ceiling = Ceiling::new(now);
            for round in 0..=300 {
                ceiling.grow(now, MTU, round % period == 0);
            }
            assert_eq!(ceiling.is_lossy(), expected, "every {period} rounds");
            for _ in 0..LOSSY_ROUNDS_MAX {
                ceiling.grow(now, MTU, false);
            }
            assert!(!ceiling.is_lossy());
        }
    }
}
