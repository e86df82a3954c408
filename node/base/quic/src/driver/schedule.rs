//! The order in which the streams of a fast connection send, and when bulk data yields to small writes.
//!
//! A write is *small* if its stream has written little recently, and *bulk data* otherwise ([`super::room`]).
//!
//! quinn-proto sends one packet of each stream in turn. That is right for a slow path, and for a long one, where
//! retransmissions must not wait behind other streams. On a fast and short path the processors are the limit, and two
//! things help:
//!
//! - **Streams send in runs.** A *run* is a range of a stream's bytes that has one priority. Each run leaves before
//!   those that were written later, so the receiver writes a few large pieces to its sockets, instead of a small one to
//!   each. Runs of small writes overtake the waiting bulk data.
//! - **Bulk data *yields* while there are small writes**: it gets a smaller congestion window, and fewer packets in
//!   each send call. Priorities are not enough, because small writes cannot overtake data that waits in the peer's
//!   socket. Yielding lowers the rate, so it is in proportion to the number of small writes, and ends soon after the
//!   last one.
//!
//! On any path, the schedule can also *collect* writes: it delays packets briefly if a stream makes very many short
//! writes, so that these share packets.

use std::time::{Duration, Instant};

/// A connection is fast if it sent [`FAST_BYTES`] in the last period of this length: about 500 Mbit/s.
const PERIOD: Duration = Duration::from_millis(50);
const FAST_BYTES: u64 = 3_000_000;

/// A connection is *busy* if it sent this many bytes a millisecond in the last [`PERIOD`]: 240 Mbit/s, whatever its
/// round-trip time.
const BUSY_BYTES_PER_MILLI: u128 = 30_000;

/// A connection has *long* been busy after this many such periods in a row. These are 12 MB, which is more than the
/// buffers of a balancer can take while the link behind it is slow.
const LONG_BUSY_PERIODS: u8 = 8;

/// A connection is never fast if its lowest round-trip time is above this.
pub(super) const FAST_RTT_MAX: Duration = Duration::from_millis(5);

/// A stream keeps its priority for at least this many bytes.
const RUN_BYTES: u64 = 128 << 10;

/// The priority of new runs falls by one for this many written bytes. The range of `i32` lasts for 140 TB. After that,
/// all streams have the same priority and send in turn, until [`RESET_AFTER`] applies.
const STEP_BYTES: u64 = 64 << 10;

/// How far small writes are placed ahead, in bytes: the most bulk data that can wait.
const LEAD_BYTES: u64 = 16 << 20;

/// The time without bulk data after which the priorities start anew.
const RESET_AFTER: Duration = Duration::from_secs(600);

/// How long bulk data yields after a small write.
const YIELD_FOR: Duration = Duration::from_millis(50);

/// The highest `yield_level`. More small writes in a [`PERIOD`] have no further effect.
const SMALL_WRITES_MAX: u8 = 32;

/// How long a connection collects the short writes of a stream that has very many.
const COLLECT_FOR: Duration = Duration::from_millis(1);

/// Decides the priorities of a connection's streams, and how far its bulk data yields.
///
/// Priorities count down as the connection writes. A run that begins after 20 MiB has the priority -320, one step for
/// each [`STEP_BYTES`]. A small run counts as written [`LEAD_BYTES`] earlier, at 4 MiB, so it has -64 and leaves first.
///
/// A [stream](super::send) calls [`Self::priority`] before each write, and [`Self::written`] after it. The [endpoint's
/// task](super::transmit) calls [`Self::begin_turn`] before it sends the connection's packets, and [`Self::sent`] after
/// each batch. On a connection that has never been fast, all priorities are 0.
#[derive(Debug)]
pub(super) struct SendSchedule {
    /// The start of the current [`PERIOD`].
    period_since: Instant,
    /// The bytes that were sent in this period.
    period_bytes: u64,
    /// Whether the previous period had [`FAST_BYTES`] on a short path. Only then does `position` advance, and only then
    /// can bulk data yield.
    is_fast: bool,
    /// For how many periods in a row the connection has been busy.
    busy_periods: u8,
    /// The bytes that were written while the connection was fast. The higher it is, the lower the priority of a new
    /// run.
    position: u64,
    /// Small writes keep their lead until this many more bytes were sent. The lead thus outlasts a fast period, whose
    /// bulk data can still be waiting.
    lead_bytes_left: u64,
    /// When bulk data was last written.
    bulk_at: Instant,
    /// The end of [`YIELD_FOR`] after the last small write.
    yields_until: Instant,
    /// The number of small writes in the current period (index 0) and in the previous one (index 1).
    small_writes: [u8; 2],
    /// How strongly bulk data yields: the recent number of small writes per period, or 0 if it does not yield.
    yield_level: u8,
    /// While the connection collects short writes, it sends nothing before this time.
    pub(super) collects_until: Option<Instant>,
}

/// The current run of one stream: the range of its bytes that shares a priority.
#[derive(Debug, Default)]
pub(super) struct Run {
    /// The offset in the stream at which the next run begins.
    ends_at: u64,
    is_small: bool,
    priority: i32,
}

impl SendSchedule {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            period_since: now,
            period_bytes: 0,
            is_fast: false,
            busy_periods: 0,
            position: 0,
            lead_bytes_left: 0,
            bulk_at: now,
            yields_until: now,
            small_writes: [0; 2],
            yield_level: 0,
            collects_until: None,
        }
    }

    /// Returns the priority for a write at `offset` of a stream, or `None` if the stream keeps its priority, and
    /// updates the stream's `run`. Higher priorities are sent first.
    /// quinn-proto applies a new priority to the stream's earlier data too, after one more packet.
    pub(super) fn priority(&self, run: &mut Run, offset: u64, is_small: bool) -> Option<i32> {
        let priority_at =
            |position| i32::try_from(position / STEP_BYTES).map_or(i32::MIN, |steps| -steps);
        // The run continues unless it is complete, the kind of write has changed, or `position` was reset. The last
        // condition detects a reset: only then can a new run have a higher priority than this one.
        if offset < run.ends_at
            && is_small == run.is_small
            && run.priority >= priority_at(self.position)
        {
            return None;
        }

        // A small run gets the priority of an earlier position, so it overtakes the bulk data written since then.
        let lead = if is_small && self.lead_bytes_left > 0 {
            LEAD_BYTES
        } else {
            0
        };
        let priority = priority_at(self.position.saturating_sub(lead));
        let next = Run {
            ends_at: offset + RUN_BYTES,
            is_small,
            priority,
        };
        (std::mem::replace(run, next).priority != priority).then_some(priority)
    }

    /// Records a write of a stream.
    pub(super) fn written(&mut self, now: Instant, bytes: u64, is_small: bool) {
        if self.is_fast {
            self.position += bytes;
            self.lead_bytes_left = LEAD_BYTES;
        } else if now.saturating_duration_since(self.bulk_at) >= RESET_AFTER {
            // Bulk data has paused for so long that no old run should still wait, so the priorities can start anew.
            self.position = 0;
        }

        if is_small {
            self.yields_until = now + YIELD_FOR;
            self.small_writes[0] = SMALL_WRITES_MAX.min(self.small_writes[0] + 1);
        } else {
            self.bulk_at = now;
        }
    }

    /// Delays the next packets, so that they carry several writes.
    pub(super) fn collect(&mut self, now: Instant) {
        self.collects_until.get_or_insert(now + COLLECT_FOR);
    }

    /// Returns whether [`Self::collect`] still delays packets.
    pub(super) fn is_collecting(&mut self, now: Instant) -> bool {
        self.collects_until.take_if(|until| *until <= now);
        self.collects_until.is_some()
    }

    /// Returns whether the connection sends so fast that a full batch delays a small write by only about 2 ms.
    pub(super) const fn is_busy(&self) -> bool {
        self.busy_periods > 0
    }

    /// Returns whether the rate of a busy connection is that of its link, and not just that of a buffer on the way.
    pub(super) const fn has_long_been_busy(&self) -> bool {
        self.busy_periods >= LONG_BUSY_PERIODS
    }

    /// Returns whether bulk data has a small window, and takes short turns.
    pub(super) const fn is_yielding(&self) -> bool {
        self.yield_level > 0
    }

    /// Returns how many of `packets` may leave in one send call, a *batch*. A small write waits until both ends have
    /// handled the batch before it, so each level of yielding makes batches one packet shorter.
    pub(super) fn batch(&self, packets: usize) -> usize {
        packets.saturating_sub(self.yield_level.into()).max(1)
    }

    /// Updates the schedule before the connection sends, and begins a new period if one is due. Returns the new
    /// `yield_level` if it has changed, which the caller must pass to the congestion controller.
    pub(super) fn begin_turn(&mut self, now: Instant, min_rtt: Duration) -> Option<u8> {
        let elapsed = now.saturating_duration_since(self.period_since);
        if elapsed >= PERIOD {
            // Only this call ends a period. After a pause, `elapsed` is much longer than a period, and the bytes show
            // no current rate.
            self.is_fast =
                self.period_bytes >= FAST_BYTES && elapsed < 2 * PERIOD && min_rtt <= FAST_RTT_MAX;
            let was_busy =
                u128::from(self.period_bytes) >= BUSY_BYTES_PER_MILLI * elapsed.as_millis();
            self.busy_periods = if was_busy {
                self.busy_periods.saturating_add(1)
            } else {
                0
            };
            self.period_since = now;
            self.period_bytes = 0;
            self.small_writes = [0, self.small_writes[0]];
        }

        // The current period is incomplete, so the previous one counts too. The number would otherwise fall to 0
        // whenever a period begins.
        let yield_level = if self.is_fast && now < self.yields_until {
            self.small_writes[0].max(self.small_writes[1])
        } else {
            0
        };
        debug_assert!(yield_level <= SMALL_WRITES_MAX);
        (std::mem::replace(&mut self.yield_level, yield_level) != yield_level)
            .then_some(yield_level)
    }

    /// Records packets that were sent.
    pub(super) const fn sent(&mut self, bytes: u64) {
        self.period_bytes += bytes;
        self.lead_bytes_left = self.lead_bytes_left.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: Duration = Duration::from_millis(1);

    /// Returns a schedule after a second of bulk data, and the time.
    fn after_bulk(
        written_per_milli: u64,
        sent_per_milli: u64,
        rtt: Duration,
    ) -> (SendSchedule, Instant) {
        let mut now = tokio::time::Instant::now().into_std();
        let mut schedule = SendSchedule::new(now);
        for _ in 0..1000 {
            now += MILLI;
            schedule.written(now, written_per_milli, false);
            assert_eq!(schedule.begin_turn(now, rtt), None);
            schedule.sent(sent_per_milli);
        }
        (schedule, now)
    }

    fn fast() -> (SendSchedule, Instant) {
        after_bulk(500_000, 500_000, MILLI)
    }

    fn first_priority(schedule: &SendSchedule, is_small: bool) -> i32 {
        schedule
            .priority(&mut Run::default(), 0, is_small)
            .unwrap_or(0)
    }

    #[test]
    fn streams_are_equal_on_slow_or_long_paths() {
        for (written, sent, rtt) in [
            (25_000, 25_000, MILLI),
            (500_000, 25_000, MILLI),
            (500_000, 500_000, 6 * MILLI),
        ] {
            let (mut schedule, now) = after_bulk(written, sent, rtt);
            schedule.written(now, 64, true);
            assert_eq!(schedule.begin_turn(now, rtt), None);
            assert_eq!(
                [true, false].map(|is_small| first_priority(&schedule, is_small)),
                [0, 0]
            );
        }
    }

    #[test]
    fn a_later_run_has_a_lower_priority() {
        let (mut schedule, now) = fast();
        let mut run = Run::default();
        let first = schedule.priority(&mut run, 0, false).unwrap();
        schedule.written(now, RUN_BYTES, false);
        assert_eq!(schedule.priority(&mut run, RUN_BYTES - 1, false), None);
        assert!(schedule.priority(&mut run, RUN_BYTES, false).unwrap() < first);
    }

    #[test]
    fn small_writes_overtake_bulk_data_but_cannot_starve_it() {
        let (mut schedule, now) = fast();
        let waiting = first_priority(&schedule, false);
        schedule.written(now, RUN_BYTES, false);
        assert!(first_priority(&schedule, true) > waiting);
        schedule.written(now, LEAD_BYTES, true);
        assert!(first_priority(&schedule, true) < waiting);
    }

    #[test]
    fn the_priority_follows_the_kind_of_write() {
        let (schedule, _) = fast();
        let mut run = Run::default();
        for (offset, is_small) in [(0, true), (100, false), (100_000, true)] {
            let priority = schedule.priority(&mut run, offset, is_small);
            assert_eq!(priority, Some(first_priority(&schedule, is_small)));
        }
    }

    #[test]
    fn small_writes_stay_ahead_until_the_backlog_has_left() {
        let (mut schedule, now) = fast();
        let waiting = first_priority(&schedule, false);
        schedule.written(now, RUN_BYTES, false);
        schedule.begin_turn(now + 2 * PERIOD, MILLI);
        assert!(first_priority(&schedule, true) > waiting);
        schedule.sent(LEAD_BYTES);
        assert_eq!(
            first_priority(&schedule, true),
            first_priority(&schedule, false)
        );
    }

    #[test]
    fn bulk_data_yields_only_after_a_small_write() {
        let (mut schedule, now) = fast();
        schedule.written(now, 64, true);
        assert_eq!(schedule.begin_turn(now, MILLI), Some(1));
        schedule.sent(FAST_BYTES);
        assert_eq!(schedule.begin_turn(now + YIELD_FOR - MILLI, MILLI), None);
        assert_eq!(schedule.begin_turn(now + YIELD_FOR, MILLI), Some(0));
    }

    #[test]
    fn bulk_data_yields_in_proportion_to_small_writes() {
        for (interval_millis, expected) in [(40, 1..=2), (5, 10..=10), (1, 32..=32)] {
            let (mut schedule, mut now) = fast();
            for millis in 0..500 {
                now += MILLI;
                schedule.begin_turn(now, MILLI);
                schedule.sent(500_000);
                if millis % interval_millis == 0 {
                    schedule.written(now, 64, true);
                }
                let found = schedule.yield_level;
                assert!(
                    millis < 100 || expected.contains(&found),
                    "{interval_millis}: {found}"
                );
                assert_eq!(schedule.batch(42) + usize::from(found), 42);
            }
        }
    }

    #[test]
    fn exhausted_priorities_are_equal_and_start_anew_when_idle() {
        let (mut schedule, now) = fast();
        schedule.written(now, 1 << 50, false);
        let mut run = Run::default();
        assert_eq!(schedule.priority(&mut run, 0, true), Some(i32::MIN));
        schedule.begin_turn(now + RESET_AFTER, MILLI);
        schedule.written(now + RESET_AFTER, 1, true);
        assert_eq!(schedule.priority(&mut run, 1, true), Some(0));
    }
}
