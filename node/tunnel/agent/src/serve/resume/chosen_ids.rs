//! The ids that origins choose for their streams, so that a dial survives the loss of its answer.
//!
//! An origin sends its client's first bytes, the *early bytes*, before it has a ticket. If the path fails then, the
//! origin cannot know whether the target has received them. So it chooses the stream's id itself, and sends a request to
//! resume with that id. If the stream exists, it continues. Otherwise the agent may promise that no byte was delivered
//! under that id, and that none will be, even if the dial still arrives. The origin then dials again.
//!
//! The agent can promise that only while it remembers the ids to which it would not apply. Its memory is bounded, so each
//! id begins with a *prefix* from an earlier ticket. When the memory is full, the agent forgets all ids and changes the
//! prefix. An id with another prefix opens no stream, and gets no promise.

use std::collections::BTreeMap;

use mesh_proto::wire::{IdPrefix, ResumeId};

/// The most ids that are remembered. Only a failure in a stream's first round trip adds one.
const IDS_MAX: usize = 16_384;

/// Why an id that has no open stream cannot be used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// Its stream has delivered bytes, and has ended.
    Delivered,
    /// The agent has promised that it delivers nothing.
    Withdrawn,
}

/// What one process of an agent remembers of chosen ids. The table of open streams is not part of it.
#[derive(Debug)]
pub(super) struct ChosenIds {
    prefix: IdPrefix,
    used: BTreeMap<ResumeId, Fate>,
}

impl ChosenIds {
    /// `prefix` must be random, so that no other process has it.
    pub(super) const fn new(prefix: IdPrefix) -> Self {
        Self {
            prefix,
            used: BTreeMap::new(),
        }
    }

    pub(super) const fn prefix(&self) -> IdPrefix {
        self.prefix
    }

    /// Returns whether a new stream may have this id.
    pub(super) fn is_free(&self, id: ResumeId) -> bool {
        id.0.starts_with(&self.prefix) && !self.used.contains_key(&id)
    }

    /// Records the end of a stream that has delivered bytes, if its origin may still ask about them, or if a copy of its
    /// dial may still arrive with them.
    pub(super) fn record_delivery(&mut self, id: ResumeId) {
        self.record(id, Fate::Delivered);
    }

    /// Returns whether no byte was delivered under this id, which has no open stream. If so, none will be.
    ///
    /// The result is meaningful only to an origin that has had no answer: the streams of all others leave no record.
    pub(super) fn withdraw(&mut self, id: ResumeId) -> bool {
        let is_undelivered = self.is_free(id) || self.used.get(&id) == Some(&Fate::Withdrawn);
        self.record(id, Fate::Withdrawn);
        is_undelivered
    }

    fn record(&mut self, id: ResumeId, fate: Fate) {
        if self.is_free(id) {
            self.used.insert(id, fate);
        }
        if self.used.len() > IDS_MAX {
            let next = u64::from_be_bytes(self.prefix).wrapping_add(1);
            *self = Self::new(next.to_be_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFIX: IdPrefix = [7; 8];

    fn id(number: usize) -> ResumeId {
        ResumeId((number as u128).to_be_bytes()).with_prefix(PREFIX)
    }

    #[test]
    fn an_id_is_either_delivered_or_withdrawn() {
        let mut ids = ChosenIds::new(PREFIX);
        assert!(ids.is_free(id(1)) && ids.is_free(id(2)));

        ids.record_delivery(id(1));
        // The answer to a request can be lost too.
        for _ in 0..2 {
            assert!(!ids.withdraw(id(1)));
            assert!(ids.withdraw(id(2)));
            assert!(!ids.is_free(id(1)) && !ids.is_free(id(2)));
        }
    }

    #[test]
    fn a_forgotten_id_is_neither_used_nor_withdrawn() {
        let mut ids = ChosenIds::new(PREFIX);
        ids.record_delivery(id(0));
        for number in 1..=IDS_MAX {
            assert!(ids.withdraw(id(number)));
        }

        assert!(ids.used.is_empty());
        assert!(!ids.withdraw(id(0)));
        assert!(!ids.is_free(id(1)));
        assert!(ids.is_free(id(1).with_prefix(ids.prefix())));
    }
}
