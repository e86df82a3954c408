//! The lease tracker, which decides whether an agent should connect to one more proxy.
//!
//! An agent learns of proxies from the lists of members that they send, and has at most one connection to each. Through
//! a load balancer, a connection attempt may reach any proxy, so attempts must be counted before their proxies are
//! known. Each attempt therefore needs a *lease*, a permission that is bound to a proxy once that proxy has answered.
//!
//! The [pool](crate::pool) owns the tracker. The tracker decides *whether* to connect; the pool decides to which proxy,
//! and when.
//!
//! | term | meaning |
//! |---|---|
//! | *tracked* proxy | a known proxy, until its entry expires or it is retired |
//! | *desired* proxy | a tracked proxy with the highest generation (rollout number) of its group (deployment) |
//! | *claimed* proxy | a connected proxy: a lease is bound to it |
//! | lease *in flight* | a lease that has neither claimed a proxy nor been released |
//! | *wanted* connections | one for each desired proxy, but no more than the connection count, if one is set |
//! | *principals* | the names under which a proxy may be known, each with or without the suffix `.<cluster>` |
//!
//! For example, proxies `a` and `b` have generation 1, and a rollout adds `c` to their group with generation 2. All
//! three are tracked, but only `c` is desired. An agent that has claimed `a` and `b` gets one more lease, to reach `c`.
//!
//! The rules, which `tests/vectors/tracker/` pins call by call:
//!
//! 1. [`Tracker::acquire`] removes expired proxies. It then grants a lease in either of two cases:
//!    - No lease is in flight, and the agent has no claimed proxy or no tracked proxy.
//!    - More connections are wanted than the sum of claimed desired proxies and leases in flight.
//! 2. [`Tracker::track`] adds and renews proxies. A proxy that is missing from a list is not removed.
//! 3. [`Tracker::claim`] binds a lease to the proxy that it has reached, unless that proxy is claimed.
//! 4. [`Tracker::release`] releases a lease and its claim.
//! 5. [`Tracker::retire`] removes a proxy at once but keeps its claim, so that a replacement is wanted before the
//!    connection is released.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::time::Time;

/// How long a proxy is tracked after its last sighting, unless the sighting has its own time to live.
pub const DEFAULT_TTL: Duration = Duration::from_secs(180);

/// Permission to open one connection. The holder must [`release`](Tracker::release) it on every code path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(u64);

impl LeaseId {
    /// The number of the lease. Leases of a tracker are numbered from 1.
    #[must_use]
    pub fn get(self) -> u64 {
        self.0
    }
}

/// An entry of a list of members, which shows that a proxy exists. It is the input of [`Tracker::track`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sighting {
    /// Its name.
    pub name: Arc<str>,
    /// Its deployment.
    pub group: Arc<str>,
    /// The rollout number of that deployment.
    pub generation: u64,
    /// How long the entry is valid; `None` is the tracker's default.
    pub ttl: Option<Duration>,
}

/// A tracked proxy.
#[derive(Debug, Clone)]
struct Entry {
    group: Arc<str>,
    generation: u64,
    expiry: Time,
}

/// Counts the known proxies, the connections and the connection attempts of one agent in one cluster.
///
/// Call [`acquire`](Self::acquire) before an attempt, [`claim`](Self::claim) when a proxy has answered, and
/// [`release`](Self::release) when the attempt has failed or its connection has ended. [`track`](Self::track) and
/// [`retire`](Self::retire) may be called at any time. The [module documentation](crate::tracker) has the terms and the
/// rules.
///
/// A lease claims at most one proxy, and each claimed proxy belongs to exactly one lease. A claimed proxy need not be
/// tracked. The number of a lease is never used for another one.
#[derive(Debug, Clone)]
pub struct Tracker {
    /// `.<cluster>`, an optional suffix of principals.
    suffix: Box<str>,
    /// The time to live of a sighting that has none of its own.
    ttl: Duration,
    /// The maximum number of connections; 0 is one to each desired proxy.
    count: u32,
    tracked: BTreeMap<Arc<str>, Entry>,
    claimed: BTreeSet<Arc<str>>,
    /// The leases that have not been released, with the proxy that each has claimed.
    leases: BTreeMap<LeaseId, Option<Arc<str>>>,
    /// The number of the newest lease; 0 before the first one.
    last_lease: u64,
}

impl Tracker {
    /// Creates a tracker without proxies that wants a connection to each desired proxy. Principals may have
    /// the name of `cluster` appended, after a dot.
    #[must_use]
    pub fn new(cluster: &str, ttl: Duration) -> Self {
        Self {
            suffix: format!(".{cluster}").into(),
            ttl,
            count: 0,
            tracked: BTreeMap::new(),
            claimed: BTreeSet::new(),
            leases: BTreeMap::new(),
            last_lease: 0,
        }
    }

    /// Sets the maximum number of connections; 0 is one to each desired proxy. Leases are not revoked.
    pub fn set_connection_count(&mut self, count: u32) {
        self.count = count;
    }

    /// Removes expired proxies, and requests a lease for one attempt. Returns `None` if no further attempt is wanted.
    pub fn acquire(&mut self, now: Time) -> Option<LeaseId> {
        self.tracked.retain(|_, entry| entry.expiry >= now);

        let inflight = self.inflight();
        // An agent without a connection or without a known proxy must try to connect even if no connection is wanted,
        // because it learns of proxies only over a connection. One such attempt at a time is enough.
        let first_contact = inflight == 0 && (self.claimed.is_empty() || self.tracked.is_empty());
        let more_wanted = || self.want() > self.claimed_desired() + inflight;
        if !first_contact && !more_wanted() {
            return None;
        }

        self.last_lease += 1;
        let lease = LeaseId(self.last_lease);
        self.leases.insert(lease, None);
        self.assert_invariants();
        Some(lease)
    }

    /// Adds or renews proxies. If a name occurs several times, the last entry applies.
    pub fn track(&mut self, now: Time, sightings: impl IntoIterator<Item = Sighting>) {
        for sighting in sightings {
            let entry = Entry {
                group: sighting.group,
                generation: sighting.generation,
                expiry: now + sighting.ttl.unwrap_or(self.ttl),
            };
            self.tracked.insert(sighting.name, entry);
        }
    }

    /// Binds a lease to the proxy named by `principals`. Returns `false` without a change if the lease was
    /// released or has claimed a proxy, or if that proxy is already claimed or has no name.
    pub fn claim(&mut self, lease: LeaseId, principals: &[&str]) -> bool {
        let Some(name) = self.resolve(principals) else {
            return false;
        };
        // The lease must exist, and must not have claimed a proxy yet.
        let Some(claim @ None) = self.leases.get_mut(&lease) else {
            return false;
        };
        if !self.claimed.insert(name.clone()) {
            return false;
        }
        *claim = Some(name);
        self.assert_invariants();
        true
    }

    /// Releases a lease and its claim. Further calls have no effect.
    pub fn release(&mut self, lease: LeaseId) {
        if let Some(Some(name)) = self.leases.remove(&lease) {
            let was_claimed = self.claimed.remove(&name);
            debug_assert!(was_claimed, "the lease's proxy was not claimed");
        }
        self.assert_invariants();
    }

    /// Undoes the release of a lease that had claimed `name`. Returns `false` if another one has claimed it since.
    ///
    /// The pool calls this when a connection that it has given up as silent answers again.
    pub(crate) fn reclaim(&mut self, lease: LeaseId, name: &str) -> bool {
        debug_assert!(
            !self.leases.contains_key(&lease),
            "the lease was not released"
        );
        let is_free = self.claimed.insert(name.into());
        if is_free {
            self.leases.insert(lease, Some(name.into()));
        }
        self.assert_invariants();
        is_free
    }

    /// Stops tracking a proxy at once. The claim of its connection remains.
    pub fn retire(&mut self, name: &str) {
        self.tracked.remove(name);
    }

    /// Whether a connection claims the proxy named by `principals`.
    #[must_use]
    pub fn is_claimed(&self, principals: &[&str]) -> bool {
        self.resolve(principals)
            .is_some_and(|name| self.claimed.contains(&name))
    }

    /// The proxy that a lease has claimed.
    #[must_use]
    pub fn claimed_by(&self, lease: LeaseId) -> Option<&Arc<str>> {
        self.leases.get(&lease)?.as_ref()
    }

    /// The number of leases that have not claimed a proxy.
    #[must_use]
    pub fn inflight(&self) -> usize {
        self.leases.len() - self.claimed.len()
    }

    /// The claimed proxies, ordered by name.
    pub fn claimed(&self) -> impl Iterator<Item = &Arc<str>> {
        self.claimed.iter()
    }

    /// The tracked proxies, ordered by name. Expired ones are included until the next [`Tracker::acquire`].
    pub fn tracked(&self) -> impl Iterator<Item = &Arc<str>> {
        self.tracked.keys()
    }

    /// The tracked proxies with the highest generation of their group, ordered by name.
    pub fn desired(&self) -> impl Iterator<Item = &Arc<str>> {
        let generations = || self.tracked.values().map(|entry| entry.generation);
        let highest = generations().max();
        let mut newest: BTreeMap<&str, u64> = BTreeMap::new();
        // Outside a rollout, all proxies have the same generation. The map then stays empty, and allocates nothing.
        if generations().min() != highest {
            for entry in self.tracked.values() {
                let newest = newest.entry(&entry.group).or_default();
                *newest = entry.generation.max(*newest);
            }
        }

        self.tracked.iter().filter_map(move |(name, entry)| {
            // If the map is empty, the one generation that all proxies have applies.
            let of_group = newest.get(&*entry.group).copied().or(highest);
            (of_group == Some(entry.generation)).then_some(name)
        })
    }

    /// The number of wanted connections.
    #[must_use]
    pub fn want(&self) -> usize {
        let desired = self.desired().count();
        match self.count {
            0 => desired,
            count => desired.min(usize::try_from(count).unwrap_or(usize::MAX)),
        }
    }

    /// The number of desired proxies that are claimed.
    #[must_use]
    pub fn claimed_desired(&self) -> usize {
        self.desired()
            .filter(|name| self.claimed.contains(*name))
            .count()
    }

    /// Returns the name under which the proxy with these `principals` is claimed.
    ///
    /// That is the first principal that is the name of a tracked or claimed proxy. If there is none, it is the first
    /// principal, without the suffix of the cluster.
    fn resolve(&self, principals: &[&str]) -> Option<Arc<str>> {
        let known = principals.iter().find_map(|principal| {
            let tracked = self.tracked.get_key_value(*principal).map(|(name, _)| name);
            tracked.or_else(|| self.claimed.get(*principal)).cloned()
        });
        known.or_else(|| {
            let first = *principals.first()?;
            let name = first.strip_suffix(&*self.suffix).unwrap_or(first);
            (!name.is_empty()).then(|| name.into())
        })
    }

    fn assert_invariants(&self) {
        debug_assert_eq!(
            self.leases.values().flatten().count(),
            self.claimed.len(),
            "each claimed proxy belongs to exactly one lease"
        );
        debug_assert!(
            self.leases
                .last_key_value()
                .is_none_or(|(lease, _)| lease.0 <= self.last_lease),
            "the number of a lease would be used again"
        );
    }
}
