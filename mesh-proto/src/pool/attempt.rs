//! Chooses the next connection attempt of the [pool](super), and starts the waits after failures.
//!
//! | term | meaning |
//! |---|---|
//! | *directed* attempt | an attempt to connect to one known proxy, at the addresses that it advertises |
//! | *configured* address | an address from the agent's config. It may be a load balancer, so any proxy may answer |
//! | *desired* proxy | a live proxy of the newest *generation*, that is, of the latest rollout |
//! | *stand-in* | a proxy of an older generation, which is tried while a desired one is unreachable |
//! | *lease* | the permission for one more attempt, from the [tracker](crate::tracker) |
//! | *in use* | a connection that the pool has not *released*, that is, left open only for its remaining streams |
//! | *spread* | the time over which the proxies want the attempts of all their agents, the *fleet*, to arrive |
//!
//! Each poll calls [`Pool::poll_attempt`], which chooses a destination, and then requests a lease. The order is:
//!
//! 1. A proxy whose last attempt has not failed.
//! 2. A configured address. It comes first if many proxies are unreachable.
//! 3. A proxy whose last attempt has failed, once its wait has ended.
//!
//! An agent that reaches proxies only through a load balancer must try it until the balancer happens to select a
//! missing proxy. This is a *discovery*. An attempt that reaches no additional proxy is a *duplicate*, or *miss*.
//! Misses are expected during a discovery, so they do not make the waits grow.
//!
//! The *driver*, which does the pool's I/O, may add a configured address to a directed attempt
//! ([`Pool::take_fallback`]). The handlers of failures, in `outcome.rs` and `silent.rs`, start the waits through the
//! functions at the end of this file.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use crate::name::NodeName;
use crate::time::Time;
use crate::tracker::LeaseId;

use super::cooldown::{DelayBounds, JitterSource};
use super::member::KnownProxy;
use super::{Action, AttemptDestination, Pool, PooledConnection, rendezvous};

/// A discovery ends when a load balancer that chooses at random would cause so many misses in a row with less than this
/// probability. For example, with one of two proxies connected, it ends after 14 misses.
const MISSES_CHANCE_MIN: f64 = 1e-4;

/// The maximum number of misses in a row of one discovery.
const MISSES_MAX: u8 = 64;

/// During a discovery, proxies that have failed are not tried if the wait for the load balancer ends within this time.
const DISCOVERY_WAIT_MAX: Duration = Duration::from_secs(2);

/// The most configured addresses that an attempt tries beside its own.
const ALTERNATIVES_MAX: usize = 3;

/// A proxy that could be tried.
type Candidate<'a> = (&'a NodeName, &'a KnownProxy);

impl Pool {
    /// The next attempt, if one more connection is wanted and a proxy or address may be tried.
    pub(super) fn poll_attempt(&mut self, now: Time) -> Option<Action> {
        let is_first_due = self.first_attempt_at().is_some_and(|at| at <= now);
        if now < self.paced_until && !is_first_due {
            return None;
        }
        let destination = self.choose_destination(now)?;
        let lease = if self.is_connecting_for_move() {
            // To rebalance, the pool is making an extra attempt, a *move*, which holds a lease. Allow one more lease,
            // so that a slow move does not delay the replacement of a lost connection.
            self.acquire_one_more(now)?
        } else {
            self.tracker.acquire(now)?
        };
        self.end_first_attempt_wait();
        Some(self.begin_attempt(lease, destination))
    }

    /// Returns a *fallback* for the directed attempt of `lease`: a configured address to try beside the advertised
    /// ones, at which any proxy may answer.
    ///
    /// The advertised addresses may all be out of reach. An attempt gets a fallback only while no connection works, and
    /// only one attempt has one at a time.
    pub fn take_fallback(&mut self, lease: LeaseId) -> Option<String> {
        let is_taken = self
            .fallback
            .is_some_and(|attempt| self.attempts.contains_key(&attempt));
        // `attempts` has `None` for an attempt that already goes to a configured address, and so needs no fallback.
        if is_taken || self.attempts.get(&lease)?.is_none() || self.in_use().next().is_some() {
            return None;
        }

        let address = self.addresses.get(self.next_address)?.clone();
        self.next_address = (self.next_address + 1) % self.addresses.len();
        // An address that a proxy advertises gets directed attempts of its own.
        if self
            .members
            .values()
            .any(|known| known.addresses.contains(&address))
        {
            return None;
        }

        self.fallback = Some(lease);
        Some(address)
    }

    /// Returns *alternatives* for the attempt to a configured address that has just begun: the next configured
    /// addresses, so that a dead one does not cost its whole timeout.
    ///
    /// There are none once a proxy is known. Directed attempts then run in parallel, at the rate that the proxies have
    /// requested.
    pub fn alternatives(&self) -> Vec<String> {
        if !self.members.is_empty() {
            return Vec::new();
        }
        let count = ALTERNATIVES_MAX.min(self.addresses.len().saturating_sub(1));
        let following = self.addresses.iter().cycle().skip(self.next_address);
        following.take(count).cloned().collect()
    }

    /// Turns a directed attempt into one to a configured address, because its fallback has answered first.
    ///
    /// The intended proxy then counts as unreachable. Does nothing for an attempt that is not directed.
    #[doc(hidden)]
    pub fn fallback_answered(&mut self, lease: LeaseId) {
        let proxy = self.attempts.get_mut(&lease).and_then(Option::take);
        if let Some(known) = proxy.and_then(|proxy| self.members.get_mut(&proxy)) {
            known.is_unreachable = true;
        }
    }

    /// Whether a discovery is in progress: the agent reaches its proxies only through a load balancer, and chance can
    /// still explain why that has not selected a missing proxy.
    fn is_discovering(&self) -> bool {
        let count = |proxies| f64::from(u32::try_from(proxies).unwrap_or(u32::MAX));
        // The chance that a balancer that chooses at random selects a connected proxy, which the tracker calls claimed.
        let miss_chance =
            count(self.tracker.claimed_desired()) / count(self.tracker.desired().count().max(1));
        let is_plausible =
            |misses| misses < MISSES_MAX && miss_chance.powi(i32::from(misses)) > MISSES_CHANCE_MIN;
        // Three conditions: a proxy is connected, so that an attempt can miss; no failed attempt has ended the
        // discovery by setting `misses` to `None`; and the agent depends on a load balancer (`search_attempts() > 0`).
        miss_chance > 0.0 && self.misses.is_some_and(is_plausible) && self.search_attempts() > 0
    }

    /// Sets whether streams wait for a connection, and would end without one. While the pool has no connection, the
    /// waits after failures then do not grow.
    pub fn set_urgent(&mut self, is_urgent: bool) {
        self.is_urgent = is_urgent;
    }

    /// Requests a lease as though the connection count were one higher.
    pub(super) fn acquire_one_more(&mut self, now: Time) -> Option<LeaseId> {
        // A count of 0 already means a connection to each desired proxy. Raising it to 1 would lower the limit.
        if self.count() > 0 {
            let count = self.count().saturating_add(1);
            self.tracker.set_connection_count(count);
        }
        let lease = self.tracker.acquire(now);
        // Restore the tracker's count.
        self.set_count();
        lease
    }

    /// Records an attempt, and returns its action.
    pub(super) fn begin_attempt(&mut self, lease: LeaseId, whom: AttemptDestination) -> Action {
        let directed = match &whom {
            AttemptDestination::Directed { proxy, .. } => Some(proxy.clone()),
            AttemptDestination::Configured { .. } => {
                self.next_address = (self.next_address + 1) % self.addresses.len().max(1);
                None
            }
        };
        self.attempts.insert(lease, directed);
        Action::Connect { lease, whom }
    }

    /// Chooses the destination of the next attempt.
    fn choose_destination(&self, now: Time) -> Option<AttemptDestination> {
        if self.attempts.len() >= self.limits.parallel_attempts_max {
            return None;
        }

        let candidates = self.candidates();
        let stand_ins = self.stand_ins();
        // With `true`, these choose among the proxies whose last attempt has failed, and with `false` among the others.
        let best = |is_unreachable| self.best_of(now, &candidates, is_unreachable);
        let stand_in = |is_unreachable| self.best_of(now, &stand_ins, is_unreachable);

        let configured_at = self
            .configured_failures
            .until()
            .max(self.duplicates.until());
        let configured = || {
            // One at a time: two attempts through one load balancer may reach the same proxy.
            let is_in_progress = self.attempts.values().any(Option::is_none);
            let address = self.addresses.get(self.next_address)?;
            (!is_in_progress && now >= configured_at).then(|| AttemptDestination::Configured {
                address: address.clone(),
            })
        };

        // Proxies that have not failed normally come first. But once `parallel_attempts_max` proxies are unreachable, the
        // others probably are too, so a configured address comes first.
        let unreachable = candidates
            .iter()
            .filter(|(_, known)| known.is_unreachable)
            .count();
        // `stand_ins` is empty unless connections are missing and the desired proxies may be out of reach. If there is
        // a stand-in, it therefore comes first.
        let untried = || stand_in(false).or_else(|| best(false));
        let failed = || {
            // Behind a load balancer, the advertised addresses are probably private. An attempt to one would hold its
            // lease until the timeout, and so hold up the discovery.
            if configured_at <= now + DISCOVERY_WAIT_MAX && self.is_discovering() {
                return None;
            }
            // Of the best desired proxy and the best stand-in, choose the one whose wait ended first, so that neither
            // generation keeps the other from being tried.
            let until = |destination: &AttemptDestination| match destination {
                AttemptDestination::Directed { proxy, .. } => {
                    self.members.get(proxy).map(|known| known.cooldown.until())
                }
                AttemptDestination::Configured { .. } => None,
            };
            best(true)
                .into_iter()
                .chain(stand_in(true))
                .min_by_key(until)
        };

        if unreachable >= self.limits.parallel_attempts_max {
            configured().or_else(untried).or_else(failed)
        } else {
            untried().or_else(configured).or_else(failed)
        }
    }

    /// The desired proxies that are not connected and advertise an address.
    fn candidates(&self) -> Vec<Candidate<'_>> {
        self.tracker
            .desired()
            .filter_map(|name| self.members.get_key_value(&**name))
            .filter(|(name, known)| !self.is_connected(name) && !known.addresses.is_empty())
            .collect()
    }

    /// Whether proxies of older generations may stand in for desired ones, because one of those has failed, or none can
    /// be reached directly.
    pub(super) fn allows_stand_ins(&self) -> bool {
        let candidates = self.candidates();
        candidates.is_empty() || candidates.iter().any(|(_, known)| known.is_unreachable)
    }

    /// The proxies of older generations that may be tried for missing connections.
    fn stand_ins(&self) -> Vec<Candidate<'_>> {
        let attempted = self.attempts.values().flatten();
        let attempted = attempted.filter(|proxy| !self.is_desired(proxy));
        // No further stand-in is needed if the working connections, of any generation, and the stand-ins that are being
        // tried make up the wanted number.
        if self.serving().count() + attempted.count() >= self.tracker.want()
            || !self.allows_stand_ins()
        {
            return Vec::new();
        }
        let desired: BTreeSet<&str> = self.tracker.desired().map(|name| &**name).collect();
        self.members
            .iter()
            .filter(|(name, known)| {
                known.is_alive()
                    && !desired.contains(name.as_str())
                    && !self.is_connected(name)
                    && !known.addresses.is_empty()
            })
            .collect()
    }

    /// The best of the `candidates` that may be tried now. `is_unreachable` selects those whose last attempt has
    /// failed, or else the others.
    fn best_of(
        &self,
        now: Time,
        candidates: &[Candidate<'_>],
        is_unreachable: bool,
    ) -> Option<AttemptDestination> {
        let has_attempt = |name| self.attempts.values().flatten().any(|proxy| proxy == name);
        let tier = |name: &NodeName| self.distances.tier(name);

        // A tier is a set of about equally distant proxies, and tier 0 is the nearest. If no connection is left, a
        // whole zone may be lost, and each attempt to it would prolong the outage. Tiers with a failed proxy therefore
        // come last.
        let has_no_connection = self.in_use().next().is_none();
        let failed_tiers: BTreeSet<usize> = candidates
            .iter()
            .filter(|(_, known)| has_no_connection && known.is_unreachable)
            .map(|(name, _)| tier(name))
            .collect();
        // Of two or more connections, the last one is reserved for a far proxy, in case the near ones fail together.
        let wants_far = candidates.iter().any(|(name, _)| tier(name) > 0) && self.lacks_only_far();
        candidates
            .iter()
            .filter(|(name, known)| {
                known.is_unreachable == is_unreachable
                    && known.cooldown.until() <= now
                    && !has_attempt(*name)
            })
            .max_by_key(|(name, _)| {
                // The criteria, the most important first. A proxy whose connection is silent probably will not answer
                // an attempt either. The rank is a hash of both names, which spreads a fleet evenly. The name only
                // breaks ties.
                (
                    !self.is_silent(name),
                    !failed_tiers.contains(&tier(name)),
                    self.is_first_choice(name),
                    wants_far && tier(name) > 0,
                    Reverse(tier(name)),
                    rendezvous::rank(&self.agent, name),
                    *name,
                )
            })
            .map(|(name, known)| AttemptDestination::Directed {
                proxy: (*name).clone(),
                addresses: known.addresses.clone(),
            })
    }

    /// Delays all attempts by `wait`. A wait that has already begun is not extended: repeated losses would otherwise
    /// keep the agent from connecting.
    pub(super) fn pace(&mut self, now: Time, wait: Duration) {
        if self.paced_until <= now {
            self.paced_until = now + wait;
        }
    }

    /// Starts the wait for a proxy after a failed attempt.
    pub(super) fn cool_down(&mut self, now: Time, proxy: &NodeName, jitter: &mut dyn JitterSource) {
        let delays = self.failure_delays().at_least_twice(self.spread);
        if let Some(known) = self.members.get_mut(proxy) {
            known.cooldown.fail(now, delays, jitter);
        }
    }

    /// Starts the waits after a connection has ended without being released. The network may have been
    /// interrupted, or the proxy may have stopped; in both cases a fleet must not reconnect all at once.
    ///
    /// This does not mark the proxy as unreachable. After the waits, it is therefore tried before a load balancer,
    /// which may lead to connected proxies.
    pub(super) fn connection_lost(
        &mut self,
        now: Time,
        connection: &PooledConnection,
        jitter: &mut dyn JitterSource,
    ) {
        let delays = self.failure_delays();
        let known = self.members.get_mut(&connection.reached.proxy);
        let is_known = known.is_some();
        if let Some(known) = known {
            known.cooldown.fail(now, delays, jitter);
        }

        if connection.draining && self.in_use().next().is_none() {
            // The proxy has refused connections during its drain, and may restart now. Resumable streams that have lost
            // their connection wait for it, so those failures must not delay the next attempt.
            self.configured_failures.reset();
        }
        // The configured addresses must wait too in two cases, or the agent could reconnect in a tight loop. An unknown
        // proxy has no wait of its own. And an address whose connection has ended before it settled, within a few
        // seconds, may lead to the same proxy again.
        if !is_known || (connection.via_configured_address && !connection.settled) {
            self.configured_failed(now, jitter);
        }
        if self.is_recovering() {
            self.spread_attempts(now, jitter);
        } else {
            let wait = jitter.up_to(self.spread);
            self.pace(now, wait);
            if self.in_use().next().is_none() {
                // The running wait may have been meant for a further connection, behind those of the whole fleet.
                self.paced_until = self.paced_until.min(now + wait);
            }
        }
    }

    /// Starts the wait for the configured addresses after a failed attempt, or after its connection has failed.
    ///
    /// The wait keeps the fleet's attempts within the rate that the proxies have requested:
    ///
    /// - An agent with a connection waits for a whole spread, and then for the random backoff.
    /// - An agent without one waits only for the random backoff, whose bound is raised to at least twice the spread.
    pub(super) fn configured_failed(&mut self, now: Time, jitter: &mut dyn JitterSource) {
        // A failure ends the discovery, so later duplicates make the waits grow.
        self.misses = None;
        let delays = self.failure_delays();
        if self.in_use().next().is_some() {
            self.configured_failures
                .fail(now + self.spread, delays, jitter);
        } else {
            self.configured_failures
                .fail(now, delays.at_least_twice(self.spread), jitter);
        }
    }

    /// Starts the wait for the configured addresses after an attempt that reached no additional proxy.
    pub(super) fn configured_duplicate(&mut self, now: Time, jitter: &mut dyn JitterSource) {
        let delays = DelayBounds {
            first: self.limits.duplicate_first,
            max: self.limits.duplicate_max,
        };
        // The miss was expected, so the wait below starts from its first bound again.
        if self.is_discovering() {
            self.duplicates.reset();
        }
        self.misses = self.misses.map(|misses| misses.saturating_add(1));
        self.duplicates.fail(now + self.spread, delays, jitter);
    }

    /// The bounds of the wait after a failure. They do not grow while streams wait and no connection is in use.
    fn failure_delays(&self) -> DelayBounds {
        DelayBounds {
            first: self.limits.backoff_first,
            max: if self.is_urgent && self.in_use().next().is_none() {
                self.limits.backoff_first
            } else {
                self.limits.backoff_max
            },
        }
    }
}
