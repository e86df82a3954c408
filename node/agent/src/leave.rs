//! When a leaving agent accepts dials: until the streams that were open before have ended, or its deadline is near.

use std::time::Duration;

use mesh_io::clock::whole_ms;
use mesh_proto::wire::Leaving;
use tokio::time::Instant;

/// How long before its deadline an agent stops accepting dials, so that short requests can complete.
const LAST_DIALS_BEFORE: Duration = Duration::from_secs(1);

/// The notification that a leaving agent sends to its proxies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leave {
    /// When the remaining streams are cut; `None` if they may continue without a limit.
    pub(crate) until: Option<Instant>,
    /// The agent still accepts dials. Proxies only dial it if no other process of its name is connected.
    pub(crate) accepts_dials: bool,
}

impl Leave {
    /// Leaves a connection that another one has replaced. Its streams continue.
    pub(super) const REPLACED: Self = Self {
        until: None,
        accepts_dials: false,
    };

    /// Leaves without accepting further dials.
    pub(crate) fn at_once(until: Instant) -> Self {
        Self {
            until: Some(until),
            accepts_dials: false,
        }
    }

    /// Returns whether a proxy that received `sent` must be notified again.
    pub(super) fn changes(self, sent: Option<Self>) -> bool {
        sent.is_none_or(|sent| sent.accepts_dials && !self.accepts_dials)
    }

    pub(super) fn frame(self, now: Instant) -> Leaving {
        let left = self
            .until
            .map_or(Duration::MAX, |until| until.saturating_duration_since(now));
        let deadline_ms = whole_ms(left);
        if self.accepts_dials {
            return Leaving::accepting_dials(deadline_ms);
        }
        Leaving {
            deadline_ms,
            ext: Vec::new(),
        }
    }
}

/// Returns how long a leaving agent accepts dials: until one second before the deadline, or for nine tenths of a short
/// deadline.
pub(super) fn accepts_dials_for(deadline: Duration) -> Duration {
    deadline - LAST_DIALS_BEFORE.min(deadline / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dials_end_shortly_before_the_deadline() {
        for (deadline_ms, accepts_ms) in [
            (0, 0),
            (200, 180),
            (5_000, 4_500),
            (10_000, 9_000),
            (30_000, 29_000),
            (86_400_000, 86_399_000),
        ] {
            let accepts = accepts_dials_for(Duration::from_millis(deadline_ms));
            assert_eq!(accepts.as_millis(), accepts_ms, "of {deadline_ms} ms");
        }
    }

    #[test]
    fn proxies_are_notified_once_of_each_step() {
        let until = Instant::now();
        let accepting = Leave {
            until: Some(until),
            accepts_dials: true,
        };
        let at_once = Leave::at_once(until);
        for (sent, next, is_notified) in [
            (None, accepting, true),
            (None, at_once, true),
            (Some(accepting), accepting, false),
            (Some(accepting), at_once, true),
            (Some(at_once), at_once, false),
            // A connection that is being released is not used again.
            (Some(at_once), accepting, false),
        ] {
            assert_eq!(next.changes(sent), is_notified, "{next:?} after {sent:?}");
        }
    }
}
