//! Detects that the peer sends bulk data too.
//!
//! The peer's acknowledgements then wait in a queue behind its data. The congestion controller sees only round trips,
//! and cannot distinguish that queue from one in its own direction. So [`super::transmit`] updates a [`PeerLoad`]
//! before it sends, and passes the result to the controller.

use std::time::{Duration, Instant};

/// The time between two decisions. It covers the pauses of a peer whose own controller drains its queue.
const PERIOD: Duration = Duration::from_millis(500);

/// Fewer bytes in a period cause no queue: about 1 Mbit/s.
const BYTES_MIN: u64 = 64_000;

/// The peer counts as sending bulk data only if `received >= sent / SENT_DIVISOR`. Its acknowledgements alone are much
/// less than that.
const SENT_DIVISOR: u64 = 8;

/// The bytes that a connection has sent and received since its start.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Totals {
    pub(super) sent: u64,
    pub(super) received: u64,
}

/// Compares the directions of a connection, period by period.
#[derive(Debug)]
pub(super) struct PeerLoad {
    /// The start of the current period.
    since: Instant,
    /// The totals at that time.
    totals: Totals,
    /// Whether the peer sent bulk data in the previous period.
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

    /// Ends the current period if it is over, and returns whether the peer sent bulk data in it. `totals` is called
    /// only at the end of a period.
    ///
    /// Returns `None` if there is nothing to report: the period continues, or the peer sent bulk data neither in this
    /// period nor in the previous one.
    pub(super) fn update(&mut self, now: Instant, totals: impl FnOnce() -> Totals) -> Option<bool> {
        if now < self.since + PERIOD {
            return None;
        }

        let before = std::mem::replace(&mut self.totals, totals());
        let sent = self.totals.sent - before.sent;
        let received = self.totals.received - before.received;

        // After a pause, the bytes are spread over much more than a period, and show no current rate.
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
