//! Restores the order of received packets on a path that changes it, such as two bonded lines.
//!
//! quinn-proto's sender declares a packet lost when three later ones have arrived, and its receiver drops a packet that
//! 128 have overtaken. Neither limit can change while a connection lives. So the packets behind a gap wait here for a
//! short time before they *pass* to quinn-proto, and both ends see a path with jitter instead.
//!
//! That time is the *patience*. As with RACK (RFC 8985), it is zero until packets arrive late, so a path that only
//! loses packets repairs them without delay. Each late packet raises the patience, and every packet lowers it a little.
//! It thus covers all but a few late packets in a hundred. Those count as lost, which costs less than if all others
//! waited for them.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

/// With less patience, no packet waits. A single late packet thus changes nothing.
const PATIENCE_MIN: Duration = Duration::from_micros(600);
const PATIENCE_MAX: Duration = Duration::from_millis(200);

/// A late packet raises the patience at most to its own delay, plus a quarter of that, plus this margin.
const MARGIN: Duration = Duration::from_millis(1);

/// A late packet raises the patience by at most this step plus an eighth ([`GROWTH_DIVISOR`]), and every packet lowers
/// it by a 256th ([`DECAY_DIVISOR`]). The patience thus grows while more than one packet in 32 needs more of it.
const STEP: Duration = Duration::from_micros(250);
const GROWTH_DIVISOR: u32 = 8;
const DECAY_DIVISOR: u32 = 256;

/// The most bytes that wait: those of 30 ms at 1 Gbit/s. A shorter packet counts as [`PACKET_BYTES_MIN`].
const WAITING_BYTES_MAX: usize = 4 << 20;
const PACKET_BYTES_MIN: usize = 1200;

/// The most gaps that are remembered. Further gaps are ignored, so that the remembered ones serve as a sample.
const GAPS_MAX: usize = 128;

/// The patience returns to zero after this time without a late packet, because a quiet connection has too few packets
/// to lower it.
const PATIENCE_LIFETIME: Duration = Duration::from_secs(60);

/// Puts the packets `T` of one connection in order.
///
/// For each received packet, the connection first calls [`Self::expected`]. If that returns a number, it calls
/// [`Self::insert`], and then [`Self::pop`] until no packet is left that may pass. Otherwise, the packet passes
/// directly. In both cases, it reports each packet that quinn-proto could decrypt to [`Self::passed`]. At
/// [`Self::due`], it calls [`Self::pop`] again.
///
/// The number of a waiting packet is not authenticated yet. It decides only the packet's place in the queue.
#[derive(Debug)]
pub(super) struct Sequencer<T> {
    /// One more than the highest number of an authentic packet that has passed.
    next: u64,
    /// How long a packet waits for the gap before it to close.
    patience: Duration,
    /// When a packet was last late. While this is `None`, the patience is zero.
    late_at: Option<Instant>,
    /// The packets that have not passed yet, in the order of their numbers.
    waiting: VecDeque<Waiting<T>>,
    waiting_bytes: usize,
    /// The ranges of numbers that were recently skipped, in ascending order, each with the time of the packet that
    /// skipped it. They distinguish a late packet from a duplicate.
    gaps: VecDeque<(Range<u64>, Instant)>,
}

#[derive(Debug)]
struct Waiting<T> {
    number: u64,
    arrival: Arrival,
    /// When the first packet with this number or a higher one arrived. The gap before this packet has existed since
    /// then, so its patience runs from that time.
    since: Instant,
    bytes: usize,
    packet: T,
}

/// When a packet arrived, and which packets it has overtaken.
///
/// For example, packet 7 arrives and waits. Packet 5 arrives 1 ms after it, and packet 6 arrives 3 ms after it. Packet
/// 7 then has `overtaken` 2 and `lead` 3 ms. [`Sequencer::passed`] raises the patience from these values, but only
/// after quinn-proto has decrypted packet 7, so that a forged packet has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Arrival {
    at: Instant,
    /// The number of packets that arrived while this one waited, and were placed directly before it.
    overtaken: u8,
    /// How much later than this packet the last of them arrived.
    lead: Duration,
}

impl Arrival {
    pub(super) const fn at(at: Instant) -> Self {
        Self {
            at,
            overtaken: 0,
            lead: Duration::ZERO,
        }
    }
}

impl<T> Sequencer<T> {
    pub(super) const fn new() -> Self {
        Self {
            next: 0,
            patience: Duration::ZERO,
            late_at: None,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            gaps: VecDeque::new(),
        }
    }

    /// Returns the number that comes next, if packets must go through [`Self::insert`]. Returns `None` while the
    /// patience is too short to matter and no packet waits, as on most paths.
    pub(super) fn expected(&self) -> Option<u64> {
        (self.patience >= PATIENCE_MIN || !self.waiting.is_empty()).then_some(self.next)
    }

    /// Adds a packet that claims `number`. Call [`Self::pop`] next.
    pub(super) fn insert(&mut self, now: Instant, number: u64, bytes: usize, packet: T) {
        let index = self.waiting.partition_point(|other| other.number <= number);
        let before = index
            .checked_sub(1)
            .and_then(|index| self.waiting.get(index));
        // `false` for a duplicate of a waiting packet, and if a packet with this number or a higher one has passed.
        let is_new = number >= self.next && before.is_none_or(|other| other.number < number);

        // A waiting packet with a higher number has overtaken this one. That is only noted here, because neither of
        // them has proved authentic yet.
        let mut since = now;
        if let Some(later) = self.waiting.get_mut(index) {
            since = later.since;
            if is_new {
                let arrival = &mut later.arrival;
                arrival.overtaken = arrival.overtaken.saturating_add(1);
                arrival.lead = now.saturating_duration_since(arrival.at);
            }
        }

        let bytes = bytes.max(PACKET_BYTES_MIN);
        self.waiting_bytes += bytes;
        let waiting = Waiting {
            number,
            arrival: Arrival::at(now),
            since,
            bytes,
            packet,
        };
        self.waiting.insert(index, waiting);
        self.assert_invariants();
    }

    /// Returns the first waiting packet if it may pass: no gap precedes it, its patience is over, or too many bytes
    /// wait.
    pub(super) fn pop(&mut self, now: Instant) -> Option<(T, Arrival)> {
        let first = self.waiting.pop_front_if(|first| {
            first.number <= self.next
                || now >= first.since + self.patience
                || self.waiting_bytes > WAITING_BYTES_MAX
        })?;
        self.waiting_bytes -= first.bytes;
        self.assert_invariants();
        Some((first.packet, first.arrival))
    }

    /// Records an authentic packet that has passed.
    ///
    /// Do not call it for a packet that could not be decrypted, because its number may be wrong. A header carries only
    /// the low bytes of the number, so a very late packet can seem to be far ahead.
    pub(super) fn passed(&mut self, number: u64, arrival: Arrival) {
        let now = arrival.at;
        self.lower_patience(now);
        // Only a packet out of order uses `gaps`. Old gaps are forgotten first, because no patience would be long
        // enough for their packets.
        if number != self.next {
            let is_old = |gap: &mut (_, Instant)| gap.1 + PATIENCE_MAX < now;
            while self.gaps.pop_front_if(is_old).is_some() {}
        }

        // Later packets have already passed. This one is late if it falls into a gap, and else counts as a duplicate.
        if number < self.next {
            let index = self.gaps.partition_point(|(gap, _)| gap.end <= number);
            if let Some((gap, since)) = self.gaps.get_mut(index)
                && gap.contains(&number)
            {
                // Shrink the gap, so that a duplicate of this packet is not late again. Its lower numbers are forgotten
                // too.
                gap.start = number + 1;
                let delay = now.saturating_duration_since(*since);
                self.raise_patience(now, delay);
            }
            self.assert_invariants();
            return;
        }

        if number > self.next && self.gaps.len() < GAPS_MAX {
            self.gaps.push_back((self.next..number, now));
        }
        // The packets that this one has waited for were late too, although they passed in order.
        for _ in 0..arrival.overtaken {
            self.raise_patience(now, arrival.lead);
        }
        self.next = number + 1;
        self.assert_invariants();
    }

    /// Returns when the first waiting packet passes, if the gap before it stays.
    pub(super) fn due(&self) -> Option<Instant> {
        Some(self.waiting.front()?.since + self.patience)
    }

    /// Raises the patience for a packet that was late by `delay`.
    fn raise_patience(&mut self, now: Instant, delay: Duration) {
        let wanted = (delay + delay / 4 + MARGIN).min(PATIENCE_MAX);
        let allowed = self.patience + self.patience / GROWTH_DIVISOR + STEP;
        self.patience = wanted.min(allowed).max(self.patience);
        self.late_at = Some(now);
    }

    /// Lowers the patience for one packet, and resets it to zero once it is negligible or outdated.
    fn lower_patience(&mut self, now: Instant) {
        let Some(late_at) = self.late_at else {
            return;
        };
        self.patience -= self.patience / DECAY_DIVISOR;
        if self.patience < STEP / 2 || now > late_at + PATIENCE_LIFETIME {
            self.patience = Duration::ZERO;
            self.late_at = None;
            self.waiting.shrink_to_fit();
        }
    }

    fn assert_invariants(&self) {
        debug_assert_eq!(self.waiting.is_empty(), self.waiting_bytes == 0);
        debug_assert!(self.patience <= PATIENCE_MAX);
        debug_assert!(self.late_at.is_some() || self.patience.is_zero());
        debug_assert!(self.gaps.len() <= GAPS_MAX);
        debug_assert!(self.gaps.back().is_none_or(|(gap, _)| gap.end < self.next));
    }
}

#[cfg(test)]
mod tests;
