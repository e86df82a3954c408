//! Restores the order of received packets on a path that changes it, such as two bonded lines.
//!
//! quinn-proto's sender declares a packet lost when three later ones have arrived, and its receiver drops a packet that
//! 128 have overtaken. Neither limit can change while a connection lives. So the packets behind a gap wait here for a
//! short time, and both ends see a path with jitter instead.
//!
//! That time is the *patience*. As with RACK (RFC 8985), it is zero until packets arrive late, so a path that only loses
//! packets repairs them as soon as ever. Each late packet raises it, and every packet lowers it a little. It thus covers
//! all but a few late packets in a hundred. Those count as lost, which costs less than if all others waited for them.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

/// With less patience, no packet waits. A single late packet thus changes nothing.
const PATIENCE_MIN: Duration = Duration::from_micros(600);
const PATIENCE_MAX: Duration = Duration::from_millis(200);

/// A late packet asks for its delay, a quarter of that, and this margin.
const MARGIN: Duration = Duration::from_millis(1);

/// A late packet raises the patience by at most a step and an eighth, and every packet takes a 256th. The patience
/// thus grows while more than one packet in 32 asks for that.
const STEP: Duration = Duration::from_micros(250);
const GROWTH_DIVISOR: u32 = 8;
const DECAY_DIVISOR: u32 = 256;

/// The most bytes that wait: those of 30 ms at 1 Gbit/s. A shorter packet counts as [`PACKET_BYTES_MIN`].
const WAITING_BYTES_MAX: usize = 4 << 20;
const PACKET_BYTES_MIN: usize = 1200;

/// The most gaps that are remembered. They are a sample if there are more.
const GAPS_MAX: usize = 128;

/// Puts the packets `T` of one connection in order.
#[derive(Debug)]
pub(super) struct Sequencer<T> {
    /// One more than the highest number of an authentic packet that has passed.
    next: u64,
    /// When that packet arrived.
    last_arrived: Option<Instant>,
    patience: Duration,
    /// In the order of their numbers.
    waiting: VecDeque<Waiting<T>>,
    waiting_bytes: usize,
    /// The recent numbers that were passed over, in ascending order. They tell a late packet from a duplicate.
    gaps: VecDeque<(Range<u64>, Instant)>,
}

#[derive(Debug)]
struct Waiting<T> {
    number: u64,
    arrived: Instant,
    /// When the first packet with this number or a higher one arrived.
    since: Instant,
    bytes: usize,
    packet: T,
}

impl<T> Sequencer<T> {
    pub(super) const fn new() -> Self {
        Self {
            next: 0,
            last_arrived: None,
            patience: Duration::ZERO,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            gaps: VecDeque::new(),
        }
    }

    /// Returns the number that comes next, if packets must go through [`Self::insert`].
    pub(super) fn expected(&self) -> Option<u64> {
        (self.patience >= PATIENCE_MIN || !self.waiting.is_empty()).then_some(self.next)
    }

    /// Adds a packet that claims `number`. Call [`Self::pop`] next.
    pub(super) fn insert(&mut self, now: Instant, number: u64, bytes: usize, packet: T) {
        let index = self.waiting.partition_point(|other| other.number < number);
        let since = self.waiting.get(index).map_or(now, |later| later.since);
        let bytes = bytes.max(PACKET_BYTES_MIN);
        self.waiting_bytes += bytes;
        let waiting = Waiting {
            number,
            arrived: now,
            since,
            bytes,
            packet,
        };
        self.waiting.insert(index, waiting);
    }

    /// Returns a packet that may pass, and when it arrived.
    pub(super) fn pop(&mut self, now: Instant) -> Option<(T, Instant)> {
        let first = self.waiting.pop_front_if(|first| {
            first.number <= self.next
                || now >= first.since + self.patience
                || self.waiting_bytes > WAITING_BYTES_MAX
        })?;
        self.waiting_bytes -= first.bytes;
        Some((first.packet, first.arrived))
    }

    /// Records an authentic packet that has passed, and when it arrived. Others must not change the patience: even a
    /// very late packet can seem to have a high number, because it carries only the last bytes of its own.
    pub(super) fn passed(&mut self, arrived: Instant, number: u64) {
        if !self.patience.is_zero() {
            self.patience -= self.patience / DECAY_DIVISOR;
            if self.patience < STEP / 2 {
                self.patience = Duration::ZERO;
                self.waiting.shrink_to_fit();
            }
        }
        if number < self.next {
            let index = self.gaps.partition_point(|(gap, _)| gap.end <= number);
            if let Some((gap, since)) = self.gaps.get(index)
                && gap.contains(&number)
            {
                self.was_late(arrived.saturating_duration_since(*since));
            }
            return;
        }
        if number > self.next {
            let is_old = |gap: &mut (_, Instant)| gap.1 + PATIENCE_MAX < arrived;
            while self.gaps.pop_front_if(is_old).is_some() {}
            if self.gaps.len() < GAPS_MAX {
                self.gaps.push_back((self.next..number, arrived));
            }
        }
        if let Some(previous) = self.last_arrived.replace(arrived)
            && previous > arrived
        {
            self.was_late(previous - arrived);
        }
        self.next = number + 1;
    }

    /// Returns when the first waiting packet passes, if the gap before it stays.
    pub(super) fn due(&self) -> Option<Instant> {
        Some(self.waiting.front()?.since + self.patience)
    }

    fn was_late(&mut self, delay: Duration) {
        let wanted = (delay + delay / 4 + MARGIN).min(PATIENCE_MAX);
        let allowed = self.patience + self.patience / GROWTH_DIVISOR + STEP;
        self.patience = wanted.min(allowed).max(self.patience);
    }
}

#[cfg(test)]
mod tests;
