//! The order in which the streams of a fast connection send, and when bulk data yields to small writes.
//!
//! quinn-proto sends one packet of each stream in turn. That is right for a slow path. On a fast one the processors are
//! the limit, and two things help:
//!
//! - **Streams send in runs.** The receiver then writes a few large pieces to its sockets, instead of a small one to
//!   each. A run gets its priority from the number of bytes that the connection wrote before it, so runs leave in the
//!   order in which they began, and none starves. Runs of small writes are placed before the waiting bulk data.
//! - **Little data is in flight while there are small writes**, because they cannot overtake data that waits in the
//!   peer's socket. This lowers the rate, so it ends soon after the last small write.

use std::time::{Duration, Instant};

/// A connection is fast if its streams wrote [`FAST_BYTES`] in the last period of this length: about 500 Mbit/s.
const PERIOD: Duration = Duration::from_millis(50);
const FAST_BYTES: u64 = 3_000_000;

/// A stream keeps its priority for at least this many bytes.
const RUN_BYTES: u64 = 128 << 10;

/// The bytes for each step of the priority. The steps last for 140 TB; then streams send in turn until [`RESET_AFTER`].
const STEP_BYTES: u64 = 64 << 10;

/// How far small writes are placed ahead, in bytes: the most bulk data that can wait.
const LEAD_BYTES: u64 = 16 << 20;

/// The time without bulk data after which the priorities start anew.
const RESET_AFTER: Duration = Duration::from_secs(600);

/// How long bulk data yields after a small write.
const YIELD_FOR: Duration = Duration::from_millis(50);

/// The recent writes of all streams of a connection.
#[derive(Debug)]
pub(super) struct SendSchedule {
    period_since: Instant,
    period_bytes: u64,
    is_fast: bool,
    /// The bytes that were written while the connection was fast.
    position: u64,
    bulk_at: Instant,
    yields_until: Instant,
    /// Bulk data has a small window, and takes short turns.
    pub(super) is_yielding: bool,
}

/// The run of one stream.
#[derive(Debug, Default)]
pub(super) struct Run {
    /// The offset in the stream at which the next run begins.
    ends_at: u64,
    priority: i32,
}

impl SendSchedule {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            period_since: now,
            period_bytes: 0,
            is_fast: false,
            position: 0,
            bulk_at: now,
            yields_until: now,
            is_yielding: false,
        }
    }

    /// Returns the priority for a write at `offset` of a stream, if it changes.
    pub(super) fn priority(&self, run: &mut Run, offset: u64, is_small: bool) -> Option<i32> {
        let at = |position| i32::try_from(position / STEP_BYTES).map_or(i32::MIN, |steps| -steps);
        // The second condition fails after a reset.
        if offset < run.ends_at && run.priority >= at(self.position) {
            return None;
        }
        let lead = if is_small && self.is_fast {
            LEAD_BYTES
        } else {
            0
        };
        let priority = at(self.position.saturating_sub(lead));
        run.ends_at = offset + RUN_BYTES;
        (std::mem::replace(&mut run.priority, priority) != priority).then_some(priority)
    }

    /// Records a write. Returns whether bulk data yields, if that changes.
    pub(super) fn written(&mut self, now: Instant, bytes: u64, is_small: bool) -> Option<bool> {
        let elapsed = now.saturating_duration_since(self.period_since);
        if elapsed >= PERIOD {
            self.is_fast = self.period_bytes >= FAST_BYTES && elapsed < 2 * PERIOD;
            (self.period_since, self.period_bytes) = (now, 0);
        }
        self.period_bytes += bytes;
        if self.is_fast {
            self.position += bytes;
        } else if now.saturating_duration_since(self.bulk_at) >= RESET_AFTER {
            self.position = 0;
        }
        if is_small {
            self.yields_until = now + YIELD_FOR;
        } else {
            self.bulk_at = now;
        }
        let is_yielding = self.is_fast && now < self.yields_until;
        (std::mem::replace(&mut self.is_yielding, is_yielding) != is_yielding)
            .then_some(is_yielding)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: Duration = Duration::from_millis(1);

    /// Returns a schedule after a second of bulk data, and the time.
    fn after_bulk(bytes_per_milli: u64) -> (SendSchedule, Instant) {
        let mut now = tokio::time::Instant::now().into_std();
        let mut schedule = SendSchedule::new(now);
        for _ in 0..1000 {
            now += MILLI;
            assert_eq!(schedule.written(now, bytes_per_milli, false), None);
        }
        (schedule, now)
    }

    fn first_priority(schedule: &SendSchedule, is_small: bool) -> i32 {
        schedule
            .priority(&mut Run::default(), 0, is_small)
            .unwrap_or(0)
    }

    #[test]
    fn streams_of_a_slow_connection_are_equal() {
        let (mut schedule, now) = after_bulk(25_000);
        assert_eq!(schedule.written(now, 64, true), None);
        assert_eq!(
            [true, false].map(|is_small| first_priority(&schedule, is_small)),
            [0, 0]
        );
    }

    #[test]
    fn small_writes_overtake_bulk_data_but_cannot_starve_it() {
        let (mut schedule, now) = after_bulk(500_000);
        let mut run = Run::default();
        let waiting = schedule.priority(&mut run, 0, false).unwrap();
        schedule.written(now, RUN_BYTES, false);
        assert_eq!(schedule.priority(&mut run, RUN_BYTES - 1, false), None);
        assert!(schedule.priority(&mut run, RUN_BYTES, false).unwrap() < waiting);
        assert!(first_priority(&schedule, true) > waiting);
        schedule.written(now, LEAD_BYTES, true);
        assert!(first_priority(&schedule, true) < waiting);
    }

    #[test]
    fn bulk_data_yields_only_after_a_small_write() {
        let (mut schedule, now) = after_bulk(500_000);
        assert_eq!(schedule.written(now, 64, true), Some(true));
        assert_eq!(
            schedule.written(now + YIELD_FOR - MILLI, FAST_BYTES, false),
            None
        );
        assert_eq!(
            schedule.written(now + YIELD_FOR, RUN_BYTES, false),
            Some(false)
        );
    }

    #[test]
    fn exhausted_priorities_are_equal_and_start_anew_when_idle() {
        let (mut schedule, now) = after_bulk(500_000);
        schedule.written(now, 1 << 50, false);
        let mut run = Run::default();
        assert_eq!(schedule.priority(&mut run, 0, true), Some(i32::MIN));
        schedule.written(now + RESET_AFTER, 1, true);
        assert_eq!(schedule.priority(&mut run, 1, true), Some(0));
    }
}
