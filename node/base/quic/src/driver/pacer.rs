//! Spreads the packets of a connection over time, at the rate of its congestion controller.
//!
//! quinn-proto's own pacer ignores the controller's rate, and always sends ten packets or more at once, which overflows
//! short queues. Nor does it make up for a task that runs late, so a thread that often waits for a CPU could never
//! exceed its present rate. [`SendWindow`](crate::congestion::SendWindow) therefore turns it off, and
//! [`super::transmit`] asks a [`Pacer`] before each batch of packets.
//!
//! Timers on Windows fire up to 15.6 ms late, which would delay even a short reply that the pacer holds back.
//! [`TimerDelays`] detects such timers. The pacer then adds `rate * delay` bytes to the size of a burst.

use std::ops::Range;
use std::time::{Duration, Instant};

use quinn_proto::Connection;

use crate::congestion::PACING_WAIT_MAX;

/// After a pause, a burst may have as many bytes as the rate allows in this time. It is the resolution of timers.
const BURST_TIME: Duration = Duration::from_millis(1);

/// A connection that is served late makes up for at most this much lost time.
const CATCH_UP_MAX: Duration = Duration::from_millis(25);

/// The delays that indicate a coarse system timer, as on Windows. Shorter ones are normal, because tokio and the kernel
/// each round a timer up to a millisecond. Longer ones come from a busy CPU.
const COARSE: Range<Duration> = Duration::from_millis(3)..Duration::from_millis(20);

/// While the controller reports no rate, this many congestion windows leave in a round trip (RFC 9002, section 7.7).
const WINDOWS_PER_RTT: f64 = 1.25;
/// While the controller reports no rate, at least this many packets may follow the first one of a burst.
const WINDOW_BURST_PACKETS: f64 = 9.0;

/// Packets shorter than this use no credit, because most are acknowledgements for the other direction. Short packets
/// with data are limited only by the congestion window.
const PACED_BYTES_MIN: usize = 400;

/// How late the last timers of an endpoint have fired.
#[derive(Debug, Default)]
pub(super) struct TimerDelays {
    /// The delays, the newest first. Their number is odd, so that one of them is the median.
    last: [Duration; 9],
    /// Their median if it is in [`COARSE`], and otherwise zero.
    usual: Duration,
}

impl TimerDelays {
    pub(super) fn record(&mut self, delay: Duration) {
        self.last.rotate_right(1);
        self.last[0] = delay;
        let mut sorted = self.last;
        sorted.sort_unstable();
        let median = sorted[sorted.len() / 2];
        self.usual = if COARSE.contains(&median) {
            median
        } else {
            Duration::ZERO
        };
    }

    /// Returns the delay to expect of the next timer, or zero if most timers are exact.
    pub(super) const fn usual(&self) -> Duration {
        self.usual
    }
}

/// How fast a connection may send.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    bytes_per_second: f64,
    /// The bytes that may follow the first packet after a pause.
    burst_bytes: f64,
    mtu: f64,
}

impl Pace {
    /// Returns the current pace of a connection. `timer_delay` is [`TimerDelays::usual`].
    pub(super) fn of(proto: &Connection, timer_delay: Duration) -> Self {
        let controller = proto.congestion_state();
        let mtu = f64::from(proto.current_mtu());
        if let Some(bits_per_second) = controller.metrics().pacing_rate {
            return Self::new(bits_per_second as f64 / 8.0, mtu, timer_delay);
        }

        let rtt = proto.rtt().max(Duration::from_micros(1));
        let rate = WINDOWS_PER_RTT * controller.window() as f64 / rtt.as_secs_f64();
        let mut pace = Self::new(rate, mtu, timer_delay);
        // The congestion window limits this sender. Its bursts are larger, so that it can use the space that a batch of
        // acknowledgements frees at once.
        pace.burst_bytes =
            (pace.burst_bytes + rate * BURST_TIME.as_secs_f64()).max(WINDOW_BURST_PACKETS * mtu);
        pace
    }

    fn new(bytes_per_second: f64, mtu: f64, timer_delay: Duration) -> Self {
        Self {
            // However low the controller's rate is, at least one packet leaves in `PACING_WAIT_MAX`.
            bytes_per_second: bytes_per_second.max(mtu / PACING_WAIT_MAX.as_secs_f64()),
            burst_bytes: bytes_per_second * (BURST_TIME + timer_delay).as_secs_f64(),
            mtu,
        }
    }
}

/// A token bucket that decides how many packets of a connection may leave.
///
/// Call [`Self::packets`] before each batch, and [`Self::sent`] after it. If no packet may leave, try again at
/// [`Self::due`]. A packet may leave on credit that does not cover it, and the debt delays the next one.
#[derive(Debug)]
pub(super) struct Pacer {
    /// The bytes that the connection had earned and not used at `counted_at`. A packet may leave unless this is
    /// negative.
    credit: f64,
    counted_at: Instant,
    /// Whether quinn-proto may have further packets. If so, credit accumulates for up to [`CATCH_UP_MAX`], so that a
    /// connection that is served late makes up for the lost time.
    has_backlog: bool,
    /// When the next packet may leave, if [`Self::packets`] last allowed none.
    due: Option<Instant>,
}

impl Pacer {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            // The first call of `packets` lowers this to one burst.
            credit: f64::INFINITY,
            counted_at: now,
            has_backlog: false,
            due: None,
        }
    }

    /// Returns how many packets may leave now.
    pub(super) fn packets(&mut self, now: Instant, pace: Pace) -> usize {
        let bytes_in = |time: Duration| pace.bytes_per_second * time.as_secs_f64();
        let credit_max = if self.has_backlog {
            pace.burst_bytes.max(bytes_in(CATCH_UP_MAX))
        } else {
            pace.burst_bytes
        };
        let earned = bytes_in(now.saturating_duration_since(self.counted_at));
        // The debt is limited to one packet, so the connection never waits longer than one packet takes at this pace.
        self.credit = (self.credit + earned).min(credit_max).max(-pace.mtu);
        self.counted_at = now;

        // One packet may leave at a credit of zero, and one more for each MTU of credit. With any debt, the result is
        // 0. The credit is rounded to whole bytes, so that no floating-point error holds back the packet when it is
        // due.
        let packets = (1.0 + self.credit.round() / pace.mtu) as usize;
        self.due = (packets == 0).then(|| {
            // The time in which the debt is repaid.
            let nanos = (-1e9 * self.credit / pace.bytes_per_second).ceil();
            now + Duration::from_nanos(nanos as u64)
        });
        packets
    }

    /// Records the `bytes` of a batch. They are 0 if quinn-proto had no data, or if its congestion window was full.
    pub(super) fn sent(&mut self, bytes: usize) {
        self.has_backlog = bytes > 0;
        if bytes >= PACED_BYTES_MIN {
            self.credit -= bytes as f64;
        }
    }

    /// Returns when the connection must continue, if it waits.
    pub(super) const fn due(&self) -> Option<Instant> {
        self.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const MTU: f64 = 1_000.0;

    /// Ten packets in a millisecond.
    const RATE: f64 = 1e7;

    fn pace(rate: f64) -> Pace {
        Pace::new(rate, MTU, Duration::ZERO)
    }

    fn pacer() -> (Pacer, Instant) {
        let now = tokio::time::Instant::now().into_std();
        (Pacer::new(now), now)
    }

    /// Sends all packets that may leave, and returns their number.
    fn turn(pacer: &mut Pacer, now: Instant, pace: Pace) -> usize {
        let mut sent = 0;
        while let packets @ 1.. = pacer.packets(now, pace) {
            pacer.sent(packets * MTU as usize);
            sent += packets;
        }
        sent
    }

    #[test]
    fn late_turns_keep_the_rate() {
        for millis in [1, 2, 20] {
            let (mut pacer, start) = pacer();
            let times = (0..=100).step_by(millis).map(|millis| start + millis * MS);
            let sent: usize = times.map(|now| turn(&mut pacer, now, pace(RATE))).sum();
            assert_eq!(sent, 11 + 1_000, "every {millis} ms");
        }
    }

    #[test]
    fn a_pause_permits_only_a_short_burst() {
        let (mut pacer, now) = pacer();
        turn(&mut pacer, now, pace(RATE));
        pacer.sent(0);
        assert_eq!(turn(&mut pacer, now + 1_000 * MS, pace(RATE)), 11);
    }

    #[test]
    fn only_timers_that_are_mostly_late_permit_a_longer_burst() {
        for (millis, burst) in [
            ([2; 9], 11),
            ([1, 1, 500, 1, 40, 40, 1, 1, 9], 11),
            ([14, 3, 8, 0, 15, 11, 6, 9, 2], 91),
            ([500; 9], 11),
        ] {
            let ((mut pacer, now), mut delays) = (pacer(), TimerDelays::default());
            for delay in millis {
                delays.record(delay * MS);
            }
            let pace = Pace::new(RATE, MTU, delays.usual());
            assert_eq!(
                turn(&mut pacer, now + 1_000 * MS, pace),
                burst,
                "{millis:?}"
            );
        }
    }

    #[test]
    fn the_wait_is_bounded_and_follows_the_rate() {
        let (mut pacer, now) = pacer();
        assert_eq!(turn(&mut pacer, now, pace(0.0)), 1);
        assert_eq!(pacer.due(), Some(now + PACING_WAIT_MAX));
        assert_eq!(pacer.packets(now + MS, pace(RATE)), 10);
        assert_eq!(pacer.due(), None);
    }

    #[test]
    fn acknowledgements_cause_no_wait() {
        let (mut pacer, now) = pacer();
        pacer.packets(now, pace(100.0));
        pacer.sent(50);
        assert_eq!(pacer.packets(now, pace(100.0)), 1);
    }
}
