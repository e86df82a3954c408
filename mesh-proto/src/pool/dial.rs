//! The choice of the next dial, and the waits before it.

use std::time::Duration;

use crate::name::NodeName;
use crate::time::Time;

use super::cooldown::{DelayBounds, JitterSource};
use super::member::KnownProxy;
use super::{Action, DialDestination, Pool, PooledConnection, rendezvous};

impl Pool {
    /// The next dial, if one more connection is wanted and a proxy or address may be dialled.
    pub(super) fn poll_dial(&mut self, now: Time) -> Option<Action> {
        if now < self.paced_until {
            return None;
        }
        let whom = self.choose_destination(now)?;
        let lease = self.tracker.acquire(now)?;
        let directed = match &whom {
            DialDestination::Directed { proxy, .. } => Some(proxy.clone()),
            DialDestination::Configured { .. } => {
                self.next_address = (self.next_address + 1) % self.addresses.len().max(1);
                None
            }
        };
        self.dials.insert(lease, directed);
        Some(Action::Dial { lease, whom })
    }

    /// Chooses the destination of the next dial.
    fn choose_destination(&self, now: Time) -> Option<DialDestination> {
        if self.dials.len() >= self.limits.parallel_dials_max {
            return None;
        }
        let is_dialled = |name| self.dials.values().flatten().any(|proxy| proxy == name);
        let candidates: Vec<(&NodeName, &KnownProxy)> = self
            .tracker
            .desired()
            .filter(|name| !self.tracker.is_claimed(&[name]))
            .filter_map(|name| self.members.get_key_value(&**name))
            .filter(|(_, known)| !known.addresses.is_empty())
            .collect();
        let best = |is_unreachable: bool| {
            candidates
                .iter()
                .filter(|(name, known)| {
                    known.is_unreachable == is_unreachable
                        && known.cooldown.until() <= now
                        && !is_dialled(*name)
                })
                .max_by_key(|(name, _)| (rendezvous::score(&self.agent, name), *name))
                .map(|(name, known)| DialDestination::Directed {
                    proxy: (*name).clone(),
                    addresses: known.addresses.clone(),
                })
        };
        let configured = || {
            // One at a time: two dials through one load balancer may reach the same proxy.
            let is_in_progress = self.dials.values().any(Option::is_none);
            let waits = self
                .configured_failures
                .until()
                .max(self.duplicates.until());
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
        if unreachable >= self.limits.parallel_dials_max {
            configured().or_else(|| best(false)).or_else(|| best(true))
        } else {
            best(false).or_else(configured).or_else(|| best(true))
        }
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
        if !is_known || (connection.via_configured_address && !connection.settled) {
            self.configured_failed(now, jitter);
        }
        self.pace(now, jitter.up_to(self.spread));
    }

    /// Starts the wait for the configured addresses after a failed dial, or after its connection has failed.
    /// If another connection is open, the wait begins only after the spread.
    pub(super) fn configured_failed(&mut self, now: Time, jitter: &mut dyn JitterSource) {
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
        self.duplicates.fail(now + self.spread, delays, jitter);
    }

    fn failure_delays(&self) -> DelayBounds {
        DelayBounds {
            first: self.limits.backoff_first,
            max: self.limits.backoff_max,
        }
    }
}
