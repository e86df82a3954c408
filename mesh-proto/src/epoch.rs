//! Epochs of proxies. If a proxy name has been started twice, the start with the higher epoch is the
//! later one.
//!
//! Peers remember the epoch of a proxy for a while after it has ended, and reject a start with a lower
//! one. Each start therefore needs a higher epoch than all earlier starts of the name, including starts
//! whose epochs were lost.

use crate::wire::MemberState;

/// Returns the epoch for a start at `unix_seconds`. `stored` is the epoch of the last start, if known.
///
/// The time is above the epochs of starts that were not stored. The stored epoch plus one is above the
/// last start if the clock is behind, or if both starts were in the same second.
#[must_use]
pub fn at_start(stored: Option<u64>, unix_seconds: u64) -> u64 {
    stored
        .map_or(0, |epoch| epoch.saturating_add(1))
        .max(unix_seconds)
}

/// A later start of a proxy's own name, as reported by a peer: a start with a higher epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaterStart {
    /// Its epoch.
    pub epoch: u64,
    /// Its state, if the peer knows it.
    pub state: Option<MemberState>,
}

/// The proxy that receives the report of a later start of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receiver {
    /// Whether a peer has accepted this proxy since it started.
    pub is_accepted: bool,
    /// The time of its start in Unix seconds, according to the current clock.
    pub started: u64,
}

impl LaterStart {
    /// Returns the epoch with which the receiver replaces this start, or `None` if this start may still
    /// be running and may be the later one.
    #[must_use]
    pub fn replaced_by(self, receiver: Receiver) -> Option<u64> {
        let has_ended = matches!(self.state, Some(MemberState::Left | MemberState::Down));
        // The clock was set after the receiver started: the receiver is the later start.
        let is_earlier = !receiver.is_accepted && self.epoch < receiver.started;
        (has_ended || is_earlier).then(|| at_start(Some(self.epoch), receiver.started))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_750_000_000;

    #[test]
    fn a_start_exceeds_the_stored_epoch_and_the_time() {
        for (case, stored, unix_seconds, epoch) in [
            ("first start", None, NOW, NOW),
            ("first start without a clock", None, 0, 0),
            ("counted by the first release", Some(41), NOW, NOW),
            ("restored from an old backup", Some(NOW - 90_000), NOW, NOW),
            ("second start in one second", Some(NOW), NOW, NOW + 1),
            ("clock behind", Some(NOW), 30, NOW + 1),
            ("nothing above it", Some(u64::MAX), NOW, u64::MAX),
        ] {
            assert_eq!(at_start(stored, unix_seconds), epoch, "{case}");
        }
    }

    #[test]
    fn a_later_start_is_replaced_once_it_has_ended() {
        use MemberState::{Alive, Down, Draining, Left, Other, Suspect};
        let fresh = |started| Receiver {
            is_accepted: false,
            started,
        };
        let accepted = |started| Receiver {
            is_accepted: true,
            ..fresh(started)
        };
        let above = Some(NOW + 1);
        for (state, receiver, epoch) in [
            // Peers know that it has ended.
            (Some(Down), accepted(NOW - 60), above),
            (Some(Left), accepted(NOW - 60), above),
            (Some(Down), fresh(30), above),
            // It may be running.
            (Some(Alive), fresh(30), None),
            (None, fresh(30), None),
            (Some(Suspect), fresh(30), None),
            (Some(Draining), fresh(30), None),
            (Some(Other(9)), fresh(30), None),
            (Some(Alive), fresh(NOW - 60), None),
            // It started first: the clock was set since the receiver started.
            (Some(Alive), fresh(NOW + 5), Some(NOW + 5)),
            (Some(Alive), accepted(NOW + 5), None),
        ] {
            let later = LaterStart { epoch: NOW, state };
            assert_eq!(
                later.replaced_by(receiver),
                epoch,
                "{state:?}, {receiver:?}"
            );
        }
    }
}
