//! How an agent leaves a proxy: the content of its `Leaving` frames.
//!
//! If a stopping agent refused dials at once, they would fail while no other process of its name is connected. It
//! therefore leaves in two steps: first it still accepts dials, and then it refuses them. It sets
//! [`PoolContext::leaving`](crate::PoolContext::leaving) for each step, and the task of each connection sends the
//! frame.
//!
//! | occasion | accepts dials | deadline for open streams |
//! |---|---|---|
//! | the first step of a shutdown | yes | the drain deadline |
//! | the second step, or the end of a proxy's tunnel to another cluster | no | the drain deadline |
//! | the pool releases the connection to a draining or outdated proxy | no | the drain deadline |
//! | the connection was replaced, or is surplus | no | none |

use std::time::Duration;

use mesh_io::clock::whole_ms;
use mesh_proto::wire::Leaving;
use tokio::time::Instant;

/// The notification that a leaving agent sends to its proxies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leave {
    /// When the remaining streams are cut; `None` if they may continue without a limit.
    pub until: Option<Instant>,
    /// Whether the agent still accepts dials. Even then, proxies dial it only if no other process of its name is
    /// connected.
    pub accepts_dials: bool,
}

impl Leave {
    /// Leaves a connection that another one has replaced, or that is surplus. Its streams continue without a deadline.
    pub(super) const REPLACED: Self = Self {
        until: None,
        accepts_dials: false,
    };

    /// Leaves without accepting further dials. Open streams may continue until `until`.
    pub fn at_once(until: Instant) -> Self {
        Self {
            until: Some(until),
            accepts_dials: false,
        }
    }

    /// Returns whether to send this notification to a proxy that last received `sent`. A proxy gets at most two: the
    /// first one, and another when the agent stops accepting dials.
    pub(super) fn changes(self, sent: Option<Self>) -> bool {
        sent.is_none_or(|sent| sent.accepts_dials && !self.accepts_dials)
    }

    /// Returns the frame, which has the time that remains from `now`. The largest value means no deadline.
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

#[cfg(test)]
mod tests {
    use super::*;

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
