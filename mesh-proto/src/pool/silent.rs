//! How the pool handles connections whose paths are [silent](crate::silence): open, but without answers to probes.
//!
//! Waiting for the idle timeout would leave the agent unreachable for long. The pool therefore replaces a silent
//! connection as though it were lost, and takes it back if it answers again.
//!
//! A failed proxy silences all its agents at once, and they must not all reconnect at once. The proxies therefore
//! announce a *spread*: with a spread of 10 s, each agent waits a random time of up to 10 s. It does so by setting
//! `paced_until`, before which the pool starts no connection attempt. An agent without any connection
//! [goes first](super::recovery).
//!
//! | term | meaning |
//! |---|---|
//! | *lease* | identifies an attempt, and then its connection |
//! | *claim* | marks a connection as the one connection to its proxy, so that the pool opens no second one |
//! | *fleet* | all agents of the cluster |

use std::time::Duration;

use super::{JitterSource, Pool};
use crate::name::NodeName;
use crate::time::Time;
use crate::tracker::LeaseId;

/// The longest pause before an agent connects to a proxy that has restarted. A proxy's rate of reconnects is counted
/// over this time, so a longer pause would not lower it.
const RETURN_PAUSE_MAX: Duration = Duration::from_secs(1);

impl Pool {
    /// Handles a connection that has become [silent](crate::silence). It gives up its claim on its proxy, so that a
    /// replacement is opened. Does nothing if the connection has no claim.
    pub fn silent(&mut self, now: Time, lease: LeaseId, jitter: &mut dyn JitterSource) {
        self.mark_settled(now);
        if self.tracker.claimed_by(lease).is_none() {
            return;
        }
        let Some(connection) = self.connections.remove(&lease) else {
            return;
        };
        self.tracker.release(lease);

        if !connection.settled {
            // The connection has lasted only a few seconds. Each new one may fall silent as quickly, so this counts as
            // a failure, and the waits grow.
            self.connection_lost(now, &connection, jitter);
        } else if self.in_use().next().is_none() {
            // No connection is left, so the agent must connect soon. `pace` would keep a wait that is already running,
            // which may be longer.
            self.spread_attempts(now, jitter);
        } else if self.tracker.want() < self.tracker.desired().count() {
            // There are more proxies than wanted connections, so another proxy can replace this one.
            self.pace(now, jitter.up_to(self.spread));
        } else {
            // No other proxy can replace this one. Attempts to it retransmit their packets, and would arrive together
            // when it returns, so they get twice the spread.
            self.pace(now, jitter.up_to(self.spread.saturating_mul(2)));
        }
        self.silent.insert(lease, connection);
        self.assert_invariants();
    }

    /// Handles a connection that is no longer silent. It claims its proxy again. If another connection has claimed that
    /// proxy meanwhile, the next poll releases this one.
    pub fn answered(&mut self, now: Time, lease: LeaseId) {
        if let Some(mut connection) = self.silent.remove(&lease) {
            let proxy = connection.reached.proxy.as_str();
            connection.is_replaced = !self.tracker.reclaim(lease, proxy);
            self.connections.insert(lease, connection);
            // Surplus connections are released only some time after `view_changed`. A connection to another proxy that
            // has replaced this one therefore stays for now, in case the path fails again.
            self.view_changed = now;
            self.assert_invariants();
        }
    }

    /// Handles the stateless reset of a silent connection, which shows that its proxy has started again. Returns the
    /// attempts that the driver must abandon.
    ///
    /// The whole fleet learns this at once. The attempts that it began during the outage would all retransmit their
    /// packets in the next seconds, so each agent abandons them, and tries anew within one spread.
    pub fn reset_by_proxy(
        &mut self,
        now: Time,
        lease: LeaseId,
        jitter: &mut dyn JitterSource,
    ) -> Vec<LeaseId> {
        let Some(connection) = self.silent.get(&lease) else {
            return Vec::new();
        };

        let has_no_connection = self.in_use().next().is_none();
        if connection.draining && has_no_connection {
            // The proxy has refused connections during its drain. Those failures say nothing about its new start.
            self.configured_failures.reset();
        }
        // Abandoning the attempts costs time, so they are kept if the agent is in a hurry: streams wait for a
        // connection (`is_urgent`) and there is none, or a connected proxy is about to stop.
        if (self.is_urgent && has_no_connection) || self.in_use().any(|(_, other)| other.draining) {
            return Vec::new();
        }

        let proxy = &connection.reached.proxy;
        // Abandon the attempts that may reach this proxy: those to the proxy itself, and those to a configured address
        // (`to` is `None`), at which any proxy may answer. An attempt that only rebalances the pool (`is_move`) is
        // kept.
        let abandoned: Vec<LeaseId> = self
            .attempts
            .iter()
            .filter(|(attempt, to)| {
                !self.is_move(**attempt) && to.as_ref().is_none_or(|to| to == proxy)
            })
            .map(|(attempt, _)| *attempt)
            .collect();
        for attempt in &abandoned {
            self.attempts.remove(attempt);
            self.tracker.release(*attempt);
        }

        // Some attempts of the fleet have reached the proxy before their agents received the reset. They have used up
        // the proxy's rate of new connections, so all agents pause first.
        let pause = (self.spread / 4).min(RETURN_PAUSE_MAX);
        self.spread_attempts(now + pause, jitter);
        self.assert_invariants();
        abandoned
    }

    /// Whether the pool has a silent connection to `proxy`.
    pub(super) fn is_silent(&self, proxy: &NodeName) -> bool {
        let mut silent = self.silent.values();
        silent.any(|connection| connection.reached.proxy == *proxy)
    }
}
