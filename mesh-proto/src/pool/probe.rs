//! Schedules *probes*: short connections that measure a proxy whose [distance](super::distances) is unknown.
//!
//! A pool that prefers near proxies must know the distances of those that it is not connected to. The measurement of
//! one proxy also holds for the proxies close to it, which are usually its zone, so one probe for each zone is enough.
//! [`super::distances`] lists the proxies to measure: those at an unknown distance, and those whose measurement is a
//! day old or doubtful. This file decides which of them is probed next, and when. An agent measures only while it has
//! all its connections.
//!
//! A probe can also test whether a [lost proxy](super::lost), one that no other proxy reports as alive, still answers.
//! Only one probe of either kind runs at a time.
//!
//! Each poll of the pool calls [`Pool::update_probes`]. The driver then takes a probe from [`Pool::poll_probe`], and
//! reports its end with [`Pool::probed`].

use std::time::Duration;

use super::{Pool, RoundTrips, rendezvous};
use crate::backoff::Backoff;
use crate::name::NodeName;
use crate::time::Time;

/// An agent delays its first probe by a time between zero and a bound, so that the agents do not all probe at once. The
/// delay is derived from the agent's name. This is the minimum of the bound.
const DELAY_BOUND_MIN: Duration = Duration::from_secs(10);

/// The waits after a probe, by the number of failures in a row.
const WAITS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_hours(1));

/// A request to measure a proxy. It must end in one call of [`Pool::probed`].
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The proxy's name.
    pub proxy: NodeName,
    /// Its advertised addresses.
    pub addresses: Vec<String>,
    /// A configured address to try too, at which any proxy may answer. It may be a load balancer in front of proxies
    /// whose advertised addresses are out of reach.
    pub fallback: Option<String>,
}

/// The schedule of the probes. It is reset when no proxy remains to be measured.
#[derive(Debug, Default)]
pub(super) struct Probing {
    /// The proxy to probe next, and when.
    next: Option<(NodeName, Time)>,
    /// Whether the driver has taken a probe, and has not reported its end yet.
    is_running: bool,
    /// Whether the running probe looks for a lost proxy.
    is_for_lost: bool,
    /// Whether a proxy that awaits a probe has no known distance. False if the probes only repeat earlier measurements.
    has_unknown: bool,
    /// The end of the wait after the last probe, while proxies remain to be measured.
    resume_at: Option<Time>,
    /// The number of failed probes in a row.
    failures: u32,
    /// The proxies whose probes have failed. They wait until the others have been tried.
    failed: Vec<NodeName>,
}

impl Probing {
    pub(super) fn due_at(&self) -> Option<Time> {
        self.next.as_ref().map(|(_, at)| *at)
    }

    /// Whether [moves](super::rebalance) to better proxies wait for a probe, whose result may change their destination.
    ///
    /// They do not wait after a failed probe, because the proxy may stay out of reach.
    pub(super) fn delays_moves(&self) -> bool {
        self.failures == 0 && self.has_unknown
    }
}

impl Pool {
    /// Returns a probe that is due. Call it after [`Pool::poll`].
    #[doc(hidden)]
    pub fn poll_probe(&mut self, now: Time) -> Option<Probe> {
        if self.probing.is_running {
            return None;
        }
        if let Some(probe) = self.poll_lost(now) {
            self.probing.is_running = true;
            self.probing.is_for_lost = true;
            return Some(probe);
        }

        // The pool is at rest when it has exactly the wanted connections, and is not changing them.
        if self.probing.due_at()? > now || !self.is_at_rest(now) {
            return None;
        }
        let (proxy, _) = self.probing.next.take()?;
        let addresses = self.members.get(&proxy)?.addresses.clone();
        self.probing.is_running = true;
        // A failed probe suggests that the advertised addresses are private. If the agent reaches its proxies through a
        // load balancer (`search_attempts() > 0`), the next probe therefore tries a configured address too.
        let fallback = self.addresses.get(self.next_address).cloned();
        let fallback = fallback.filter(|_| self.probing.failures > 0 && self.search_attempts() > 0);
        Some(Probe {
            proxy,
            addresses,
            fallback,
        })
    }

    /// Handles the end of a probe of `proxy`. `result` has the proxy that has answered, if any, and its round trips. A
    /// failure delays the next probe, but not the pool's attempts to connect.
    #[doc(hidden)]
    pub fn probed(&mut self, now: Time, proxy: &NodeName, result: Option<(NodeName, RoundTrips)>) {
        self.probing.is_running = false;
        if std::mem::take(&mut self.probing.is_for_lost) {
            return self.probed_lost(now, result.as_ref().map(|(reached, _)| reached));
        }

        let mut has_succeeded = false;
        if let Some((reached, round_trips)) = result {
            // A proxy reports its round trips to its peers, which is how one probe covers a zone. An answer without
            // them counts as a failure, so that the backoff keeps such probes rare.
            has_succeeded = reached == *proxy && !round_trips.peers.is_empty();
            self.record_round_trips(now, &reached, round_trips, false);
        }

        if has_succeeded {
            self.probing.failures = 0;
        } else {
            self.probing.failures = self.probing.failures.saturating_add(1);
            self.probing.failed.push(proxy.clone());
        }
        self.probing.resume_at = Some(now + WAITS.delay(self.probing.failures));
    }

    /// Chooses the next probe.
    pub(super) fn update_probes(&mut self, now: Time) {
        if self.probing.is_running {
            return;
        }

        let want = self.tracker.want();
        let desired = self.tracker.desired().count();
        let can_be_probed = |name: &&NodeName| {
            let known = self.members.get(*name);
            known.is_some_and(|known| known.is_alive() && !known.addresses.is_empty())
                && !self.is_connected(name)
        };
        let mut to_measure: Vec<NodeName> = Vec::new();
        // Distances matter only if the agent has a choice: it wants fewer connections than there are *desired* proxies,
        // the live ones of the newest rollout. `missing` omits a proxy that has just started, because the next report
        // of a peer usually covers it. It makes an exception if the proxy `is_better` than a connected one.
        if self.rebalances() && want < desired {
            let all = self.distances.missing(now, |name| self.is_better(name));
            to_measure.extend(all.filter(can_be_probed).cloned());
        }

        let state = &mut self.probing;
        state.failed.retain(|name| to_measure.contains(name));
        // Once all have failed, a new round begins.
        if state.failed.len() == to_measure.len() {
            state.failed.clear();
        }
        let untried = to_measure
            .iter()
            .filter(|name| !state.failed.contains(*name));
        let Some(proxy) = untried.max_by_key(|name| rendezvous::rank(&self.agent, name)) else {
            *state = Probing::default();
            return;
        };

        // Delay the probe, so that the probes of all agents do not overload one proxy. The proxies announce a `spread`:
        // the time over which one proxy wants its share of the agents to connect. With 12 proxies and 2 connections for
        // each agent, that share is a sixth of the agents. But all agents may probe the only proxy of a new zone, so
        // their probes need 6 times the spread.
        let shares = u32::try_from(desired.div_ceil(want.max(1))).unwrap_or(u32::MAX);
        let bound = self.spread.saturating_mul(shares);
        let bound = bound.min(self.limits.spread_max).max(DELAY_BOUND_MIN);
        // A time that is already set stays, or each poll would postpone the probe. Only the first probe of a series
        // waits for the agent's own delay.
        let at = state.due_at().or(state.resume_at);
        let at = at.unwrap_or_else(|| now + rendezvous::own_delay(&self.agent, bound));
        state.has_unknown = to_measure
            .iter()
            .any(|name| self.distances.is_unknown(name));
        state.next = Some((proxy.clone(), at));
    }
}
