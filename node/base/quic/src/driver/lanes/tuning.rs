//! Decides how many lanes a stream needs, from the rate of its reader.
//!
//! A stream can receive at most one flow-control window in a round trip. Each [lane](super), an extra QUIC stream that
//! continues it, adds a window. A stream gets lanes only if its path is long and its reader had to wait for data,
//! because a slow reader would only leave them full.

use std::time::{Duration, Instant};

use super::LANES_MAX;
use crate::driver::schedule::FAST_RTT_MAX;

/// A stream gets enough windows to hold the data of this many round trips at its current rate: one round trip for the
/// data in flight, up to two for the data behind a lost packet, and one so that the rate can rise.
const ROUND_TRIPS: u128 = 4;

/// How often the number of lanes is decided while the reader reads one window of data.
const DECISIONS_PER_WINDOW: u64 = 8;

/// Measures the rate at which one stream is read, over at least a round trip at a time.
///
/// The `RecvStream` calls [`Self::reader_waits`] whenever it runs out of data. After a read, it calls [`Self::lanes`]
/// if [`Self::is_due`], and permits that many lanes to the sender.
#[derive(Debug, Default)]
pub(in crate::driver) struct WindowTuner {
    /// The reader's offset at the last call of [`Self::lanes`].
    decided_at_offset: u64,
    /// The time and the offset at which the current measurement began.
    measurement: Option<(Instant, u64)>,
    /// Whether the reader has waited for data during the measurement. If not, the reader is the limit, and not the
    /// window.
    has_waited: bool,
    /// The result of the last complete measurement.
    lanes: u64,
}

impl WindowTuner {
    /// Records that the reader found no data.
    pub(in crate::driver) const fn reader_waits(&mut self) {
        self.has_waited = true;
    }

    /// Returns whether [`Self::lanes`] should be called.
    pub(in crate::driver) const fn is_due(&self, offset: u64, window_bytes: u64) -> bool {
        offset - self.decided_at_offset >= window_bytes / DECISIONS_PER_WINDOW
    }

    /// Returns how many lanes a stream needs beyond the window that its reader is in. The reader has reached `offset`.
    /// Until a measurement has lasted a round trip, the result of the previous one applies.
    pub(in crate::driver) fn lanes(
        &mut self,
        now: Instant,
        offset: u64,
        window_bytes: u64,
        min_rtt: Duration,
    ) -> u64 {
        self.decided_at_offset = offset;
        // On a path this short, the processors limit the rate, and not the window.
        if min_rtt <= FAST_RTT_MAX {
            return 0;
        }

        let (since, from) = *self.measurement.get_or_insert((now, offset));
        let elapsed = now.saturating_duration_since(since);
        if elapsed >= min_rtt {
            // `windows` is the rate times `ROUND_TRIPS` round trips, in windows. It is rounded down, because the window
            // that the reader is in holds the rest.
            let bytes = u128::from(offset - from) * ROUND_TRIPS * min_rtt.as_micros();
            let windows = bytes / elapsed.as_micros() / u128::from(window_bytes.max(1));
            let lanes = u64::try_from(windows).map_or(LANES_MAX, |lanes| lanes.min(LANES_MAX));
            self.lanes = if self.has_waited { lanes } else { 0 };
            self.measurement = Some((now, offset));
            self.has_waited = false;
        }
        self.lanes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: u64 = 2 << 20;

    /// Returns the last decision for a reader that reads for two seconds.
    fn lanes_for(mbit_per_second: u64, rtt_millis: u64, waits: bool) -> u64 {
        let start = tokio::time::Instant::now().into_std();
        let (mut tuner, mut lanes) = (WindowTuner::default(), 0);
        for millis in 0..2000 {
            let offset = millis * mbit_per_second * 125;
            if waits {
                tuner.reader_waits();
            }
            if tuner.is_due(offset, WINDOW) {
                let now = start + Duration::from_millis(millis);
                lanes = tuner.lanes(now, offset, WINDOW, Duration::from_millis(rtt_millis));
            }
        }
        lanes
    }

    #[test]
    fn only_fast_readers_on_long_paths_get_lanes() {
        for (mbit_per_second, rtt_millis, waits, lanes) in [
            (98, 150, true, 3),
            (300, 150, true, 7),
            (138, 50, true, 1),
            (20, 150, true, 0),
            (100, 30, true, 0),
            (10_000, 1, true, 0),
            (300, 150, false, 0),
        ] {
            let found = lanes_for(mbit_per_second, rtt_millis, waits);
            assert_eq!(found, lanes, "{mbit_per_second} Mbit/s, {rtt_millis} ms");
        }
    }

    #[test]
    fn a_burst_is_no_rate() {
        let now = tokio::time::Instant::now().into_std();
        let mut tuner = WindowTuner::default();
        tuner.reader_waits();
        for offset in [WINDOW, 2 * WINDOW, 3 * WINDOW] {
            assert_eq!(tuner.lanes(now, offset, WINDOW, Duration::from_secs(1)), 0);
        }
    }
}
