//! Chooses the next connection to release. Each poll of the [pool](super) tries [`Pool::poll_release`] first.
//!
//! A released connection is closed after its last stream. The agent must stay reachable, so a working connection is
//! released only when its replacement is open. [`ReleaseReason`] lists the cases, in the order in which they are tried.
//!
//! | term | meaning |
//! |---|---|
//! | *in use* | a connection that is not released |
//! | *settled* | a connection that has been open for a few seconds |
//! | *generation* | the rollout number of a *group*, which is one deployment of proxies |
//! | *desired* | a proxy that is alive and has the newest generation of its group |
//! | *wanted* | the number of connections to keep: one per desired proxy, up to the configured count if there is one |
//! | *claim* | the [tracker](crate::tracker)'s record of which connection is the agent's one connection to a proxy |
//! | *lease* | the tracker's permit for one connection. Its id identifies the connection |
//! | *move* | one connection more than wanted, which the pool opens to [rebalance](super::rebalance) |

use std::collections::{BTreeMap, BTreeSet};

use crate::labels;
use crate::name::{Generation, Group, NodeName};
use crate::time::Time;
use crate::tracker::LeaseId;

use super::{Action, Pool, PooledConnection};

labels! {
    /// Why a connection is released. The driver notifies the proxy, and closes the connection after its last stream.
    /// Streams that outlast `drain_deadline` are cut, unless the reason is [`Self::Surplus`].
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum ReleaseReason {
        /// The agent has a connection to a newer start of the same proxy, so this one is dead.
        Stale = "stale",
        /// Its proxy is draining and has been replaced.
        Drained = "drained",
        /// A newer generation has replaced its proxy's.
        OldGeneration = "old_generation",
        /// The connection is not needed, in one of two cases:
        ///
        /// - There are more connections than wanted, and this is the slowest. A pool that rebalances releases the
        ///   lowest-ranked one instead.
        /// - The connection stopped answering and was replaced, and now answers again.
        Surplus = "surplus",
    }
}

impl Pool {
    /// Marks the next connection as released, and returns the action for the driver.
    pub(super) fn poll_release(&mut self, now: Time) -> Option<Action> {
        let (lease, why) = self.find_release(now)?;
        let connection = self.connections.get_mut(&lease)?;
        connection.released = true;

        if matches!(why, ReleaseReason::Stale | ReleaseReason::Drained) {
            // The proxy has restarted or is about to stop. Each such *setback* makes the pool wait longer before it
            // moves a connection to that proxy.
            let reached = connection.reached.clone();
            self.record_setback(now, &reached.proxy, reached.generation);
        }

        // Only connections in use claim a proxy. If this proxy is wanted again while the last streams end, the pool
        // connects to it again.
        self.tracker.release(lease);
        if why == ReleaseReason::Surplus && !self.has_moved() {
            // Restart the wait in `find_surplus`, so that surplus connections close one at a time: the remaining ones
            // may become necessary meanwhile. A move leaves only one surplus connection, and needs no wait.
            self.view_changed = now;
        }
        Some(Action::LetGo { lease, why })
    }

    /// The next connection to release, if any.
    fn find_release(&self, now: Time) -> Option<(LeaseId, ReleaseReason)> {
        self.find_stale()
            .or_else(|| self.find_drained())
            .or_else(|| self.find_old())
            .or_else(|| self.find_surplus(now))
    }

    /// Whether a new connection is unnecessary: its proxy is not a desired one, and there are enough other
    /// connections to proxies that are not draining.
    ///
    /// [`Pool::connected`] rejects such a connection at once, so it is never released.
    pub(super) fn is_superfluous(&self, lease: LeaseId) -> bool {
        let others = self
            .in_use()
            .filter(|(other, _)| *other != lease && self.tracker.claimed_by(*other).is_some())
            .filter(|(_, connection)| !connection.draining)
            .count();
        others >= self.tracker.want().max(1)
            && self
                .connected_to(lease)
                .is_some_and(|reached| !self.is_desired(&reached.proxy))
    }

    /// Finds a connection that has lost its claim: to a newer start of its proxy, or to another connection while it was
    /// [silent](crate::silence).
    fn find_stale(&self) -> Option<(LeaseId, ReleaseReason)> {
        self.in_use()
            .find(|(lease, _)| self.tracker.claimed_by(*lease).is_none())
            .map(|(lease, connection)| {
                if connection.is_replaced {
                    // It was silent, but works again. `Stale` would cut its streams at `drain_deadline`.
                    (lease, ReleaseReason::Surplus)
                } else {
                    (lease, ReleaseReason::Stale)
                }
            })
    }

    /// Finds a connection to a draining proxy, once the wanted number of other connections have settled.
    ///
    /// Normally only connections to desired proxies count. If a desired proxy has failed, or none can be reached
    /// directly, connections to live proxies of older generations count too. Those proxies are the *stand-ins*.
    fn find_drained(&self) -> Option<(LeaseId, ReleaseReason)> {
        let (lease, _) = self.in_use().find(|(_, connection)| connection.draining)?;
        let has_stand_ins = || {
            let settled = self.serving().filter(|connection| connection.settled);
            settled.count() >= self.tracker.want().max(1) && self.allows_stand_ins()
        };
        (self.has_enough_desired() || has_stand_ins()).then_some((lease, ReleaseReason::Drained))
    }

    /// Finds a connection to a proxy whose generation has been replaced by a newer one.
    fn find_old(&self) -> Option<(LeaseId, ReleaseReason)> {
        self.newest_generations()
            .into_iter()
            .find_map(|(group, newest)| {
                let is_old = |connection: &PooledConnection| {
                    connection.reached.group == *group
                        && connection.reached.generation < newest
                        && !connection.draining
                };
                let (lease, _) = self.in_use().find(|(_, connection)| is_old(connection))?;
                (self.has_taken_over(group, newest) && self.is_dispensable(lease))
                    .then_some((lease, ReleaseReason::OldGeneration))
            })
    }

    /// Finds the worst connection, if more desired proxies are connected than wanted.
    ///
    /// This waits until the known proxies and the wanted number have not changed for a while (since `view_changed`).
    /// There is no such wait if a [move](super::rebalance) has opened the extra connection (`has_moved`).
    fn find_surplus(&self, now: Time) -> Option<(LeaseId, ReleaseReason)> {
        let want = self.tracker.want();
        let is_due = self.has_moved() || now >= self.view_changed + self.limits.stable;
        if !is_due || want == 0 || self.tracker.claimed_desired() <= want {
            return None;
        }

        let desired: BTreeSet<&str> = self.tracker.desired().map(|name| &**name).collect();
        let connections = self
            .in_use()
            .filter(|(_, connection)| desired.contains(connection.reached.proxy.as_str()));
        let surplus = if self.rebalances() || self.has_moved() {
            // `ranked` begins with the best proxy, so the largest index is the worst. All connections must be settled,
            // so that a new one has shown that it works before an old one is given up.
            let ranked = self.desired_by_rank();
            let index = |proxy: &NodeName| ranked.iter().position(|name| *name == proxy);
            connections
                .max_by_key(|(_, connection)| index(&connection.reached.proxy))
                .filter(|_| self.in_use().all(|(_, connection)| connection.settled))
        } else {
            connections.max_by_key(|(lease, connection)| (connection.rtt, *lease))
        };
        surplus.map(|(lease, _)| (lease, ReleaseReason::Surplus))
    }

    /// Whether all wanted connections exist without the draining ones: settled, and to desired proxies.
    fn has_enough_desired(&self) -> bool {
        let want = self.tracker.want();
        let settled: BTreeSet<&str> = self
            .in_use()
            .filter(|(_, connection)| connection.settled && !connection.draining)
            .map(|(_, connection)| connection.reached.proxy.as_str())
            .collect();
        let desired = self.tracker.desired();
        want > 0 && desired.filter(|name| settled.contains(&***name)).count() >= want
    }

    /// Whether the wanted number of settled connections remains without that of `lease`.
    ///
    /// [`has_taken_over`](Self::has_taken_over) does not ensure this. For example, an agent wants two connections, and
    /// has one old and one new after a loss. The new generation has taken over, but both connections are needed.
    fn is_dispensable(&self, lease: LeaseId) -> bool {
        let others = self.in_use().filter(|(other, connection)| {
            *other != lease && connection.settled && !connection.draining
        });
        others.count() >= self.tracker.want()
    }

    /// Whether the `newest` generation of `group` has replaced the older ones. Both of these must hold:
    ///
    /// - The agent has at least as many settled connections to new proxies as it has connections to old ones.
    /// - At least as many new proxies as old ones are alive. Otherwise, agents with few connections could all end up at
    ///   a single new proxy, such as a canary.
    fn has_taken_over(&self, group: &Group, newest: Generation) -> bool {
        let mut new_settled = 0usize;
        let mut old_connected = 0usize;
        for (_, connection) in self.in_use() {
            if connection.reached.group != *group || connection.draining {
                continue;
            }
            if connection.reached.generation < newest {
                old_connected += 1;
            } else if connection.settled && connection.reached.generation == newest {
                new_settled += 1;
            }
        }

        let mut new_known = 0usize;
        let mut old_known = 0usize;
        for known in self.members.values() {
            if known.is_alive() && known.group == *group {
                if known.generation < newest {
                    old_known += 1;
                } else {
                    new_known += 1;
                }
            }
        }

        new_settled >= old_connected && new_known >= old_known
    }

    /// The highest generation of each group, among the live proxies.
    fn newest_generations(&self) -> BTreeMap<&Group, Generation> {
        let mut newest = BTreeMap::new();
        for known in self.members.values().filter(|known| known.is_alive()) {
            let generation = newest.entry(&known.group).or_insert(known.generation);
            *generation = known.generation.max(*generation);
        }
        newest
    }
}
