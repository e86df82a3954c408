//! Handles the received packets of a bulk transfer together.
//!
//! An ordinary link delivers its packets one by one, 120 µs apart at 100 Mbit/s. If each is acknowledged at once, and
//! written to the socket behind its stream, those system calls cost both nodes more than the data does. So while bulk
//! data keeps arriving, a connection delays two things:
//!
//! - **Its acknowledgement**, by a few milliseconds. The sender then handles few of them, and sends in bursts.
//! - **The reader of a stream that continues.** The reader then writes many packets at once.
//!
//! The end of a message does not wait. A sender fills each packet while it has data, so only the last stream in a *full*
//! packet can continue. Any other stream has run out of data, and its reader is woken at once, as if TCP's flag PSH were
//! set. A packet that is not full is also acknowledged at once.
//!
//! A message can also end in a packet that looks full. Streams take turns by packet, so that shows when another stream
//! has had two turns, when a full packet has no stream, or when the packets stop.
//!
//! All of this is per connection. The socket is still read for each packet, because other connections share it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quinn::StreamId;

use crate::congestion::ACK_WAIT_MAX;

/// A connection receives bulk data if [`BULK_PACKETS`] full packets arrive in a period of this length: 15 Mbit/s.
const PERIOD: Duration = Duration::from_millis(50);
const BULK_PACKETS: u32 = 64;

/// No path has smaller full packets (RFC 9000, section 14).
const FULL_BYTES_MIN: usize = 1200;

/// An acknowledgement waits for at most this part of a round trip, so that the sender's window covers the wait.
const RTT_DIVISOR: u32 = 4;

/// The resolution of timers. On a path whose round trip permits only a shorter wait, nothing waits.
const WAIT_MIN: Duration = Duration::from_millis(1);

/// A [`PERIOD`] is *lossy* with this many lost packets. Fewer mean little, because quinn-proto skips some packet numbers
/// on purpose.
const LOST_PACKETS_MIN: u64 = 4;

/// A sender searches for the rate of a path for up to this many round trips. Its window limits it meanwhile, so
/// nothing waits at the start of a transfer.
const SEARCH_RTTS: u32 = 10;

/// A search overflows most queues once. Acknowledgements do not wait for this time after that.
const SHORT_MEMORY: Duration = Duration::from_secs(1);

/// Further losses suggest a short queue, which leaves the sender no room for bursts or for late acknowledgements. It
/// overflows only every few seconds, so acknowledgements then do not wait for this time.
const LONG_MEMORY: Duration = Duration::from_secs(20);

/// A reader is woken when this many bytes wait: about the most that the kernel handles as one TCP segment.
const HOLD_BYTES: usize = 64_000;

/// A reader is also woken when its data has waited for about this time. That matters if many streams share the link.
const HOLD_TIME: Duration = Duration::from_millis(16);

/// The most streams whose readers wait.
const HELD_MAX: usize = 256;

/// The part of a stream's window that may wait for its reader. The sender needs the credit for those bytes.
const WINDOW_DIVISOR: usize = 8;

/// Decides which acknowledgements and readers of a connection wait.
///
/// For each received packet, the connection calls [`Self::begin_packet`]. While [`Self::due`] is set, it then reports
/// the packet's streams to [`Self::readable`], calls [`Self::end_packet`], and wakes the readers that
/// [`Self::pop_ready`] returns.
///
/// The endpoint's task sends the acknowledgement when it *serves* the connection, and then calls [`Self::served`]. It
/// must do so at [`Self::due`], and after packets for which [`Self::take_urgent`] returns `true`.
#[derive(Debug)]
pub(super) struct Coalescer {
    /// The start of the current [`PERIOD`], and the full and the lost packets since then.
    period_since: Instant,
    period_packets: u32,
    period_lost: u64,
    /// Since when each period has had [`BULK_PACKETS`].
    bulk_since: Option<Instant>,
    /// The size of the last packet.
    packet_bytes: usize,
    /// When the last full packet arrived.
    full_at: Instant,
    /// The number that the next packet has if none is lost.
    next_number: u64,
    /// The first and the last lossy period of a series, which [`LONG_MEMORY`] without one ends.
    losses: Option<(Instant, Instant)>,
    /// Acknowledgements do not wait before this time.
    immediate_until: Instant,
    /// When the connection must be served. Nothing waits while this is `None`.
    due: Option<Instant>,
    /// Whether a packet has arrived whose acknowledgement must not wait.
    is_urgent: bool,
    /// Whether the packet in progress is full, and the last stream that was found in it so far.
    is_in_full_packet: bool,
    last_stream: Option<StreamId>,
    /// The streams whose readers wait. The one whose last packet is the oldest comes first.
    held: VecDeque<Held>,
    /// How many of the first streams in `held` need not wait any longer.
    ready: usize,
}

#[derive(Debug, Clone, Copy)]
struct Held {
    id: StreamId,
    since: Instant,
    bytes: usize,
}

impl Coalescer {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            period_since: now,
            period_packets: 0,
            period_lost: 0,
            bulk_since: None,
            packet_bytes: 0,
            full_at: now,
            next_number: 0,
            losses: None,
            immediate_until: now,
            due: None,
            is_urgent: false,
            is_in_full_packet: false,
            last_stream: None,
            held: VecDeque::new(),
            ready: 0,
        }
    }

    /// Records a packet of `bytes`, before quinn-proto handles it.
    pub(super) fn begin_packet(&mut self, now: Instant, bytes: usize) {
        // The sender's packet size is not known here, but a packet that is shorter than the last one is not full.
        let is_full = bytes >= FULL_BYTES_MIN && bytes >= self.packet_bytes;
        self.packet_bytes = bytes;
        if is_full {
            self.full_at = now;
            self.period_packets = self.period_packets.saturating_add(1);
        }
        self.is_in_full_packet = is_full && self.due.is_some();
        self.is_urgent |= !self.is_in_full_packet || now < self.immediate_until;
    }

    /// Records the number of an authentic packet.
    pub(super) fn numbered(&mut self, number: u64) {
        // The sender learns of a loss at once.
        self.is_urgent |= number != self.next_number;
        self.period_lost += number.saturating_sub(self.next_number);
        self.next_number = self.next_number.max(number + 1);
    }

    /// Records that the stream `id` has news for its reader. Returns a stream whose reader must be woken now.
    pub(super) fn readable(&mut self, id: StreamId) -> Option<StreamId> {
        let ended = if self.is_in_full_packet {
            self.last_stream.replace(id)?
        } else {
            id
        };
        if let Some(index) = self.held.iter().position(|held| held.id == ended) {
            self.held.remove(index);
            self.ready -= usize::from(index < self.ready);
        }
        Some(ended)
    }

    /// Ends the packet. Returns its last stream if that has enough data for its reader, whose window has `window_bytes`.
    pub(super) fn end_packet(&mut self, now: Instant, window_bytes: usize) -> Option<StreamId> {
        let is_full = std::mem::take(&mut self.is_in_full_packet);
        debug_assert_eq!(self.ready, 0);
        let Some(id) = self.last_stream.take() else {
            // Datagrams have filled the packet. No stream takes turns then, so none would show the end of a message.
            if is_full {
                self.ready = self.held.len();
            }
            return None;
        };

        let index = self.held.iter().position(|held| held.id == id);
        // The streams before this one have had no packet since its previous one, so they have missed their turn.
        self.ready = index.unwrap_or(usize::from(self.held.len() == HELD_MAX));
        let earlier = index.and_then(|index| self.held.remove(index));
        let mut held = earlier.unwrap_or(Held {
            id,
            since: now,
            bytes: 0,
        });
        held.bytes += self.packet_bytes;

        let bytes_max = HOLD_BYTES.min(window_bytes / WINDOW_DIVISOR);
        if held.bytes >= bytes_max || now >= held.since + HOLD_TIME {
            return Some(id);
        }
        self.held.push_back(held);
        None
    }

    /// Returns a stream whose reader need not wait any longer.
    pub(super) fn pop_ready(&mut self) -> Option<StreamId> {
        self.ready = self.ready.checked_sub(1)?;
        self.held.pop_front().map(|held| held.id)
    }

    /// Returns whether the connection must be served now for the packets since the last call.
    pub(super) const fn take_urgent(&mut self) -> bool {
        std::mem::replace(&mut self.is_urgent, false)
    }

    /// Records that the connection is served, and decides whether the next packets may wait. Call [`Self::pop_ready`]
    /// next.
    pub(super) fn served(&mut self, now: Instant, min_rtt: Duration) {
        let elapsed = now.saturating_duration_since(self.period_since);
        if elapsed >= PERIOD {
            let is_bulk = self.period_packets >= BULK_PACKETS && elapsed < 2 * PERIOD;
            self.bulk_since = is_bulk.then(|| self.bulk_since.unwrap_or(now));
            if self.period_lost >= LOST_PACKETS_MIN {
                self.remember_losses(now, min_rtt);
            }
            self.period_since = now;
            self.period_packets = 0;
            self.period_lost = 0;
        }

        let wait = (min_rtt / RTT_DIVISOR).min(ACK_WAIT_MAX);
        let due = self.full_at + wait;
        let is_steady = self
            .bulk_since
            .is_some_and(|since| now >= since + SEARCH_RTTS * min_rtt);
        self.due = (is_steady && wait >= WAIT_MIN && now < due).then_some(due);
        self.ready = match self.due {
            Some(_) => {
                let is_old = |held: &&Held| now >= held.since + HOLD_TIME;
                self.held.iter().take_while(is_old).count()
            }
            None => self.held.len(),
        };
    }

    /// Records a lossy period that has just ended.
    fn remember_losses(&mut self, now: Instant, min_rtt: Duration) {
        let series = self.losses.filter(|(_, last)| now < *last + LONG_MEMORY);
        let first = series.map_or(now, |(first, _)| first);
        self.losses = Some((first, now));

        let is_search = now <= first + SEARCH_RTTS * min_rtt + PERIOD;
        self.immediate_until = now + if is_search { SHORT_MEMORY } else { LONG_MEMORY };
    }

    /// Returns when the connection must be served, if anything may wait.
    pub(super) const fn due(&self) -> Option<Instant> {
        self.due
    }
}

#[cfg(test)]
mod tests;
