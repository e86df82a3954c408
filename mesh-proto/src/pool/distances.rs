//! What the agent knows of its distances to proxies, and the *tiers* that follow from them.
//!
//! A pool that [rebalances](super::rebalance) prefers near proxies, but an agent cannot afford to measure the round
//! trip to each one. It measures few proxies itself, over its connections and with [probes](super::probe). Each of
//! those reports its round trips to its peers, which bound the agent's distance to the others. For example, the agent
//! measures 10 ms to proxy A:
//!
//! - A reports 2 ms to B. B is so close to A that it counts as 10 ms away too. The measurement of A *covers* B, and
//!   usually the whole zone.
//! - A reports 80 ms to C. C is then at least 70 ms away, the difference of the two. This is a *lower bound*.
//!
//! Tier 0 has the proxies that are [near](is_near), that is, about as near as the nearest one. Tier 1 has those that
//! are near among the rest, and so on. Each poll of the pool updates the tiers ([`Pool::update_tiers`]). The pool reads
//! them when it chooses a proxy to connect to, or to move a connection to. Only *desired* proxies have tiers: the live
//! ones of the newest generation.
//!
//! `is_near(a, b, wide)` is true if `a` exceeds `b` by no more than a margin. With `wide` set, the margin is doubled,
//! so that jitter does not reverse an earlier result.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Pool;
use crate::distance::is_near;
use crate::name::NodeName;
use crate::time::Time;
use crate::tracker::LeaseId;

/// A longer round trip replaces the shortest one after it has lasted this long. The route has then changed.
const RISE_TIME: Duration = Duration::from_mins(10);

/// An older measurement is repeated or removed.
const AGE_MAX: Duration = Duration::from_hours(24);

/// The waits before a doubtful measurement is repeated, by the number of earlier repeats. Its packets may have waited
/// in a queue, so that the proxy seems farther than it is.
const REPEAT_WAITS: [Duration; 2] = [Duration::from_mins(1), Duration::from_mins(10)];

/// The maximum number of measured proxies. At the limit, unknown proxies are not probed, and the measurement by a
/// connection replaces the oldest one.
const MEASUREMENTS_MAX: usize = 64;

/// A measurement of one proxy.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoundTrips {
    /// The shortest round trip between the agent and the proxy.
    pub own: Duration,
    /// The round trips between the proxy and each of its peers.
    pub peers: Vec<(NodeName, Duration)>,
}

/// The agent has used a near proxy, and now has only far ones.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failover {
    /// The nearest proxy that it has used, with its round trip.
    pub from: (NodeName, Duration),
    /// The nearest one that it uses now.
    pub to: (NodeName, Duration),
}

/// The shortest round trip of a route. It outlasts connections, whose first samples may include a queue.
#[derive(Debug, Clone, Copy)]
struct Shortest {
    time: Duration,
    /// Since when all samples have been clearly longer than `time`.
    longer_since: Option<Time>,
}

impl Shortest {
    fn new(time: Duration) -> Self {
        Self {
            time,
            longer_since: None,
        }
    }

    /// Adds a sample. Returns `true` if it replaces the shortest round trip because samples have been longer for
    /// [`RISE_TIME`].
    fn add(&mut self, now: Time, sample: Duration) -> bool {
        if is_near(sample, self.time, false) {
            *self = Self::new(self.time.min(sample));
            return false;
        }
        let has_risen = *self.longer_since.get_or_insert(now) + RISE_TIME <= now;
        if has_risen {
            *self = Self::new(sample);
        }
        has_risen
    }
}

/// The round trips of one measured proxy.
#[derive(Debug)]
struct Measurement {
    /// The round trip between the agent and the proxy.
    own: Shortest,
    /// The round trips between the proxy and its peers, as the proxy reports them.
    peers: BTreeMap<NodeName, Shortest>,
    /// When the last sample arrived.
    at: Time,
    /// The number of samples after the first one. It is the index into [`REPEAT_WAITS`].
    repeats: usize,
    /// When a connection, and not a probe, last measured it.
    used_at: Option<Time>,
}

impl Measurement {
    /// Whether `peer` counts as equally far away: the path to it through the measured proxy is about as short as the
    /// path to that proxy.
    fn covers(&self, peer: &NodeName) -> bool {
        let own = self.own.time;
        let hop = self.peers.get(peer);
        hop.is_some_and(|hop| is_near(own.saturating_add(hop.time), own, false))
    }

    /// A lower bound of the agent's distance to `peer`, by the triangle inequality.
    fn at_least(&self, peer: &NodeName) -> Option<Duration> {
        Some(self.peers.get(peer)?.time.abs_diff(self.own.time))
    }

    fn is_outdated(&self, now: Time) -> bool {
        self.at + AGE_MAX <= now
    }
}

/// The measurements, and the classification of the desired proxies that [`Self::classify`] derives from them.
#[derive(Debug, Default)]
pub(super) struct Distances {
    /// The measurements by the proxy's name alone, so that they outlast its restart.
    measured: BTreeMap<NodeName, Measurement>,
    tiers: BTreeMap<NodeName, usize>,
    /// The desired proxies that may be near, and that no measurement covers.
    unknown: Vec<NodeName>,
    /// The proxies that are probed again because their measurement may be too long. Such a proxy was measured at, say,
    /// 90 ms, while the lower bound from other proxies is 5 ms, which would be near.
    doubtful: Vec<NodeName>,
}

impl Distances {
    /// The tier of a proxy. A proxy that has none counts as near, which is tier 0.
    pub(super) fn tier(&self, proxy: &NodeName) -> usize {
        self.tiers.get(proxy).copied().unwrap_or(0)
    }

    /// The proxies that are worth a probe: those at an unknown distance, and those whose measurements are outdated or
    /// doubtful.
    ///
    /// A proxy that no peer has reported yet has just started, and the next report usually covers it. It is included
    /// only if `is_urgent` returns `true` for it, which the pool does for a proxy that it would move a connection to.
    pub(super) fn missing(
        &self,
        now: Time,
        is_urgent: impl Fn(&NodeName) -> bool,
    ) -> impl Iterator<Item = &NodeName> {
        let has_room = self.measured.len() < MEASUREMENTS_MAX;
        let unknown = self.unknown.iter();
        let unknown = unknown
            .filter(move |name| has_room && (self.at_least(name).is_some() || is_urgent(name)));

        let outdated = self.measured.iter();
        let outdated = outdated.filter(move |(name, measurement)| {
            let wait = REPEAT_WAITS.get(measurement.repeats);
            let is_due = wait.is_some_and(|wait| measurement.at + *wait <= now);
            measurement.is_outdated(now) || (is_due && self.doubtful.contains(name))
        });
        unknown.chain(outdated.map(|(name, _)| name))
    }

    /// Whether `proxy` may be near, and no measurement covers it.
    pub(super) fn is_unknown(&self, proxy: &NodeName) -> bool {
        self.unknown.contains(proxy)
    }

    /// The shortest round trip among the measurements of `proxy` and those that cover it.
    fn distance(&self, proxy: &NodeName) -> Option<Duration> {
        let all = self.measured.iter();
        all.filter(|(name, measurement)| *name == proxy || measurement.covers(proxy))
            .map(|(_, measurement)| measurement.own.time)
            .min()
    }

    /// The highest lower bound of the distance to `proxy` that any measurement gives.
    fn at_least(&self, proxy: &NodeName) -> Option<Duration> {
        let all = self.measured.values();
        all.filter_map(|measurement| measurement.at_least(proxy))
            .max()
    }

    /// As [`Self::at_least`], but without the measurements by probes, which have few samples.
    fn at_least_by_connections(&self, proxy: &NodeName) -> Option<Duration> {
        let used = self
            .measured
            .values()
            .filter(|measurement| measurement.used_at.is_some());
        used.filter_map(|measurement| measurement.at_least(proxy))
            .max()
    }

    /// Recomputes `tiers`, `unknown` and `doubtful` for the `desired` proxies.
    fn classify(&mut self, desired: &[&NodeName]) {
        let distances: Vec<_> = desired.iter().map(|name| self.distance(name)).collect();
        let nearest = distances.iter().flatten().min().copied();
        let is_far =
            |bound: &Duration| nearest.is_some_and(|nearest| !is_near(*bound, nearest, false));

        // Collect the proxies whose distances are known, or known to be far, each with its earlier tier.
        let mut rest = Vec::new();
        let mut unknown = Vec::new();
        let mut tiers = BTreeMap::new();
        let mut doubtful = Vec::new();
        for (&name, distance) in desired.iter().zip(distances) {
            // The measurement is doubtful if the lower bound allows the proxy to be near, and the measured distance is
            // clearly longer than that bound.
            if self.measured.contains_key(name)
                && let Some((distance, bound)) = distance.zip(self.at_least_by_connections(name))
                && !is_far(&bound)
                && !is_near(distance, bound, false)
            {
                doubtful.push(name.clone());
            }
            let earlier = self.tiers.get(name).copied();
            if let Some(distance) = distance.or_else(|| self.at_least(name).filter(is_far)) {
                rest.push((name, distance, earlier));
            } else {
                // The proxy keeps its earlier tier, if it had one, until it is measured.
                tiers.extend(earlier.map(|tier| (name.clone(), tier)));
                unknown.push(name.clone());
            }
        }

        // Each round moves the nearest of the remaining proxies into the next tier.
        let mut tier = 0;
        while let Some(nearest) = rest.iter().map(|(_, distance, _)| *distance).min() {
            // A proxy that was already in this tier gets the wider margin. But the tier may have had another number:
            // when the nearest zone is lost, tier 1 becomes tier 0. `earlier_tier` is that old number, the lowest one
            // among the proxies that are within the normal margin now.
            let earlier_tier = rest
                .iter()
                .filter(|(_, distance, _)| is_near(*distance, nearest, false))
                .filter_map(|(_, _, earlier)| *earlier)
                .min();
            rest.retain(|(name, distance, earlier)| {
                let was_near = earlier.is_some() && *earlier <= earlier_tier;
                let belongs = is_near(*distance, nearest, was_near);
                if belongs {
                    tiers.insert((*name).clone(), tier);
                }
                !belongs
            });
            tier += 1;
        }

        self.tiers = tiers;
        self.unknown = unknown;
        self.doubtful = doubtful;
    }
}

impl Pool {
    /// Handles a measurement by the connection of `lease`. A pool that rebalances then prefers near proxies, and the
    /// driver must also call [`Pool::poll_probe`].
    #[doc(hidden)]
    pub fn measured(&mut self, now: Time, lease: LeaseId, round_trips: RoundTrips) {
        if let Some(proxy) = self
            .connected_to(lease)
            .map(|reached| reached.proxy.clone())
        {
            self.record_round_trips(now, &proxy, round_trips, true);
        }
    }

    /// Returns the failover, if the agent has used a near proxy within the last day, and now uses only far ones.
    #[doc(hidden)]
    #[must_use]
    pub fn failover(&self, now: Time) -> Option<Failover> {
        let used = self.distances.measured.iter();
        let (from, nearest) = used
            .filter(|(_, measurement)| measurement.used_at.is_some_and(|at| now < at + AGE_MAX))
            .map(|(name, measurement)| (name, measurement.own.time))
            .min_by_key(|(_, distance)| *distance)?;
        let mut far = Vec::new();
        for (_, connection) in self.in_use() {
            let proxy = &connection.reached.proxy;
            let distance = self.distances.distance(proxy);
            // One connection that is near, or at an unknown distance, means that there is no failover.
            far.push((
                distance.filter(|distance| !is_near(*distance, nearest, true))?,
                proxy,
            ));
        }
        let (distance, to) = far.into_iter().min()?;
        Some(Failover {
            from: (from.clone(), nearest),
            to: (to.clone(), distance),
        })
    }

    /// Adds a sample to the measurement of `proxy`, and removes outdated measurements that are no longer needed.
    /// `is_used` is `true` for a sample from a connection, and `false` for one from a probe.
    pub(super) fn record_round_trips(
        &mut self,
        now: Time,
        proxy: &NodeName,
        round_trips: RoundTrips,
        is_used: bool,
    ) {
        let RoundTrips { own, peers } = round_trips;
        // An agent that connects to all proxies has no choice to make, and needs no round trips of peers.
        let has_choice = self.count() > 0;
        let is_relevant = |peer: &NodeName| has_choice && self.members.contains_key(peer);

        let covered = self.distances.distance(proxy);
        let measured = &mut self.distances.measured;
        let mut measurement = match measured.remove(proxy) {
            Some(earlier) => Measurement {
                repeats: earlier.repeats.saturating_add(1),
                ..earlier
            },
            None => Measurement {
                // A measurement that covers this proxy may have had more samples, so it is the starting value.
                own: Shortest::new(covered.unwrap_or(own)),
                peers: BTreeMap::new(),
                at: now,
                repeats: 0,
                used_at: None,
            },
        };

        let before = measurement.own.time;
        if !is_used {
            // Only a connection shows that a longer round trip lasts.
            measurement.own = Shortest::new(before.min(own));
        } else if measurement.own.add(now, own)
            && measured
                .values()
                .all(|other| is_near(before, other.own.time, true))
        {
            // The round trip of the nearest proxy has risen for good, so the agent may be in another network. All other
            // measurements are then worthless.
            measured.clear();
        }

        measurement.at = now;
        measurement.used_at = is_used.then_some(now).or(measurement.used_at);
        measurement.peers.retain(|peer, _| is_relevant(peer));
        for (peer, hop) in peers.into_iter().filter(|(peer, _)| is_relevant(peer)) {
            let shortest = measurement.peers.entry(peer).or_insert(Shortest::new(hop));
            shortest.add(now, hop);
        }

        // An outdated measurement stays, and is repeated by a probe, only if its proxy is still known and the new
        // measurement does not cover it.
        measured.retain(|name, other| {
            !other.is_outdated(now) || (is_relevant(name) && !measurement.covers(name))
        });
        if measured.len() >= MEASUREMENTS_MAX {
            let oldest = measured.iter().min_by_key(|(_, other)| other.at);
            if let Some(oldest) = oldest.map(|(name, _)| name.clone()) {
                measured.remove(&oldest);
            }
        }
        measured.insert(proxy.clone(), measurement);
        debug_assert!(measured.len() <= MEASUREMENTS_MAX);
    }

    /// Recomputes the tiers. There are none unless the pool rebalances, has a connection count, and has measured a
    /// proxy. A count of 0 means a connection to each proxy, which leaves nothing to choose.
    pub(super) fn update_tiers(&mut self) {
        // A move that has opened its connection still needs the tiers, to choose the connection to release, even if
        // rebalancing was switched off meanwhile.
        let has_choice = self.count() > 0 && (self.rebalances() || self.has_moved());
        let mut desired = Vec::new();
        if has_choice && !self.distances.measured.is_empty() {
            let known = |name: &str| self.members.get_key_value(name).map(|(name, _)| name);
            desired.extend(self.tracker.desired().filter_map(|name| known(name)));
        }
        self.distances.classify(&desired);
    }

    /// Reorders `names`, which are in the order of their hashes, by their tiers.
    ///
    /// With two or more wanted connections, the last one is for a far proxy, in case the near ones fail together. The
    /// order is then:
    ///
    /// 1. the near proxies, up to the one that has the last of the near connections;
    /// 2. the far proxies, up to the first one that is connected;
    /// 3. the other near proxies, and then the other far ones.
    ///
    /// For example, with two wanted connections, near proxies N1 to N3, far ones F1 and F2, and connections to N2 and
    /// F1, the order is N1, N2, F1, N3, F2. So if the best near or far proxy is unreachable, its place goes to another
    /// one of the same kind.
    pub(super) fn order_by_distance(&self, names: &mut [&NodeName]) {
        if names.iter().all(|name| self.distances.tier(name) == 0) {
            return;
        }
        names.sort_by_key(|name| self.distances.tier(name));
        let Some(near_wanted) = self.near_connections_wanted() else {
            return;
        };

        let near = names.partition_point(|name| self.distances.tier(name) == 0);
        // The length of the shortest prefix with `wanted` connected proxies, or the whole length if there are fewer.
        let end = |names: &[&NodeName], wanted: usize| {
            let all = names.iter().enumerate();
            let mut connected = all.filter(|(_, name)| self.is_connected(name));
            connected
                .nth(wanted - 1)
                .map_or(names.len(), |(index, _)| index + 1)
        };
        let near_leading = end(&names[..near], near_wanted);
        let far_leading = end(&names[near..], 1);
        // Moves the leading far proxies (part 2 of the order) in front of the remaining near ones.
        names[near_leading..near + far_leading].rotate_right(far_leading);
    }

    /// Whether the next attempt is for the far connection: enough near proxies are connected or being tried, and no far
    /// one is.
    pub(super) fn lacks_only_far(&self) -> bool {
        let connected = self.serving().map(|connection| &connection.reached.proxy);
        let (near, far): (Vec<_>, Vec<_>) = connected
            .chain(self.attempts.values().flatten())
            .filter(|name| self.is_desired(name))
            .partition(|name| self.distances.tier(name) == 0);
        far.is_empty()
            && self
                .near_connections_wanted()
                .is_some_and(|wanted| near.len() >= wanted)
    }

    /// The number of wanted connections to near proxies, which is all but one. `None` if fewer than two connections are
    /// wanted, because then none is reserved for a far proxy.
    fn near_connections_wanted(&self) -> Option<usize> {
        self.tracker.want().checked_sub(1).filter(|near| *near > 0)
    }
}
