//! The choice of the next dial, and the waits before it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use crate::name::NodeName;
use crate::time::Time;
use crate::tracker::LeaseId;

use super::cooldown::{DelayBounds, JitterSource};
use super::member::KnownProxy;
use super::{Action, DialDestination, Pool, PooledConnection, rendezvous};

/// A discovery ends when a balancer that chooses at random has a lower chance to cause its duplicates.
const MISSES_CHANCE_MIN: f64 = 1e-4;

/// The most duplicates of one discovery.
const MISSES_MAX: u8 = 64;

/// The longest wait for which a discovery keeps the leases from proxies that have failed.
const DISCOVERY_WAIT_MAX: Duration = Duration::from_secs(2);

type Candidate<'a> = (&'a NodeName, &'a KnownProxy);

impl Pool {
    /// The next dial, if one more connection is wanted and a proxy or address may be dialled.
    pub(super) fn poll_dial(&mut self, now: Time) -> Option<Action> {
        if now < self.paced_until {
            return None;
        }
        let whom = self.choose_destination(now)?;
        let lease = if self.is_dialling_for_move() {
            // That dial may take long, and must not delay the replacement of a lost connection.
            self.acquire_one_more(now)?
        } else {
            self.tracker.acquire(now)?
        };
        Some(self.begin_dial(lease, whom))
    }

    /// Returns a configured address that a directed dial should try beside the advertised ones, for any proxy. Only one
    /// dial has one, while no connection works: the advertised addresses may all be out of reach.
    pub fn take_fallback(&mut self, lease: LeaseId) -> Option<String> {
        let is_taken = self.fallback.is_some_and(|it| self.dials.contains_key(&it));
        if is_taken || self.dials.get(&lease)?.is_none() || self.in_use().next().is_some() {
            return None;
        }
        let address = self.addresses.get(self.next_address)?.clone();
        self.next_address = (self.next_address + 1) % self.addresses.len();
        // Such an address gets dials of its own.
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

    /// Turns a directed dial into one to a configured address, because its fallback has answered first.
    #[doc(hidden)]
    pub fn fallback_answered(&mut self, lease: LeaseId) {
        let proxy = self.dials.get_mut(&lease).and_then(Option::take);
        if let Some(known) = proxy.and_then(|proxy| self.members.get_mut(&proxy)) {
            known.is_unreachable = true;
        }
    }

    /// Whether the agent reaches its proxies only through a load balancer, which may well select a missing one next.
    fn is_discovering(&self) -> bool {
        let count = |proxies| f64::from(u32::try_from(proxies).unwrap_or(u32::MAX));
        let miss_chance =
            count(self.tracker.claimed_desired()) / count(self.tracker.desired().count().max(1));
        let is_plausible =
            |misses| misses < MISSES_MAX && miss_chance.powi(i32::from(misses)) > MISSES_CHANCE_MIN;
        miss_chance > 0.0 && self.misses.is_some_and(is_plausible) && self.search_dials() > 0
    }

    /// Sets whether streams wait for a connection, and would end without one. The waits after failures then do not grow.
    pub fn set_urgent(&mut self, is_urgent: bool) {
        self.is_urgent = is_urgent;
    }

    /// Requests a lease as though the connection count were one higher.
    pub(super) fn acquire_one_more(&mut self, now: Time) -> Option<LeaseId> {
        if self.count() > 0 {
            let count = self.count().saturating_add(1);
            self.tracker.set_connection_count(count);
        }
        let lease = self.tracker.acquire(now);
        self.set_count();
        lease
    }

    /// Records a dial, and returns its action.
    pub(super) fn begin_dial(&mut self, lease: LeaseId, whom: DialDestination) -> Action {
        let directed = match &whom {
            DialDestination::Directed { proxy, .. } => Some(proxy.clone()),
            DialDestination::Configured { .. } => {
                self.next_address = (self.next_address + 1) % self.addresses.len().max(1);
                None
            }
        };
        self.dials.insert(lease, directed);
        Action::Dial { lease, whom }
    }

    /// Chooses the destination of the next dial.
    fn choose_destination(&self, now: Time) -> Option<DialDestination> {
        if self.dials.len() >= self.limits.parallel_dials_max {
            return None;
        }
        let (candidates, stand_ins) = (self.candidates(), self.stand_ins());
        let best = |is_unreachable| self.best_of(now, &candidates, is_unreachable);
        let stand_in = |is_unreachable| self.best_of(now, &stand_ins, is_unreachable);
        let waits = self
            .configured_failures
            .until()
            .max(self.duplicates.until());
        let configured = || {
            // One at a time: two dials through one load balancer may reach the same proxy.
            let is_in_progress = self.dials.values().any(Option::is_none);
            let address = self.addresses.get(self.next_address)?;
            (!is_in_progress && now >= waits).then(|| DialDestination::Configured {
                address: address.clone(),
            })
        };
        // Proxies that have not failed come first. But if as many proxies are unreachable as may be dialled
        // at a time, the others may be unreachable too, and dialling them all must not delay the configured
        // addresses.
        let unreachable = candidates
            .iter()
            .filter(|(_, known)| known.is_unreachable)
            .count();
        let untried = || stand_in(false).or_else(|| best(false));
        let failed = || {
            // A dial to a private address would hold its lease until the timeout.
            if waits <= now + DISCOVERY_WAIT_MAX && self.is_discovering() {
                return None;
            }
            // The one that has waited longest, so that neither generation keeps the other from being dialled.
            let until = |whom: &DialDestination| match whom {
                DialDestination::Directed { proxy, .. } => {
                    self.members.get(proxy).map(|known| known.cooldown.until())
                }
                DialDestination::Configured { .. } => None,
            };
            best(true)
                .into_iter()
                .chain(stand_in(true))
                .min_by_key(until)
        };
        if unreachable >= self.limits.parallel_dials_max {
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

    /// Whether proxies of older generations may stand in for desired ones, because one of those has failed, or
    /// none can be dialled directly.
    pub(super) fn allows_stand_ins(&self) -> bool {
        let candidates = self.candidates();
        candidates.is_empty() || candidates.iter().any(|(_, known)| known.is_unreachable)
    }

    /// The proxies of older generations that may be dialled for missing connections.
    fn stand_ins(&self) -> Vec<Candidate<'_>> {
        let dialled = self.dials.values().flatten();
        let dialled = dialled.filter(|proxy| !self.is_desired(proxy));
        if self.serving().count() + dialled.count() >= self.tracker.want()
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

    /// The highest-ranked candidate that may be dialled now, among those whose last dial has or has not failed.
    fn best_of(
        &self,
        now: Time,
        candidates: &[Candidate<'_>],
        is_unreachable: bool,
    ) -> Option<DialDestination> {
        let is_dialled = |name| self.dials.values().flatten().any(|proxy| proxy == name);
        let tier = |name: &NodeName| self.distances.tier(name);
        // A whole zone may be lost, and each dial to it would prolong the outage.
        let is_cut_off = self.in_use().next().is_none();
        let failed_tiers: BTreeSet<usize> = candidates
            .iter()
            .filter(|(_, known)| is_cut_off && known.is_unreachable)
            .map(|(name, _)| tier(name))
            .collect();
        let wants_far = candidates.iter().any(|(name, _)| tier(name) > 0) && self.lacks_only_far();
        candidates
            .iter()
            .filter(|(name, known)| {
                known.is_unreachable == is_unreachable
                    && known.cooldown.until() <= now
                    && !is_dialled(*name)
            })
            .max_by_key(|(name, _)| {
                (
                    !self.is_silent(name),
                    !failed_tiers.contains(&tier(name)),
                    wants_far && tier(name) > 0,
                    Reverse(tier(name)),
                    rendezvous::rank(&self.agent, name),
                    *name,
                )
            })
            .map(|(name, known)| DialDestination::Directed {
                proxy: (*name).clone(),
                addresses: known.addresses.clone(),
            })
    }

    /// Delays all dials by `wait`. A wait that has already begun is not extended: repeated losses would
    /// otherwise keep the agent from dialling.
    pub(super) fn pace(&mut self, now: Time, wait: Duration) {
        if self.paced_until <= now {
            self.paced_until = now + wait;
        }
    }

    /// Starts the wait for a proxy after a failed dial.
    pub(super) fn cool_down(&mut self, now: Time, proxy: &NodeName, jitter: &mut dyn JitterSource) {
        let delays = self.failure_delays().at_least_twice(self.spread);
        if let Some(known) = self.members.get_mut(proxy) {
            known.cooldown.fail(now, delays, jitter);
        }
    }

    /// Starts the waits after a connection has ended without being released. The network may have been
    /// interrupted, or the proxy may have stopped; in both cases a fleet must not reconnect all at once.
    /// Afterwards that proxy is dialled first, before a load balancer that may lead to connected proxies.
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
            // The proxy has refused dials during its drain, and may restart now. Detached streams wait for it.
            self.configured_failures.reset();
        }
        if !is_known || (connection.via_configured_address && !connection.settled) {
            self.configured_failed(now, jitter);
        }
        self.pace(now, jitter.up_to(self.spread));
    }

    /// Starts the wait for the configured addresses after a failed dial, or after its connection has failed.
    /// If another connection is open, the wait begins only after the spread.
    pub(super) fn configured_failed(&mut self, now: Time, jitter: &mut dyn JitterSource) {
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

    /// Starts the wait for the configured addresses after a dial that reached no additional proxy.
    pub(super) fn configured_duplicate(&mut self, now: Time, jitter: &mut dyn JitterSource) {
        let delays = DelayBounds {
            first: self.limits.duplicate_first,
            max: self.limits.duplicate_max,
        };
        if self.is_discovering() {
            self.duplicates.reset();
        }
        self.misses = self.misses.map(|misses| misses.saturating_add(1));
        self.duplicates.fail(now + self.spread, delays, jitter);
    }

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
