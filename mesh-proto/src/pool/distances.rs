//! What the agent knows of its distances to proxies, and the *tiers* that follow from them.
//!
//! The agent measures few proxies itself. Each of those reports its round trips to its peers, which bound the agent's
//! distance to the others: a peer close to the measured proxy is as far away as that proxy, and any peer is at least
//! as far away as the difference of the two round trips. One measurement thus covers a zone.
//!
//! Tier 0 has the proxies that are [near](is_near), tier 1 those that are near among the rest, and so on.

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

/// The waits before a doubtful measurement is repeated, by the number of its samples. It may have met a queue.
const REPEAT_WAITS: [Duration; 2] = [Duration::from_mins(1), Duration::from_mins(10)];

/// The most measured proxies. No probe adds another one, and a connection replaces the oldest.
const MEASUREMENTS_MAX: usize = 64;

/// A measurement of one proxy.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoundTrips {
    /// The shortest round trip between the agent and the proxy.
    pub own: Duration,
    /// Those between the proxy and its peers.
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
    longer_since: Option<Time>,
}

impl Shortest {
    fn new(time: Duration) -> Self {
        Self {
            time,
            longer_since: None,
        }
    }

    /// Returns whether the route has become longer.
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

#[derive(Debug)]
struct Measurement {
    own: Shortest,
    peers: BTreeMap<NodeName, Shortest>,
    at: Time,
    /// The number of samples after the first one.
    repeats: usize,
    /// When a connection, and not a probe, last measured it.
    used_at: Option<Time>,
}

impl Measurement {
    /// Whether the detour through the measured proxy is about as near as that proxy.
    fn covers(&self, peer: &NodeName) -> bool {
        let own = self.own.time;
        let hop = self.peers.get(peer);
        hop.is_some_and(|hop| is_near(own.saturating_add(hop.time), own, false))
    }

    fn at_least(&self, peer: &NodeName) -> Option<Duration> {
        Some(self.peers.get(peer)?.time.abs_diff(self.own.time))
    }

    fn is_outdated(&self, now: Time) -> bool {
        self.at + AGE_MAX <= now
    }
}

#[derive(Debug, Default)]
pub(super) struct Distances {
    /// By name, so that they outlast a proxy's restart.
    measured: BTreeMap<NodeName, Measurement>,
    tiers: BTreeMap<NodeName, usize>,
    /// The desired proxies that may be near, and that no measurement covers.
    unknown: Vec<NodeName>,
    /// The measured proxies that may be near, and that are much farther than other measurements suggest.
    doubtful: Vec<NodeName>,
}

impl Distances {
    /// A proxy that was never measured counts as near.
    pub(super) fn tier(&self, proxy: &NodeName) -> usize {
        self.tiers.get(proxy).copied().unwrap_or(0)
    }

    /// The proxies that are worth a probe. One that no peer has reported yet has just started, and the next report
    /// usually covers it, so it is included only if it `is_urgent`.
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
        let outdated = outdated.filter(move |(name, it)| {
            let wait = REPEAT_WAITS.get(it.repeats);
            let is_due = wait.is_some_and(|wait| it.at + *wait <= now);
            it.is_outdated(now) || (is_due && self.doubtful.contains(name))
        });
        unknown.chain(outdated.map(|(name, _)| name))
    }

    pub(super) fn is_unknown(&self, proxy: &NodeName) -> bool {
        self.unknown.contains(proxy)
    }

    fn distance(&self, proxy: &NodeName) -> Option<Duration> {
        let all = self.measured.iter();
        all.filter(|(name, it)| *name == proxy || it.covers(proxy))
            .map(|(_, it)| it.own.time)
            .min()
    }

    fn at_least(&self, proxy: &NodeName) -> Option<Duration> {
        let all = self.measured.values();
        all.filter_map(|it| it.at_least(proxy)).max()
    }

    /// The same without probes, which have few samples.
    fn surely_at_least(&self, proxy: &NodeName) -> Option<Duration> {
        let used = self.measured.values().filter(|it| it.used_at.is_some());
        used.filter_map(|it| it.at_least(proxy)).max()
    }

    fn classify(&mut self, desired: &[&NodeName]) {
        let distances: Vec<_> = desired.iter().map(|name| self.distance(name)).collect();
        let nearest = distances.iter().flatten().min().copied();
        let is_far = |bound: &Duration| nearest.is_some_and(|it| !is_near(*bound, it, false));
        let mut rest = Vec::new();
        let mut unknown = Vec::new();
        let mut tiers = BTreeMap::new();
        let mut doubtful = Vec::new();
        for (&name, distance) in desired.iter().zip(distances) {
            if self.measured.contains_key(name)
                && let Some((distance, bound)) = distance.zip(self.surely_at_least(name))
                && !is_far(&bound)
                && !is_near(distance, bound, false)
            {
                doubtful.push(name.clone());
            }
            let earlier = self.tiers.get(name).copied();
            if let Some(distance) = distance.or_else(|| self.at_least(name).filter(is_far)) {
                rest.push((name, distance, earlier));
            } else {
                tiers.extend(earlier.map(|tier| (name.clone(), tier)));
                unknown.push(name.clone());
            }
        }
        let mut tier = 0;
        while let Some(nearest) = rest.iter().map(|(_, distance, _)| *distance).min() {
            // The numbers of the tiers change when a zone is lost or returns.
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
        (self.tiers, self.unknown, self.doubtful) = (tiers, unknown, doubtful);
    }
}

impl Pool {
    /// Handles a measurement by the connection of `lease`. A pool that rebalances then prefers near proxies, and the
    /// driver must also call [`Pool::poll_probe`].
    #[doc(hidden)]
    pub fn measured(&mut self, now: Time, lease: LeaseId, round_trips: RoundTrips) {
        if let Some(proxy) = self.connected_to(lease).map(|it| it.proxy.clone()) {
            self.record_round_trips(now, &proxy, round_trips, true);
        }
    }

    /// Returns whether the agent has failed over to far proxies within the last day.
    #[doc(hidden)]
    #[must_use]
    pub fn failover(&self, now: Time) -> Option<Failover> {
        let used = self.distances.measured.iter();
        let (from, nearest) = used
            .filter(|(_, it)| it.used_at.is_some_and(|at| now < at + AGE_MAX))
            .map(|(name, it)| (name, it.own.time))
            .min_by_key(|(_, distance)| *distance)?;
        let mut far = Vec::new();
        for (_, connection) in self.in_use() {
            let proxy = &connection.reached.proxy;
            let distance = self.distances.distance(proxy);
            far.push((distance.filter(|it| !is_near(*it, nearest, true))?, proxy));
        }
        let (distance, to) = far.into_iter().min()?;
        Some(Failover {
            from: (from.clone(), nearest),
            to: (to.clone(), distance),
        })
    }

    pub(super) fn record_round_trips(
        &mut self,
        now: Time,
        proxy: &NodeName,
        round_trips: RoundTrips,
        is_used: bool,
    ) {
        let RoundTrips { own, peers } = round_trips;
        // An agent that connects to all proxies chooses nothing.
        let chooses = self.count() > 0;
        let is_relevant = |peer: &NodeName| chooses && self.members.contains_key(peer);
        let covered = self.distances.distance(proxy);
        let measured = &mut self.distances.measured;
        let mut measurement = match measured.remove(proxy) {
            Some(earlier) => Measurement {
                repeats: earlier.repeats.saturating_add(1),
                ..earlier
            },
            None => Measurement {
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
                .all(|it| is_near(before, it.own.time, true))
        {
            // The nearest proxy has become far, so the agent may be in another network.
            measured.clear();
        }
        measurement.at = now;
        measurement.used_at = is_used.then_some(now).or(measurement.used_at);
        measurement.peers.retain(|peer, _| is_relevant(peer));
        for (peer, hop) in peers.into_iter().filter(|(peer, _)| is_relevant(peer)) {
            let shortest = measurement.peers.entry(peer).or_insert(Shortest::new(hop));
            shortest.add(now, hop);
        }
        measured.retain(|name, it| {
            !it.is_outdated(now) || (is_relevant(name) && !measurement.covers(name))
        });
        if measured.len() >= MEASUREMENTS_MAX {
            let oldest = measured.iter().min_by_key(|(_, it)| it.at);
            if let Some(oldest) = oldest.map(|(name, _)| name.clone()) {
                measured.remove(&oldest);
            }
        }
        measured.insert(proxy.clone(), measurement);
    }

    pub(super) fn update_tiers(&mut self) {
        let chooses = self.count() > 0 && (self.rebalances() || self.has_moved());
        let mut desired = Vec::new();
        if chooses && !self.distances.measured.is_empty() {
            let known = |name: &str| self.members.get_key_value(name).map(|(name, _)| name);
            desired.extend(self.tracker.desired().filter_map(|name| known(name)));
        }
        self.distances.classify(&desired);
    }

    /// Reorders `names`, which are in the order of their hashes, by their tiers. With two or more connections, the last
    /// one is for a far proxy.
    ///
    /// Near proxies therefore come first only up to the one that has the last connection for them, and far ones follow
    /// up to the first that is connected. If the best proxy of a kind is unreachable, its place goes to the same kind.
    pub(super) fn order_by_distance(&self, names: &mut [&NodeName]) {
        if names.iter().all(|name| self.distances.tier(name) == 0) {
            return;
        }
        names.sort_by_key(|name| self.distances.tier(name));
        let Some(near_wanted) = self.near_beside_far() else {
            return;
        };
        let near = names.partition_point(|name| self.distances.tier(name) == 0);
        let end = |names: &[&NodeName], wanted: usize| {
            let all = names.iter().enumerate();
            let mut connected = all.filter(|(_, name)| self.is_connected(name));
            connected
                .nth(wanted - 1)
                .map_or(names.len(), |(index, _)| index + 1)
        };
        let (first, far) = (end(&names[..near], near_wanted), end(&names[near..], 1));
        names[first..near + far].rotate_right(far);
    }

    /// Whether the next dial is for the far connection.
    pub(super) fn lacks_only_far(&self) -> bool {
        let connected = self.serving().map(|connection| &connection.reached.proxy);
        let (near, far): (Vec<_>, Vec<_>) = connected
            .chain(self.dials.values().flatten())
            .filter(|name| self.is_desired(name))
            .partition(|name| self.distances.tier(name) == 0);
        far.is_empty() && self.near_beside_far().is_some_and(|it| near.len() >= it)
    }

    /// The number of near connections, if there is a far one too.
    fn near_beside_far(&self) -> Option<usize> {
        self.tracker.want().checked_sub(1).filter(|near| *near > 0)
    }
}
