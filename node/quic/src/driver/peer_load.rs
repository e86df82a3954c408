//! Notices that the peer sends bulk data too.
//!
//! Its acknowledgements then wait behind that data. The congestion controller sees only round trips, and cannot tell
//! this queue from one in its own direction.

use std::time::{Duration, Instant};

/// The time between two decisions. It covers the pauses of a peer whose own controller drains its queue.
const PERIOD: Duration = Duration::from_millis(500);

/// Fewer bytes in a period cause no queue: about 1 Mbit/s.
const BYTES_MIN: u64 = 64_000;

/// Acknowledgements alone are much less than this fraction of the bytes that they acknowledge.
const SENT_DIVISOR: u64 = 8;

/// The bytes of a connection in both directions.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Totals {
    pub(super) sent: u64,
    pub(super) received: u64,
}

/// Compares the directions of a connection, period by period.
#[derive(Debug)]
pub(super) struct PeerLoad {
    since: Instant,
    totals: Totals,
    is_sending: bool,
}

impl PeerLoad {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            totals: Totals::default(),
            is_sending: false,
        }
    }

    /// At the end of a period, returns whether the peer sends bulk data, unless it has not done so before either.
    pub(super) fn update(&mut self, now: Instant, totals: impl FnOnce() -> Totals) -> Option<bool> {
        if now < self.since + PERIOD {
            return None;
        }
        let before = std::mem::replace(&mut self.totals, totals());
        let sent = self.totals.sent - before.sent;
        let received = self.totals.received - before.received;
        // After a pause, the bytes belong to a longer time.
        let is_recent = now < self.since + 2 * PERIOD;
        let is_sending = is_recent && received >= BYTES_MIN.max(sent / SENT_DIVISOR);
        self.since = now;
        let was_sending = std::mem::replace(&mut self.is_sending, is_sending);
        (was_sending || is_sending).then_some(is_sending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgements_and_small_requests_are_no_bulk_data() {
        let mut now = tokio::time::Instant::now().into_std();
        let mut load = PeerLoad::new(now);
        let mut totals = Totals::default();
        for (periods, sent, received, expected) in [
            (1, 10_000_000, 300_000, None),
            (1, 20_000, 20_000, None),
            (10, 100_000, 100_000, None),
            (1, 3_000_000, 1_000_000, Some(true)),
            (1, 3_000_000, 1_000_000, Some(true)),
            (1, 3_000_000, 90_000, Some(false)),
            (1, 3_000_000, 90_000, None),
        ] {
            now += periods * PERIOD;
            totals.sent += sent;
            totals.received += received;
            assert_eq!(load.update(now, || totals), expected, "{sent}, {received}");
        }
    }
}
