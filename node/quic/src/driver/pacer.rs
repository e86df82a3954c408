//! Spreads the packets of a connection over time, at the rate of its congestion controller.
//!
//! quinn-proto derives its own pace from the window, and sends ten packets or more at once. That overflows short queues.
//! It also sends no acknowledgement while the window holds data back, so a full window slows the other direction down.
//!
//! Nor does it make up for a late turn: it keeps the data of 2 ms at most. A thread that often waits for a CPU could then
//! never exceed its present rate. [`Arrears`] are the bytes that pass it after such a wait.
//!
//! Windows' timers fire up to 15.6 ms late, so a short reply would wait for one. [`TimerDelays`] detects such timers, and
//! both pacers then pass the data of that time at once.

use std::ops::Range;
use std::time::{Duration, Instant};

use quinn_proto::Connection;

use super::schedule::FAST_RTT_MAX;
use crate::congestion::{PACING_WAIT_MAX, window_room};

/// After a pause, the data of this time may leave at once. Timers have a resolution of a millisecond.
const BURST_TIME: Duration = Duration::from_millis(1);

/// A late turn makes up for at most this time.
const CATCH_UP_MAX: Duration = Duration::from_millis(25);

/// A turn is late if a timer has been due for longer than this.
const LATE_MIN: Duration = Duration::from_millis(2);

/// tokio and the kernel each round a timer up to a millisecond. Delays above this range come from a busy CPU.
const COARSE: Range<Duration> = Duration::from_millis(3)..Duration::from_millis(20);

/// The windows that quinn-proto's pacer passes in a round trip.
const WINDOWS_PER_RTT: f64 = 1.25;

/// Shorter packets cause no wait, because most are acknowledgements for the other direction. Only the window limits
/// those with data.
const PACED_BYTES_MIN: usize = 400;

/// The delays of the last timers of an endpoint.
#[derive(Debug, Default)]
pub(super) struct TimerDelays {
    last: [Duration; 9],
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

/// Decides how many packets may leave. Rates are in bytes per second, and `None` is no limit.
#[derive(Debug)]
pub(super) struct Pacer {
    /// When the next packet may leave.
    next: Instant,
    /// Whether quinn-proto may have further packets. A turn that comes late then makes up for the lost time.
    has_backlog: bool,
    is_waiting: bool,
    /// See [`TimerDelays::usual`].
    pub(super) timer_delay: Duration,
}

impl Pacer {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            next: now,
            has_backlog: false,
            is_waiting: false,
            timer_delay: Duration::ZERO,
        }
    }

    /// Returns how many packets of `mtu` bytes may leave now.
    pub(super) fn packets(&mut self, now: Instant, rate: Option<f64>, mtu: u16) -> usize {
        self.is_waiting = rate.is_some() && now < self.next;
        let Some(rate) = rate else {
            self.next = now;
            return usize::MAX;
        };
        if self.is_waiting {
            return 0;
        }
        let credit_max = if self.has_backlog {
            CATCH_UP_MAX
        } else {
            BURST_TIME + self.timer_delay
        };
        let credit = (now - self.next).min(credit_max);
        self.next = now - credit;
        (1.0 + rate * credit.as_secs_f64() / f64::from(mtu)) as usize
    }

    /// Records what quinn-proto has sent of them: 0 bytes if it has no data, or its window is full.
    pub(super) fn sent(&mut self, bytes: usize, rate: Option<f64>) {
        self.has_backlog = bytes > 0;
        if let Some(rate) = rate.filter(|_| bytes >= PACED_BYTES_MIN) {
            self.next +=
                Duration::from_secs_f64((bytes as f64 / rate).min(PACING_WAIT_MAX.as_secs_f64()));
        }
    }

    /// Returns when the connection must continue, if it waits.
    pub(super) fn due(&self) -> Option<Instant> {
        self.is_waiting.then_some(self.next)
    }
}

/// The bytes that quinn-proto's pacer would have passed while the thread did not run.
#[derive(Debug, Default)]
pub(super) struct Arrears {
    bytes: u64,
}

impl Arrears {
    /// Begins a turn that comes `delay` after its timer.
    pub(super) fn begin_turn(&mut self, delay: Duration, proto: &Connection) {
        // On a short path, the data of 2 ms is much of the window.
        if delay > LATE_MIN && proto.min_rtt() > FAST_RTT_MAX {
            let rtt = proto.rtt().max(delay);
            let windows = WINDOWS_PER_RTT * delay.min(CATCH_UP_MAX).div_duration_f64(rtt);
            self.bytes = (windows * proto.congestion_state().window() as f64) as u64;
        }
        if self.bytes > 0 {
            self.bytes = self.bytes.min(window_room(proto.congestion_state()));
        }
    }

    /// Takes a batch of up to `packets` from the arrears, and returns its size. It fits into the window.
    pub(super) fn take(&mut self, packets: usize, mtu: u16) -> Option<usize> {
        let mtu = u64::from(mtu).max(1);
        let packets = (self.bytes / mtu).min(packets as u64);
        self.bytes -= packets * mtu;
        if packets == 0 {
            self.clear();
        }
        (packets > 0).then_some(packets as usize)
    }

    /// Ends the arrears, because the sender has caught up.
    pub(super) const fn clear(&mut self) {
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const MTU: u16 = 1_000;

    /// Ten packets in a millisecond.
    const RATE: Option<f64> = Some(1e7);

    fn pacer() -> (Pacer, Instant) {
        let now = tokio::time::Instant::now().into_std();
        (Pacer::new(now), now)
    }

    /// Sends all packets that may leave, and returns their number.
    fn turn(pacer: &mut Pacer, now: Instant, rate: Option<f64>) -> usize {
        let mut sent = 0;
        while let packets @ 1.. = pacer.packets(now, rate, MTU) {
            pacer.sent(packets * usize::from(MTU), rate);
            sent += packets;
        }
        sent
    }

    #[test]
    fn late_turns_keep_the_rate() {
        for millis in [1, 2, 20] {
            let (mut pacer, start) = pacer();
            let times = (0..=100).step_by(millis).map(|millis| start + millis * MS);
            let sent: usize = times.map(|now| turn(&mut pacer, now, RATE)).sum();
            assert_eq!(sent, 1_001, "every {millis} ms");
        }
    }

    #[test]
    fn a_pause_permits_only_a_short_burst() {
        let (mut pacer, now) = pacer();
        turn(&mut pacer, now, RATE);
        pacer.sent(0, RATE);
        assert_eq!(turn(&mut pacer, now + 1_000 * MS, RATE), 11);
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
            pacer.timer_delay = delays.usual();
            assert_eq!(
                turn(&mut pacer, now + 1_000 * MS, RATE),
                burst,
                "{millis:?}"
            );
        }
    }

    #[test]
    fn the_wait_is_bounded_and_ends_with_the_limit() {
        let (mut pacer, now) = pacer();
        assert_eq!(turn(&mut pacer, now, Some(0.0)), 1);
        assert_eq!(pacer.due(), Some(now + PACING_WAIT_MAX));
        assert_eq!(pacer.packets(now, None, MTU), usize::MAX);
        assert_eq!(pacer.due(), None);
    }

    #[test]
    fn acknowledgements_cause_no_wait() {
        let (mut pacer, now) = pacer();
        pacer.sent(50, Some(100.0));
        assert_eq!(pacer.packets(now, Some(100.0), MTU), 1);
    }
}
