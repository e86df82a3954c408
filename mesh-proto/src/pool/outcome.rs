//! Handles the driver's reports to the [pool](super): a connection attempt was answered or has failed, or a connection
//! has ended.
//!
//! Each outcome updates the [tracker](crate::tracker). There, a *lease* identifies an attempt and then its connection.
//! A lease *claims* a proxy while it is the one connection to that proxy. A proxy is *desired* if it is alive and of
//! the newest generation (rollout).
//!
//! Each outcome also starts or ends a backoff. Which one depends on the kind of the attempt:
//!
//! | attempt | value in `Pool::attempts` | backoff |
//! |---|---|---|
//! | *directed* to one proxy | the proxy's name | the cooldown of that proxy |
//! | to a configured address | `None` | `configured_failures` after a failure, `duplicates` after a duplicate |
//!
//! A configured address is often a load balancer, and may lead to any proxy. An attempt to it is a *duplicate* if it
//! reaches a proxy that is already connected or is not needed.
//!
//! Either kind of attempt can belong to a [move](super::rebalance): one extra attempt, to replace a working connection
//! by one to a proxy that this agent ranks higher.

use std::time::Duration;

use crate::time::Time;
use crate::tracker::LeaseId;

use super::{JitterSource, Pool, PooledConnection, ReachedProxy, Verdict};

impl Pool {
    /// Handles the answer of the proxy `reached` to an attempt, and returns whether to keep the connection.
    ///
    /// It is not kept if the attempt is unknown, or if the proxy is already connected, is not needed, or is not one
    /// that the attempt [accepts](Pool::accepts).
    pub fn connected(
        &mut self,
        now: Time,
        lease: LeaseId,
        reached: ReachedProxy,
        jitter: &mut dyn JitterSource,
    ) -> Verdict {
        let Some(intended_proxy) = self.attempts.remove(&lease) else {
            return Verdict::Duplicate;
        };

        let has_other_connections = self.in_use().next().is_some();
        let proxy = reached.proxy.clone();
        self.supersede(&reached);
        let is_move = self.is_move(lease);
        let is_accepted = self.accepts(lease, &proxy);
        let connection = PooledConnection {
            // `record_reached` updates the list of known proxies, and returns whether this one is listed as draining.
            draining: self.record_reached(now, &reached),
            reached,
            since: now,
            rtt: Duration::ZERO,
            via_configured_address: intended_proxy.is_none(),
            settled: false,
            released: false,
            is_replaced: false,
            spread: Duration::ZERO,
        };

        let is_claimed = is_accepted && self.tracker.claim(lease, &[proxy.as_str()]);
        if is_claimed {
            self.connections.insert(lease, connection);
        }
        // Reject the connection if it got no claim, or if its proxy is not desired and there are enough other
        // connections.
        if !is_claimed || self.is_superfluous(lease) {
            self.tracker.release(lease);
            self.connections.remove(&lease);
            match intended_proxy {
                // The intended proxy is still not connected, and would otherwise be tried again at once.
                Some(intended) if !self.is_connected(&intended) => {
                    self.cool_down(now, &intended, jitter);
                }
                None if !is_move => self.configured_duplicate(now, jitter),
                // A connected proxy is not tried again, and a move has waits of its own.
                Some(_) | None => {}
            }
            if is_move {
                self.move_failed(now);
            }
            self.assert_invariants();
            return Verdict::Duplicate;
        }

        self.forget_lost(&proxy);
        if !has_other_connections {
            self.first_connection_restored(now, jitter);
        }
        if is_move {
            self.move_connected();
        }
        if let Some(known) = self.members.get_mut(&proxy) {
            // `lift` ends the wait, but keeps the count of failures until the connection has lasted a few seconds.
            known.cooldown.lift();
            // Only a directed attempt shows that the advertised addresses work.
            known.is_unreachable &= intended_proxy.is_none();
        }
        match intended_proxy {
            // Another proxy has answered at the address of the intended one.
            Some(intended) if intended != proxy => self.cool_down(now, &intended, jitter),
            Some(_) => {}
            None => {
                self.configured_failures.lift();
                if self.is_desired(&proxy) {
                    // The address has led to a desired proxy that had no connection. Reset the backoff for duplicates,
                    // and `misses`, which counts the duplicates in a row.
                    self.duplicates.reset();
                    self.misses = Some(0);
                    if has_other_connections {
                        // The agent is reachable already, so its next attempt there can wait for the *spread*, the time
                        // over which the proxies want a fleet's attempts to arrive. This attempt was no duplicate:
                        // `duplicates` only serves as the timer.
                        self.duplicates.wait_until(now + self.spread);
                    }
                } else if has_other_connections {
                    // The connection is kept, but a desired proxy is still missing, so the address waits as after a
                    // duplicate.
                    self.configured_duplicate(now, jitter);
                }
            }
        }
        self.assert_invariants();
        Verdict::Keep
    }

    /// Handles a failed attempt.
    pub fn failed(&mut self, now: Time, lease: LeaseId, jitter: &mut dyn JitterSource) {
        self.ended(now, lease, jitter);
    }

    /// Handles the end of a connection, whatever the cause.
    pub fn closed(&mut self, now: Time, lease: LeaseId, jitter: &mut dyn JitterSource) {
        self.ended(now, lease, jitter);
    }

    /// Handles the end of an attempt or of a connection.
    ///
    /// The state of the lease shows which one it was, so that a driver that confuses them because of a race neither
    /// leaks a lease nor skips a wait.
    fn ended(&mut self, now: Time, lease: LeaseId, jitter: &mut dyn JitterSource) {
        // The waits below depend on whether the connection has *settled*, that is, has lasted a few seconds.
        self.mark_settled(now);
        let was_claimed = self.tracker.claimed_by(lease).is_some();
        self.tracker.release(lease);

        if self.attempts.contains_key(&lease) {
            self.repeat_first_attempt(now, jitter);
        }
        match self.attempts.remove(&lease) {
            // A directed attempt has failed.
            Some(Some(proxy)) => {
                if let Some(known) = self.members.get_mut(&proxy) {
                    known.is_unreachable = true;
                }
                self.cool_down(now, &proxy, jitter);
            }
            // An attempt to a configured address has failed. A move starts no backoff here, because that would also
            // delay the attempts that replace a lost connection.
            Some(None) if !self.is_move(lease) => self.configured_failed(now, jitter),
            Some(None) | None => {}
        }
        if self.is_move(lease) {
            self.move_failed(now);
        }

        // A *silent* connection is one whose packets are no longer acknowledged. The pool already treats it as lost, so
        // no backoff starts now. `record_lost` remembers the proxy, so that the pool can test later whether it answers
        // again. `record_setback` delays moves to it.
        if let Some(connection) = self.silent.remove(&lease) {
            self.record_lost(now, &connection);
            let reached = &connection.reached;
            self.record_setback(now, &reached.proxy, reached.generation);
        }

        // A connection without a claim was released, or replaced by a newer start: its end is not a loss.
        if let Some(connection) = self.connections.remove(&lease)
            && was_claimed
        {
            self.connection_lost(now, &connection, jitter);
            self.record_lost(now, &connection);
            let reached = &connection.reached;
            self.record_setback(now, &reached.proxy, reached.generation);
        }
        self.assert_invariants();
    }

    /// Releases the claims of connections to earlier starts of the same proxy, which must be dead.
    fn supersede(&mut self, reached: &ReachedProxy) {
        for (lease, connection) in &self.connections {
            if connection.reached.proxy == reached.proxy && connection.reached.epoch < reached.epoch
            {
                self.tracker.release(*lease);
            }
        }
    }
}
