//! The output that waits for [`Membership::poll`](super::Membership::poll): events first, then datagrams.
//!
//! Both queues are bounded. The oldest datagrams are dropped, and a new event replaces the pending ones that it makes
//! obsolete.

use std::collections::VecDeque;

use super::{Event, Output};
use crate::name::NodeName;

/// The maximum number of pending datagrams. If the driver does not keep up, the oldest are dropped, as a
/// network would do.
const DATAGRAMS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Outbox {
    events: VecDeque<Event>,
    datagrams: VecDeque<(NodeName, Vec<u8>)>,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty() && self.datagrams.is_empty()
    }

    /// Adds an event. An event reports that something changed, not the old value, so a newer event replaces
    /// pending ones of the same kind and name.
    pub(super) fn push_event(&mut self, event: Event) {
        self.events.retain(|pending| !event.replaces(pending));
        self.events.push_back(event);
    }

    pub(super) fn send(&mut self, to: NodeName, datagram: Vec<u8>) {
        if self.datagrams.len() == DATAGRAMS_MAX {
            self.datagrams.pop_front();
        }
        self.datagrams.push_back((to, datagram));
        debug_assert!(self.datagrams.len() <= DATAGRAMS_MAX);
    }

    pub(super) fn clear_datagrams(&mut self) {
        self.datagrams.clear();
    }

    pub(super) fn pop(&mut self) -> Option<Output> {
        if let Some(event) = self.events.pop_front() {
            return Some(Output::Event(event));
        }
        let (to, datagram) = self.datagrams.pop_front()?;
        Some(Output::Send { to, datagram })
    }
}

impl Event {
    /// Whether this event makes a `pending` one obsolete.
    ///
    /// A removal replaces all events of its member. A change does not replace a pending removal, because the driver
    /// must still drop the state of the removed member.
    fn replaces(&self, pending: &Self) -> bool {
        match (self, pending) {
            (Self::Changed(name) | Self::Removed(name), Self::Changed(other))
            | (Self::Removed(name), Self::Removed(other) | Self::Head { name: other, .. })
            | (Self::Head { name, .. }, Self::Head { name: other, .. }) => name == other,
            (Self::Renewed, Self::Renewed) | (Self::Superseded { .. }, Self::Superseded { .. }) => {
                true
            }
            _ => false,
        }
    }
}
