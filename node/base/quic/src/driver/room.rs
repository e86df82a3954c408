//! Limits for the unacknowledged data of streams, and the order in which blocked streams continue.
//!
//! quinn-proto has one limit for all streams of a connection, its send window, and wakes all blocked writers as soon as
//! one byte is free. Eight downloads that fill this limit can block a small answer for half a second. The driver
//! therefore distinguishes two kinds of writes:
//!
//! - A write is *small* if its stream writes at most [`SMALL_BYTES`] in a period of [`SMALL_TIME`].
//! - All other writes are *bulk data*.
//!
//! The *room* is the send window that applies to a write. [`SendRoom`] sets it anew before each write of a
//! [stream](super::send), and before the endpoint's task wakes writers:
//!
//! - Bulk data gets as much space as keeps the path busy. More data would only leave the processor's caches before it
//!   is sent.
//! - Writers are woken when enough space is free, starting with the one whose last write is the oldest.
//! - Small writes have a reserve that bulk data cannot use.

use std::task::Waker;
use std::time::{Duration, Instant};

use quinn_proto::Connection;

/// Bulk data may fill this many congestion windows: for data in flight, data that follows it, and data received after
/// a gap. With three or six, 64 parallel downloads are 13 to 19 % slower.
const CONGESTION_WINDOWS: u64 = 4;

/// Minimum space for bulk data in bytes, unless `bulk_max` is lower.
const BULK_BYTES_MIN: u64 = 1_000_000;

/// The factor by which the maximum for bulk data grows on a connection with [lanes](super::lanes), which let a single
/// stream have several windows in flight.
const LANES_FACTOR: u64 = 3;

/// Free space in bytes at which writers are woken, or half of the space for bulk data if that is less.
const WAKE_BYTES: u64 = 500_000;

/// Replaces [`WAKE_BYTES`] while bulk data [yields](super::schedule) to small writes, so that its writers take short
/// turns.
const YIELDING_WAKE_BYTES: u64 = 64_000;

/// A stream has small writes if it writes at most this many bytes in [`SMALL_TIME`].
const SMALL_BYTES: u64 = 64 << 10;

/// The period over which the writes of a stream are counted.
const SMALL_TIME: Duration = Duration::from_millis(100);

/// A write of fewer bytes is *short*: it fills its packets poorly if it is sent at once.
const SHORT_WRITE_BYTES: usize = 8 << 10;

/// The most short writes of a stream in a round trip that are each sent at once. A window holds thousands of short
/// packets, and quinn-proto closes the connection if losses leave more than 1,024 gaps between them.
const SHORT_WRITES_PER_RTT_MAX: u32 = 512;

/// Limits for the unacknowledged data of a connection's streams.
///
/// quinn-proto keeps the last limit that it was given, so each write needs [`Self::before_write`], and each poll for
/// events needs [`Self::before_wakes`].
#[derive(Debug, Clone, Copy)]
pub(super) struct SendRoom {
    /// Maximum for bulk data, in bytes.
    bulk_max: u64,
    /// Additional space for small writes, in bytes.
    reserve: u64,
    /// Whether the peer has permitted lanes, which raises the maximum for bulk data by [`LANES_FACTOR`].
    has_lanes: bool,
}

impl SendRoom {
    pub(super) const fn new(bulk_max: u64, reserve: u64) -> Self {
        Self {
            bulk_max,
            reserve,
            has_lanes: false,
        }
    }

    pub(super) const fn with_lanes(self) -> Self {
        Self {
            has_lanes: true,
            ..self
        }
    }

    const fn bulk_max(self) -> u64 {
        if self.has_lanes {
            self.bulk_max.saturating_mul(LANES_FACTOR)
        } else {
            self.bulk_max
        }
    }

    /// Returns the limit for bulk data at this congestion window, in bytes.
    fn bulk(self, congestion_window: u64) -> u64 {
        congestion_window
            .saturating_mul(CONGESTION_WINDOWS)
            .max(BULK_BYTES_MIN)
            .min(self.bulk_max())
    }

    /// Sets the limit for the next write.
    pub(super) fn before_write(self, connection: &mut Connection, is_small: bool) {
        let room = if is_small {
            // This exceeds the limit for bulk data at any congestion window, so bulk data always leaves the reserve
            // free.
            self.bulk_max().saturating_add(self.reserve)
        } else {
            self.bulk(connection.congestion_state().window())
        };
        connection.set_send_window(room);
    }

    /// Lowers the limit, so that writers are not woken for a few free bytes.
    ///
    /// quinn-proto wakes them when the unacknowledged data is below the limit. If bulk data may use 4 MB, for example,
    /// this sets 3.5 MB, so a woken writer finds at least [`WAKE_BYTES`] of space.
    pub(super) fn before_wakes(self, connection: &mut Connection, is_yielding: bool) {
        let free = if is_yielding {
            YIELDING_WAKE_BYTES
        } else {
            WAKE_BYTES
        };
        let bulk = self.bulk(connection.congestion_state().window());
        connection.set_send_window(bulk - (bulk / 2).min(free));
    }
}

/// The recent writes of a stream, which decide whether its next write is small.
///
/// Call [`Self::is_small_with`] before each write, and [`Self::add`] after a successful one.
#[derive(Debug)]
pub(super) struct RecentWrites {
    /// The start of the current period of [`SMALL_TIME`].
    since: Instant,
    /// The bytes that were written in this period.
    bytes: u64,
    /// The number of writes of less than [`SHORT_WRITE_BYTES`] in this period.
    short_writes: u32,
    /// The stream had bulk data in the previous period.
    was_bulk: bool,
    /// The number of the stream's last write. The connection numbers the writes of all its streams, so a lower number
    /// means that the stream has waited longer.
    pub(super) last: u64,
}

impl RecentWrites {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            since: now,
            bytes: 0,
            short_writes: 0,
            was_bulk: false,
            last: 0,
        }
    }

    /// Returns whether the stream still has small writes after `bytes` more. Begins a new period if one is due.
    pub(super) fn is_small_with(&mut self, now: Instant, bytes: usize) -> bool {
        let elapsed = now.saturating_duration_since(self.since);
        if elapsed >= SMALL_TIME {
            // A period ends only at the next write, which may come after a long pause. If the period began five times
            // `SMALL_TIME` ago or more, its transfer is over, and this write does not continue it.
            self.was_bulk = self.bytes > SMALL_BYTES && elapsed < 5 * SMALL_TIME;
            self.since = now;
            self.bytes = 0;
            self.short_writes = 0;
        }
        self.bytes.saturating_add(bytes as u64) <= SMALL_BYTES
    }

    /// Returns whether the stream had bulk data in the previous period. A write that seems small is then probably the
    /// continuation of that transfer.
    pub(super) const fn was_bulk(&self) -> bool {
        self.was_bulk
    }

    /// Records a write of `bytes`, the `number`th write of the connection.
    pub(super) fn add(&mut self, bytes: usize, number: u64) {
        self.bytes = self.bytes.saturating_add(bytes as u64);
        self.short_writes += u32::from(bytes < SHORT_WRITE_BYTES);
        self.last = number;
    }

    /// Returns whether the stream has so many short writes that they must share packets. The caller then delays the
    /// connection's packets briefly.
    pub(super) fn is_chatty(&self, min_rtt: Duration) -> bool {
        // The writes in a round trip are `short_writes * min_rtt / SMALL_TIME`. This compares them without dividing.
        min_rtt.saturating_mul(self.short_writes) > SMALL_TIME * SHORT_WRITES_PER_RTT_MAX
    }
}

/// A stream that waits for space to write.
#[derive(Debug)]
pub(super) struct BlockedWriter {
    pub(super) waker: Waker,
    /// The number of its last write, as counted by the connection. The writer with the lowest one is woken first.
    pub(super) last: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_fills_some_congestion_windows() {
        let room = SendRoom::new(8_000_000, 2_000_000);
        for (window, bulk) in [
            (15_000, 1_000_000),
            (600_000, 2_400_000),
            (5_000_000, 8_000_000),
            (u64::MAX, 8_000_000),
        ] {
            assert_eq!(room.bulk(window), bulk, "{window}");
        }
        assert_eq!(room.with_lanes().bulk(5_000_000), 20_000_000);
        assert_eq!(room.with_lanes().bulk(u64::MAX), 24_000_000);
        assert_eq!(SendRoom::new(256_000, 64_000).bulk(600_000), 256_000);
    }

    #[test]
    fn many_recent_bytes_are_bulk() {
        let begin = tokio::time::Instant::now().into_std();
        let mut recent = RecentWrites::new(begin);
        assert!(recent.is_small_with(begin, 64 << 10));
        assert!(!recent.is_small_with(begin, 100_000));
        for number in 0..4 {
            assert!(recent.is_small_with(begin, 16 << 10), "{number}");
            recent.add(16 << 10, number);
        }
        assert!(!recent.is_small_with(begin, 1));
        assert!(recent.is_small_with(begin + SMALL_TIME, 1));
    }
}
