//! Lets the agents without any connection go first after an outage.
//!
//! The proxies announce a *spread*: a duration in which they can accept all connections of all their agents again. An
//! agent that had three connections needs only one to be reachable. So it makes one *first attempt* in the first third
//! of the spread, and its other attempts in the rest. The proxies receive attempts at the same rate throughout, and the
//! whole fleet is reachable after a third of the time.
//!
//! An agent that had one connection uses the whole spread for it.

use std::time::Duration;

use super::{JitterSource, Pool, rendezvous};
use crate::name::NodeName;
use crate::time::Time;

/// The connections that the pool would have to restore after an outage, and the time of its first attempt.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// The number of connections at the last announcement of a spread, without those to draining proxies.
    connections: u32,
    /// The highest-ranked proxy among those. The rank is a hash, so each proxy is the first choice of an equal share of
    /// its agents. If they all chose the nearest one, it would receive a multiple of its rate.
    first_choice: Option<NodeName>,
    /// When one attempt may begin ahead of `Pool::paced_until`, if the pool still has no connection then.
    first_attempt_at: Option<Time>,
}

impl Recovery {
    /// The share of `time` that belongs to the first connection.
    fn first_part(&self, time: Duration) -> Duration {
        time / self.connections.max(1)
    }
}

impl Pool {
    /// Records the connections that the announced spread is meant for.
    pub(super) fn record_connections(&mut self) {
        let proxies = || {
            self.in_use()
                .filter(|(_, connection)| !connection.draining)
                .map(|(_, connection)| &connection.reached.proxy)
        };
        let connections = u32::try_from(proxies().count()).unwrap_or(u32::MAX);
        let first_choice = proxies()
            .max_by_key(|proxy| rendezvous::rank(&self.agent, proxy))
            .cloned();
        self.recovery.connections = connections;
        self.recovery.first_choice = first_choice;
    }

    /// Whether the pool had several connections, and has none now.
    pub(super) fn is_recovering(&self) -> bool {
        self.recovery.connections > 1 && self.in_use().next().is_none()
    }

    /// Schedules the next attempts within one spread after `start`, in place of any running wait.
    pub(super) fn spread_attempts(&mut self, start: Time, jitter: &mut dyn JitterSource) {
        let wait = jitter.up_to(self.spread);
        if self.is_recovering() {
            self.recovery.first_attempt_at = Some(start + self.recovery.first_part(wait));
            self.paced_until = start + self.behind_first_attempts(wait);
        } else {
            self.paced_until = start + wait;
        }
    }

    /// Gives a pool that is still without a connection another first attempt, because the last one has failed.
    pub(super) fn repeat_first_attempt(&mut self, now: Time, jitter: &mut dyn JitterSource) {
        let is_waiting = now < self.paced_until && self.recovery.first_attempt_at.is_none();
        if is_waiting && self.is_recovering() {
            let wait = jitter.up_to(self.recovery.first_part(self.spread));
            self.recovery.first_attempt_at = Some(now + wait);
        }
    }

    /// Delays further attempts, because the first connection is back. A long outage has outlasted the wait of
    /// [`Self::spread_attempts`], and other agents may still have no connection.
    pub(super) fn first_connection_restored(&mut self, now: Time, jitter: &mut dyn JitterSource) {
        self.recovery.first_attempt_at = None;
        if self.recovery.connections > 1 && self.paced_until <= now {
            self.paced_until = now + self.behind_first_attempts(jitter.up_to(self.spread));
        }
    }

    /// When the first attempt may begin, if one is planned.
    pub(super) fn first_attempt_at(&self) -> Option<Time> {
        self.recovery
            .first_attempt_at
            .filter(|_| self.is_recovering())
    }

    /// Records that an attempt has begun, so that the next one waits.
    pub(super) fn end_first_attempt_wait(&mut self) {
        self.recovery.first_attempt_at = None;
    }

    /// Whether the planned first attempt prefers `proxy`.
    pub(super) fn is_first_choice(&self, proxy: &NodeName) -> bool {
        self.first_attempt_at().is_some() && self.recovery.first_choice.as_ref() == Some(proxy)
    }

    /// Maps a `wait` within the spread to the part of the spread that follows the first attempts of the fleet.
    fn behind_first_attempts(&self, wait: Duration) -> Duration {
        self.recovery.first_part(self.spread) + (wait - self.recovery.first_part(wait))
    }
}
