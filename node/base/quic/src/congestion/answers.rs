//! Decides which acknowledgements show that a path works.
//!
//! Some paths deliver small packets, but drop those of [full size](FULL_SIZE_BYTES). Such a path cannot carry a stream,
//! although each ping is acknowledged. So only some acknowledgements count as an *answer*, that is, as evidence of a
//! working path. A full-size packet is *awaited* from when it is sent until the peer acknowledges any full-size packet.
//!
//! | acknowledged packet | answer? |
//! |---|---|
//! | a full-size one | yes |
//! | a small one, while no full-size packet is awaited | yes |
//! | a small one that was sent before the awaited full-size packets | yes: those may only be waiting in a long queue |
//! | any other small one | no |
//!
//! The sending code and the congestion controller record packets in [`FullSizePackets`]. The detection of silent peers
//! (`driver/silence.rs`) reads the result through [`AckWatch`]. Its *probes* are pings, which it can pad to full size.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use quinn::congestion::Controller;

use super::{Signals, signals};
use crate::session::FULL_SIZE_BYTES;

/// The most padded probes that are remembered. A silent path gets two each second.
const PADDED_PROBES_MAX: usize = 32;

/// The full-size packets that are *awaited*: those that were sent since a full-size packet was last acknowledged.
///
/// The acknowledgement of any full-size packet ends the wait for all of them.
///
/// The driver and the congestion controller both reach this through the shared [`Signals`], and so have only `&self`.
/// That is the reason for the atomics and the mutex: they are never used concurrently.
#[derive(Debug, Default)]
pub(super) struct FullSizePackets {
    /// Whether any packet is awaited. With this flag, most packets do not need the lock of `awaited`.
    is_awaited: AtomicBool,
    awaited: Mutex<Awaited>,
    /// Whether a small packet that was sent before all awaited ones has been acknowledged. [`AckWatch::take`] clears
    /// it.
    has_earlier_answer: AtomicBool,
}

/// When the awaited packets were sent.
#[derive(Debug, Default)]
struct Awaited {
    /// When the first of them was sent.
    first_sent: Option<Instant>,
    /// When the padded probes were sent. quinn-proto reports an acknowledged probe with its size before the padding, so
    /// only the time of sending identifies it as full-size.
    padded_probes: VecDeque<Instant>,
}

impl FullSizePackets {
    /// Records a packet that was sent. The first full-size one begins the wait, and other packets change nothing.
    pub(super) fn sent(&self, now: Instant, bytes: usize) {
        if bytes >= FULL_SIZE_BYTES && !self.is_awaited() {
            self.is_awaited.store(true, Ordering::Relaxed);
            self.awaited().first_sent = Some(now);
        }
    }

    /// Records the acknowledgement of a packet of size `bytes` that was sent at the time `sent`.
    pub(super) fn acknowledged(&self, sent: Instant, bytes: u64) {
        if !self.is_awaited() {
            return;
        }
        if bytes >= FULL_SIZE_BYTES as u64 || self.awaited().padded_probes.contains(&sent) {
            self.clear();
        } else if self.awaited().first_sent.is_some_and(|first| sent < first) {
            self.has_earlier_answer.store(true, Ordering::Relaxed);
        }
    }

    fn is_awaited(&self) -> bool {
        self.is_awaited.load(Ordering::Relaxed)
    }

    fn clear(&self) {
        self.is_awaited.store(false, Ordering::Relaxed);
        *self.awaited() = Awaited::default();
    }

    /// Locks the state. All callers hold the lock of the connection, so this never waits.
    fn awaited(&self) -> MutexGuard<'_, Awaited> {
        self.awaited.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What the peer has acknowledged since the last call of [`AckWatch::take`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Acknowledged {
    /// No new packet.
    Nothing,
    /// New packets, but a full-size one is still missing.
    OnlySmall,
    /// A packet that shows that the path works.
    Answer,
}

/// Follows the acknowledgements of a connection, without an allocation for each packet.
///
/// Create it with [`Self::of`], and call [`Self::take`] after packets have arrived. It watches only the controller from
/// which it was created. quinn-proto builds another controller when the peer moves to a new IP address, and that one
/// needs a new watch.
pub(crate) struct AckWatch {
    /// The state shared with the controller. `None` over TCP, that is, for a WebSocket connection.
    signals: Option<Arc<Signals>>,
    /// The number of ACK frames that the controller had counted at the last [`Self::take`].
    seen: u64,
}

impl AckWatch {
    /// Begins to watch `controller`. Earlier acknowledgements do not count. [`signals`] gets the shared state by
    /// downcasting a clone of the controller, which allocates.
    pub(crate) fn of(controller: &dyn Controller) -> Self {
        let signals = signals(controller);
        let mut watch = Self { signals, seen: 0 };
        watch.take();
        watch
    }

    /// Returns what the peer has acknowledged since the last call.
    ///
    /// Call it only after a packet has arrived, because over TCP it always returns [`Acknowledged::Answer`]. There, the
    /// arrival itself shows that the path works: TCP stops delivering when its own acknowledgements are lost. If a
    /// middlebox stalls only the other direction, the peer notices that, and gives the WebSocket up.
    pub(crate) fn take(&mut self) -> Acknowledged {
        let Some(signals) = &self.signals else {
            return Acknowledged::Answer;
        };

        let count = signals.acknowledgements.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.seen, count) == count {
            return Acknowledged::Nothing;
        }

        let full_size = &signals.full_size;
        let has_earlier_answer = full_size.has_earlier_answer.swap(false, Ordering::Relaxed);
        if full_size.is_awaited() && !has_earlier_answer {
            Acknowledged::OnlySmall
        } else {
            Acknowledged::Answer
        }
    }

    /// Returns whether the size of a packet can decide its delivery. Over TCP, it cannot.
    pub(crate) fn depends_on_size(&self) -> bool {
        self.signals.is_some()
    }

    /// Returns whether a full-size packet is awaited. A probe that is sent now must then be padded, because the
    /// acknowledgement of a small one would be no answer.
    pub(crate) fn awaits_full_size(&self) -> bool {
        let signals = self.signals.as_ref();
        signals.is_some_and(|signals| signals.full_size.is_awaited())
    }

    /// Accepts any acknowledgement again, until the next full-size packet.
    ///
    /// The driver calls this after the handshake. Its full-size datagrams were acknowledged as several small packets,
    /// so they would otherwise stay awaited.
    pub(crate) fn forget_full_size(&self) {
        if let Some(signals) = &self.signals {
            signals.full_size.clear();
        }
    }

    /// Records a probe that was sent. `bytes` is its size including the padding. A small probe needs no record.
    pub(crate) fn probed(&self, now: Instant, bytes: usize) {
        let Some(signals) = self.signals.as_ref().filter(|_| bytes >= FULL_SIZE_BYTES) else {
            return;
        };
        signals.full_size.sent(now, bytes);

        let probes = &mut signals.full_size.awaited().padded_probes;
        if probes.len() == PADDED_PROBES_MAX {
            probes.pop_front();
        }
        probes.push_back(now);
        debug_assert!(probes.len() <= PADDED_PROBES_MAX);
    }
}
