//! Stores the timers of foca, the SWIM library, which has no clock of its own.
//!
//! foca requests a timer, and expects it back when it is due. [`Membership`](super::Membership) keeps it here
//! meanwhile. One timer of each kind is enough: when foca starts a timer, the previous one of that kind is obsolete.

use std::time::Duration;

use foca::Timer;

use super::engine::Id;
use crate::time::Time;

/// The kind of a timer, and its index in [`Timers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Slot {
    // Of timers that are due at the same time, `pop` returns the first in this order, which is the one that foca needs.
    Indirect,
    Probe,
    Announce,
    Gossip,
    AnnounceDown,
}

/// The pending timer of each [`Slot`], with the time at which it is due.
#[derive(Debug, Default)]
pub(super) struct Timers([Option<(Time, Timer<Id>)>; 5]);

impl Timers {
    /// Stores a timer that is due `at` this time.
    ///
    /// The timers that concern a single member, for the end of a suspicion and for the removal of a dead member, are
    /// returned instead. The [view](super::view) keeps those deadlines itself.
    pub(super) fn start(&mut self, at: Time, timer: Timer<Id>) -> Option<Timer<Id>> {
        let slot = match timer {
            Timer::SendIndirectProbe { .. } => Slot::Indirect,
            Timer::ProbeRandomMember(_) => Slot::Probe,
            Timer::PeriodicAnnounce(_) => Slot::Announce,
            Timer::PeriodicGossip(_) => Slot::Gossip,
            Timer::PeriodicAnnounceDown(_) => Slot::AnnounceDown,
            Timer::ChangeSuspectToDown { .. } | Timer::RemoveDown(_) => return Some(timer),
        };
        if let Some(entry) = self.0.get_mut(slot as usize) {
            *entry = Some((at, timer));
        }
        None
    }

    /// When the first timer is due.
    pub(super) fn next(&self) -> Option<Time> {
        self.0.iter().flatten().map(|(at, _)| *at).min()
    }

    /// Removes and returns the earliest timer, if it is due at `now`.
    pub(super) fn pop(&mut self, now: Time) -> Option<Timer<Id>> {
        let due = self.next().filter(|due| *due <= now)?;
        let mut entries = self.0.iter_mut();
        let entry = entries.find(|entry| entry.as_ref().is_some_and(|(at, _)| *at == due))?;
        entry.take().map(|(_, timer)| timer)
    }

    /// Delays all timers, after this process was frozen.
    pub(super) fn postpone(&mut self, by: Duration) {
        for (at, _) in self.0.iter_mut().flatten() {
            *at = *at + by;
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}
