//! Ends a connection when no packet has arrived for the idle timeout, and probes the path before that.
//!
//! QUIC's own idle timer restarts with the first packet sent after one was received (RFC 9000, section 10.1). On an
//! idle connection that is a keepalive, so that the timer alone is late by one keepalive interval. Also, QUIC doubles
//! the time between retransmissions, and may send none in the last seconds, when the path may work again.

use std::time::{Duration, Instant};

/// Number of probe intervals in the idle timeout.
const PROBE_INTERVALS: u32 = 15;

/// Minimum idle timeout, in round-trip times.
const TIMEOUT_RTTS_MIN: u32 = 3;

/// What the silence of a peer requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SilenceAction {
    /// Send a packet that the peer must acknowledge.
    Probe,
    /// End the connection.
    TimeOut,
}

/// Measures the time since the last packet of the peer.
#[derive(Debug)]
pub(super) struct SilenceTimer {
    keepalive: Duration,
    idle_timeout: Duration,
    last_received: Instant,
    next_probe: Instant,
}

impl SilenceTimer {
    pub(super) fn new(keepalive: Duration, idle_timeout: Duration, now: Instant) -> Self {
        let mut timer = Self {
            keepalive,
            idle_timeout,
            last_received: now,
            next_probe: now,
        };
        timer.received(now);
        timer
    }

    pub(super) fn received(&mut self, now: Instant) {
        self.last_received = now;
        // Late enough for the acknowledgement of a keepalive, so that a healthy connection sends no probe.
        self.next_probe = now + self.keepalive + self.probe_interval() * 3 / 2;
    }

    /// Returns when [`Self::poll`] has the next action.
    pub(super) fn due(&self, rtt: Duration) -> Instant {
        self.next_probe.min(self.deadline(rtt))
    }

    pub(super) fn poll(&mut self, now: Instant, rtt: Duration) -> Option<SilenceAction> {
        if now >= self.deadline(rtt) {
            return Some(SilenceAction::TimeOut);
        }
        (now >= self.next_probe).then(|| {
            self.next_probe = now + self.probe_interval();
            SilenceAction::Probe
        })
    }

    fn deadline(&self, rtt: Duration) -> Instant {
        self.last_received + self.idle_timeout.max(rtt * TIMEOUT_RTTS_MIN)
    }

    fn probe_interval(&self) -> Duration {
        self.idle_timeout / PROBE_INTERVALS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_continue_until_the_timeout() {
        let start = tokio::time::Instant::now().into_std();
        let (second, rtt) = (Duration::from_secs(1), Duration::from_millis(50));
        let mut timer = SilenceTimer::new(5 * second, 15 * second, start);
        timer.received(start + 5 * second);
        assert_eq!(timer.poll(start + 11 * second, rtt), None);
        let mut probes = Vec::new();
        let end = loop {
            let now = timer.due(rtt);
            let silence = (now - start - 5 * second).as_millis();
            match timer.poll(now, rtt).expect("an action is due") {
                SilenceAction::Probe => probes.push(silence),
                SilenceAction::TimeOut => break silence,
            }
        };
        assert_eq!(probes, Vec::from_iter((6_500..15_000).step_by(1_000)));
        assert_eq!(end, 15_000);
    }
}
