//! Recognizes a firewall that lets UDP flows begin, and then drops them.
//!
//! Its sign is a *series* of connections, each of which soon replaces a [silent](crate::silence) one, and then falls
//! silent itself. Other faults end a series: after a short outage or a restart of the proxy, the silent connection gets
//! an answer, and during a long outage nothing replaces it.
//!
//! The [`TransportSelector`](super::TransportSelector) reports each silence here, and discards the series after an
//! answer. While the series is complete, it prefers WebSocket.

use std::time::Duration;

use crate::time::Time;

/// The length of a series that shows such a firewall.
const SERIES_MIN: u8 = 3;

/// How soon a replacement must open, beyond the time for which a fleet spreads its connection attempts.
const REPLACED_WITHIN: Duration = Duration::from_secs(15);

/// The longest time between two silences of a series.
const SERIES_GAP_MAX: Duration = Duration::from_hours(1);

/// A connection over UDP that has fallen silent.
#[derive(Debug, Clone, Copy)]
pub(super) struct SilentFlow {
    pub(super) opened_at: Time,
    pub(super) carried_bytes: u64,
}

/// The current series of connections that have fallen silent.
#[derive(Debug, Default)]
pub(super) struct CutSeries {
    /// The number of silences in the series, at most [`SERIES_MIN`].
    length: u8,
    /// When the last silence was counted.
    last_at: Time,
    /// The latest time at which a connection can open to count as the replacement of the last silent one.
    replaced_by: Time,
    /// The most that a flow of the series has carried, except the first, which may be older than the firewall.
    pub(super) carried_bytes: u64,
}

impl CutSeries {
    /// Whether the series is long enough to show such a firewall.
    pub(super) fn is_complete(&self) -> bool {
        self.length >= SERIES_MIN
    }

    /// Records a silence, which continues the series or begins a new one. `spread` is the time over which the agents of
    /// a fleet distribute their connection attempts, which delays the replacement.
    pub(super) fn silent(&mut self, now: Time, flow: SilentFlow, spread: Duration) {
        if self.is_complete() {
            return;
        }

        let is_recent = self.length > 0 && now - self.last_at <= SERIES_GAP_MAX;
        if !is_recent || flow.opened_at > self.replaced_by {
            self.length = 1;
            self.last_at = now;
            self.carried_bytes = 0;
        } else if flow.opened_at >= self.last_at {
            // Connections that were open together count once, because one outage silences them all.
            self.length += 1;
            self.last_at = now;
            self.carried_bytes = self.carried_bytes.max(flow.carried_bytes);
        }
        self.replaced_by = now + REPLACED_WITHIN + spread.saturating_mul(2);
        debug_assert!((1..=SERIES_MIN).contains(&self.length));
    }

    /// Records that a connection over UDP has opened. A complete series is shortened by one, so that UDP is used again,
    /// but one more silence completes it.
    pub(super) fn opened(&mut self, now: Time) {
        if self.is_complete() {
            self.length = SERIES_MIN - 1;
            self.last_at = now;
            self.replaced_by = now + SERIES_GAP_MAX;
        }
    }
}
