//! Decides for the driver which acknowledgements show that a path works.
//!
//! Some paths deliver small packets and drop those of [full size](FULL_SIZE_BYTES). They carry no stream, although
//! each ping is acknowledged. So the acknowledgement of a small packet is no *answer* if a full-size packet was sent
//! before it, and is still missing. One that was sent later may only wait in a long queue.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use quinn::congestion::Controller;

use super::{Signals, signals};
use crate::session::FULL_SIZE_BYTES;

/// The most padded probes that are remembered. A silent path gets two each second.
const PADDED_PROBES_MAX: usize = 32;

/// The full-size packets since the last one that was acknowledged.
#[derive(Debug, Default)]
pub(super) struct FullSizePackets {
    /// Whether there is one. It saves the lock for most packets.
    is_awaited: AtomicBool,
    awaited: Mutex<Awaited>,
    /// Whether a small packet that was sent before all of them has been acknowledged since the last look.
    has_earlier_answer: AtomicBool,
}

#[derive(Debug, Default)]
struct Awaited {
    first_sent: Option<Instant>,
    /// When the padded probes were sent. quinn-proto reports their size without the padding.
    padded_probes: VecDeque<Instant>,
}

impl FullSizePackets {
    /// Records a packet that was sent.
    pub(super) fn sent(&self, now: Instant, bytes: usize) {
        if bytes >= FULL_SIZE_BYTES && !self.is_awaited() {
            self.is_awaited.store(true, Ordering::Relaxed);
            self.awaited().first_sent = Some(now);
        }
    }

    /// Records the acknowledgement of a packet that was `sent` with these `bytes`.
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

    /// Only used under the lock of the connection, so it never waits.
    fn awaited(&self) -> MutexGuard<'_, Awaited> {
        self.awaited.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What the peer has acknowledged since the last look.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Acknowledged {
    Nothing,
    /// New packets, but a full-size one is still missing.
    OnlySmall,
    Answer,
}

/// Follows the acknowledgements without an allocation for each packet. It sees only one controller, and quinn-proto
/// builds another one when the peer moves to a new IP address.
pub(crate) struct AckWatch {
    /// `None` over TCP.
    signals: Option<Arc<Signals>>,
    seen: u64,
}

impl AckWatch {
    pub(crate) fn of(controller: &dyn Controller) -> Self {
        let signals = signals(controller);
        let mut watch = Self { signals, seen: 0 };
        watch.take();
        watch
    }

    /// Over TCP, each packet is an answer, because TCP stops delivering when its own acknowledgements are lost.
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

    /// Returns whether only a full-size packet can get an answer.
    pub(crate) fn awaits_full_size(&self) -> bool {
        let signals = self.signals.as_ref();
        signals.is_some_and(|signals| signals.full_size.is_awaited())
    }

    /// Accepts any acknowledgement again, until the next full-size packet.
    pub(crate) fn forget_full_size(&self) {
        if let Some(signals) = &self.signals {
            signals.full_size.clear();
        }
    }

    /// Records a probe that has these `bytes` with its padding.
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
    }
}
