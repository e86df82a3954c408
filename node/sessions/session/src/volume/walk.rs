//! Detects that a program examines the entries of a directory after its listing has expired.

use std::time::Duration;

use tokio::time::Instant;

use super::inodes::CACHE_DURATION;

/// The fewest misses that count as a walk.
const MISSES_MIN: u32 = 3;

/// Decides when a directory is listed again.
///
/// Programs such as `find` list a directory, and then examine each entry. In a large directory, that takes longer than
/// the listing is cached. Each further entry is then a *miss*, which costs a round trip, and a *walk* is a run of
/// misses. A new listing answers all of them, but is wasted on a program that needs only a few names. So it is due when
/// the walk has cost half as much time as the last listing, which bounds the loss in both cases.
///
/// A new listing expires too, so it saves little for a slow program such as `cp`. It may also fail, or be discarded
/// after a change in the directory. Each repetition therefore doubles the threshold for the next one, until a listing
/// has saved as much time as it took.
pub(super) struct Walk {
    listing_took: Duration,
    /// Multiplies the number and the time of the misses after which a listing is due.
    backoff: u32,
    is_repeating: bool,
    /// The mean time of the misses before the last repetition.
    saved_per_hit: Duration,
    saved: Duration,
    misses: u32,
    misses_took: Duration,
    last_miss_at: Instant,
}

impl Walk {
    pub(super) fn after_listing(listing_took: Duration) -> Self {
        Self {
            listing_took,
            backoff: 1,
            is_repeating: false,
            saved_per_hit: Duration::ZERO,
            saved: Duration::ZERO,
            misses: 0,
            misses_took: Duration::ZERO,
            last_miss_at: Instant::now(),
        }
    }

    /// Records a further listing. One that a program has requested begins a new walk.
    pub(super) fn record_listing(&mut self, took: Duration) {
        if self.is_repeating {
            self.listing_took = took;
        } else {
            *self = Self::after_listing(took);
        }
    }

    /// Records a lookup that the listing has answered.
    pub(super) fn record_hit(&mut self) {
        self.saved += self.saved_per_hit;
        if self.saved >= self.listing_took {
            self.backoff = 1;
        }
    }

    /// Records a lookup that began at `started`, and that a listing would have answered.
    pub(super) fn record_miss(&mut self, started: Instant) {
        if self.has_ended(started) {
            self.clear_misses();
        }
        self.misses = self.misses.saturating_add(1);
        self.misses_took += started.elapsed();
        self.last_miss_at = Instant::now();
    }

    /// Returns whether a listing is due. If so, no other one is due before [`Self::end_repetition`].
    pub(super) fn start_repetition(&mut self) -> bool {
        let is_due = !self.is_repeating
            && self.misses >= MISSES_MIN.saturating_mul(self.backoff)
            && self.misses_took >= self.listing_took.saturating_mul(self.backoff) / 2
            && !self.has_ended(Instant::now());
        if is_due {
            self.is_repeating = true;
            self.backoff = self.backoff.saturating_mul(2);
            self.saved_per_hit = self.misses_took / self.misses;
            self.saved = Duration::ZERO;
        }
        is_due
    }

    /// Records that the repeated listing has succeeded or failed.
    pub(super) fn end_repetition(&mut self) {
        self.is_repeating = false;
        self.clear_misses();
    }

    fn clear_misses(&mut self) {
        self.misses = 0;
        self.misses_took = Duration::ZERO;
    }

    fn has_ended(&self, now: Instant) -> bool {
        now >= self.last_miss_at + CACHE_DURATION
    }
}
