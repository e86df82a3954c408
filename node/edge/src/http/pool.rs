//! The pool of idle connections to targets. An ingress has one for each shard.
//!
//! Idle connections occupy streams of the agent and slots of the target. A key therefore keeps more than
//! [`PER_KEY_MIN`] only while its requests use them: its limit grows when a request finds no connection although one
//! was just closed, and shrinks when connections stay idle.

use std::borrow::Borrow;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mesh_config::{AliasRule, TargetIdentity, TargetTlsName};
use mesh_io::http::web::is_loopback_name;
use mesh_proto::actor::Actor;
use mesh_proto::name::AgentRef;
use mesh_proto::target::Target;
use mesh_proxy::edge::StreamWaits;
use tokio::time::Instant;

use super::path::Scheme;

/// The number of idle connections that a key can always keep.
const PER_KEY_MIN: usize = 32;

/// The maximum number of idle connections in all pools that share [`PoolLimits`]. Further ones are closed.
const CONNECTIONS_MAX: usize = 4096;

/// The idle time after which the connections above [`PER_KEY_MIN`] are closed.
pub(super) const SURPLUS_IDLE_MAX: Duration = Duration::from_secs(1);

/// The maximum age of a connection for new requests. After that, the target's name may have another
/// address, which only a new dial detects.
pub(super) const AGE_MAX: Duration = Duration::from_secs(10);

/// The same for requests that cannot be repeated. Kubernetes leaves open connections at an ending pod, which usually
/// stops after a `preStop` of 5 s. In the other 2 s, the Service must drop the pod and the last request must finish.
const UNREPEATABLE_AGE_MAX: Duration = Duration::from_secs(3);

/// The properties that requests must share to use the same connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct PoolKey {
    pub(super) agent: AgentRef,
    pub(super) target: Target,
    pub(super) aliases: AliasRule,
    pub(super) scheme: Scheme,
    pub(super) target_identity: TargetIdentity,
    /// With its groups, because another certificate of the same user can have other rights.
    pub(super) actor: Actor,
    /// Set for a connection that counts for one site until it ends.
    pub(super) site: Option<Arc<str>>,
}

impl PoolKey {
    /// Returns the key of the connections that only `site` may use.
    pub(super) fn only_for(&self, site: Option<&Arc<str>>) -> Self {
        Self {
            site: site.cloned(),
            ..self.clone()
        }
    }

    /// Returns the age up to which a connection may take a request.
    pub(super) fn age_max(&self, is_repeatable: bool) -> Duration {
        // A new connection to the agent's own host would reach the same process.
        let is_local = || match &self.target {
            Target::Address(address) => address.ip().is_loopback(),
            Target::Host { host, .. } => is_loopback_name(host.as_str()),
            Target::Unix(_) => true,
            // Only the agent knows its address.
            Target::Service(_) => false,
        };
        if is_repeatable || is_local() {
            AGE_MAX
        } else {
            UNREPEATABLE_AGE_MAX
        }
    }

    /// Clients choose the requested names, so the connections of all names count as those of one key.
    fn without_requested_name(&self) -> Self {
        let mut key = self.clone();
        if let TargetTlsName::Requested(name) = &mut key.target_identity.name {
            *name = None;
        }
        key
    }
}

#[derive(Debug)]
struct Idle<C> {
    connection: C,
    since: Instant,
    opened: Instant,
}

impl<C> Idle<C> {
    fn is_too_old(&self, now: Instant) -> bool {
        now.duration_since(self.opened) >= AGE_MAX
    }
}

/// The idle connections of one key. Only a sweep removes it, so that a busy key keeps its limit.
#[derive(Debug)]
struct IdleList<C> {
    /// In the order in which they became idle.
    idle: VecDeque<Idle<C>>,
    limit: usize,
    /// The connections that were closed for the limit since the last sweep, and were not missed yet.
    closed: usize,
    created: Instant,
}

impl<C> IdleList<C> {
    /// Connections of a burst would expire together, and their requests would all wait for dials. Each of many
    /// therefore gets between half of `age_max` and all of it.
    fn spread(&self, age_max: Duration, opened: Instant) -> Duration {
        if self.limit == PER_KEY_MIN {
            return age_max;
        }
        let offset = opened.max(self.created) - opened.min(self.created);
        age_max - age_max * (offset.subsec_nanos() % 251) / 502
    }
}

/// The bounds that the pools of an ingress share. A request only reads them, unless its pool grows.
#[derive(Debug)]
pub(super) struct PoolLimits {
    /// The sum of [`Pool::reserved`].
    reserved: AtomicUsize,
    stream_waits: Arc<StreamWaits>,
    /// The limit of a key in one pool while dials wait for streams.
    per_key_share: usize,
}

impl PoolLimits {
    pub(super) fn new(pools: usize, stream_waits: Arc<StreamWaits>) -> Arc<Self> {
        Arc::new(Self {
            reserved: AtomicUsize::new(0),
            stream_waits,
            per_key_share: PER_KEY_MIN.div_ceil(pools),
        })
    }

    fn reserve(&self) -> bool {
        let add = |reserved| (reserved < CONNECTIONS_MAX).then_some(reserved + 1);
        let order = Ordering::Relaxed;
        self.reserved.try_update(order, order, add).is_ok()
    }
}

/// The number of connections that [`Pool::trim`] has kept for each key, in all pools so far.
pub(super) type KeptCounts = HashMap<PoolKey, usize>;

/// Idle connections by key. The caller has to close the returned connections.
#[derive(Debug)]
pub(super) struct Pool<C> {
    by_key: HashMap<PoolKey, IdleList<C>>,
    count: usize,
    /// Its part of [`CONNECTIONS_MAX`]: the largest count since the last sweep.
    reserved: usize,
    limits: Arc<PoolLimits>,
    /// Whether the pool accepts no further connections.
    is_closed: bool,
}

impl<C> Pool<C> {
    pub(super) fn new(limits: Arc<PoolLimits>) -> Self {
        Self {
            by_key: HashMap::new(),
            count: 0,
            reserved: 0,
            limits,
            is_closed: false,
        }
    }

    /// Whether the pool needs no sweep.
    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Whether the pool has had a connection of `key` since the last sweep.
    pub(super) fn knows(&self, key: &PoolKey) -> bool {
        self.by_key.contains_key(key)
    }

    /// Adds a connection that has just become idle. If there are too many, returns one that must be closed.
    pub(super) fn put(
        &mut self,
        key: impl Borrow<PoolKey>,
        connection: C,
        opened: Instant,
        now: Instant,
    ) -> Option<C> {
        let age = now.duration_since(opened);
        if self.is_closed || age >= AGE_MAX {
            return Some(connection);
        }
        if self.count == self.reserved {
            if !self.limits.reserve() {
                return Some(connection);
            }
            self.reserved += 1;
        }
        let list = match self.by_key.get_mut(key.borrow()) {
            Some(list) => list,
            None => self.by_key.entry(key.borrow().clone()).or_insert(IdleList {
                idle: VecDeque::new(),
                limit: PER_KEY_MIN,
                closed: 0,
                created: now,
            }),
        };
        let is_needed =
            self.limits.stream_waits.any() && list.idle.len() >= self.limits.per_key_share;
        if is_needed || age >= list.spread(AGE_MAX, opened) {
            return Some(connection);
        }
        list.idle.push_back(Idle {
            connection,
            since: now,
            opened,
        });
        if list.idle.len() > list.limit {
            list.closed += 1;
            return list.idle.pop_front().map(|idle| idle.connection);
        }
        self.count += 1;
        None
    }

    /// Removes and returns the first connection below `age_max` that `may_serve` accepts, beginning with the one that
    /// became idle last. Closes those at that end that are too old for any request.
    pub(super) fn take(
        &mut self,
        key: &PoolKey,
        age_max: Duration,
        may_serve: impl Fn(&C) -> bool,
        now: Instant,
    ) -> Option<C> {
        let list = self.by_key.get_mut(key)?;
        while list.idle.pop_back_if(|idle| idle.is_too_old(now)).is_some() {
            self.count -= 1;
        }
        if list.idle.is_empty() && list.closed > 0 {
            list.closed -= 1;
            list.limit += 1;
        }
        let is_young = |idle: &Idle<C>| now - idle.opened < list.spread(age_max, idle.opened);
        let is_taken = |idle: &Idle<C>| is_young(idle) && may_serve(&idle.connection);
        let taken = list.idle.iter().rposition(is_taken);
        // Otherwise the caller's new connection replaces an old one, which may occupy the only worker of the target.
        let at = taken.or_else(|| list.idle.iter().position(|idle| !is_young(idle)))?;
        let removed = list.idle.remove(at)?;
        self.count -= 1;
        taken.map(|_| removed.connection)
    }

    /// Like [`Self::take`], for a request on another shard. The pool forgets a key whose last connection it gives away.
    pub(super) fn give(
        &mut self,
        key: &PoolKey,
        age_max: Duration,
        may_serve: impl Fn(&C) -> bool,
        now: Instant,
    ) -> Option<C> {
        self.by_key.get(key)?.idle.back()?;
        let taken = self.take(key, age_max, may_serve, now);
        if self
            .by_key
            .get(key)
            .is_some_and(|list| list.idle.is_empty())
        {
            self.by_key.remove(key);
            self.release();
        }
        taken
    }

    /// Returns the connections of `key` that are younger than `age_max`. They stay in the pool.
    pub(super) fn shared(
        &self,
        key: &PoolKey,
        age_max: Duration,
        now: Instant,
    ) -> impl Iterator<Item = &C> {
        let list = self.by_key.get(key).into_iter();
        list.flat_map(|list| &list.idle)
            .filter(move |idle| now - idle.opened < age_max)
            .map(|idle| &idle.connection)
    }

    /// Removes connections that are too old, or for which `is_useless` returns true.
    pub(super) fn sweep(
        &mut self,
        now: Instant,
        mut is_useless: impl FnMut(&mut C) -> bool,
    ) -> Vec<C> {
        let removed = self.remove(|idle| is_useless(&mut idle.connection) || idle.is_too_old(now));
        // All connections of a busy key can be in use at this moment, so its list ends only in steps.
        self.by_key.retain(|_, list| {
            list.closed = 0;
            if list.idle.is_empty() {
                list.limit = list.limit * 3 / 4;
            }
            list.limit >= PER_KEY_MIN
        });
        self.release();
        removed
    }

    /// Removes the connections that have been idle since `since`, except [`PER_KEY_MIN`] for each key in all pools.
    pub(super) fn trim(&mut self, since: Instant, kept: &mut KeptCounts) -> Vec<C> {
        self.trim_keys(since, kept, |_| true)
    }

    /// Like [`Self::trim`], only for the keys with a name that a client has chosen.
    pub(super) fn trim_requested(&mut self, since: Instant, kept: &mut KeptCounts) -> Vec<C> {
        self.trim_keys(since, kept, |key| key.target_identity.name.is_requested())
    }

    fn trim_keys(
        &mut self,
        since: Instant,
        kept: &mut KeptCounts,
        is_trimmed: fn(&PoolKey) -> bool,
    ) -> Vec<C> {
        let mut removed = Vec::new();
        for (key, list) in self.by_key.iter_mut().filter(|(key, _)| is_trimmed(key)) {
            let unused = list.idle.partition_point(|idle| idle.since <= since);
            let kept = kept.entry(key.without_requested_name()).or_default();
            let surplus = (*kept + list.idle.len())
                .saturating_sub(PER_KEY_MIN)
                .min(unused);
            removed.extend(list.idle.drain(..surplus).map(|idle| idle.connection));
            list.limit = PER_KEY_MIN.max(list.limit.saturating_sub(surplus));
            *kept += list.idle.len();
        }
        self.count -= removed.len();
        removed
    }

    /// Removes the connections for which `is_evicted` returns true. Their keys keep their limits.
    pub(super) fn evict(&mut self, mut is_evicted: impl FnMut(&C) -> bool) -> Vec<C> {
        let removed = self.remove(|idle| is_evicted(&idle.connection));
        self.release();
        removed
    }

    /// Removes all connections and keys.
    pub(super) fn clear(&mut self) -> Vec<C> {
        let removed = self.evict(|_| true);
        self.by_key.clear();
        removed
    }

    /// Removes all connections, and accepts none from now on.
    pub(super) fn close(&mut self) -> Vec<C> {
        self.is_closed = true;
        self.clear()
    }

    fn remove(&mut self, mut is_removed: impl FnMut(&mut Idle<C>) -> bool) -> Vec<C> {
        let mut removed = Vec::new();
        for list in self.by_key.values_mut() {
            let mut idle = Vec::from(std::mem::take(&mut list.idle));
            let extracted = idle.extract_if(.., &mut is_removed);
            removed.extend(extracted.map(|idle| idle.connection));
            list.idle = idle.into();
        }
        self.count -= removed.len();
        removed
    }

    /// Returns the unused part of the shared limit.
    fn release(&mut self) {
        let unused = std::mem::replace(&mut self.reserved, self.count) - self.count;
        self.limits.reserved.fetch_sub(unused, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
