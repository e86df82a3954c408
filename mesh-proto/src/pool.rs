//! The agent's connection pool: which proxies to connect to, when, and which connections to release.
//!
//! An agent must stay connected to several proxies while they start, stop, fail and are upgraded. All agents of a fleet
//! see these events at the same time, and must not react all at once. The pool makes these decisions without I/O. Its
//! *driver*, in `node/tunnel/pool/src/`, opens and closes the connections, and reports the results.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | *attempt* | a connection attempt: one try of the agent to connect to a proxy |
//! | *lease* | the [tracker](crate::tracker)'s permission for one attempt. It then identifies the connection |
//! | *member* | a proxy in the list of the cluster's proxies, which each proxy sends to its agents |
//! | *desired* proxy | a live proxy with the highest generation (rollout number) of its group (deployment) |
//! | *epoch* | the number of one start of a proxy. A later start has a higher one |
//! | *draining* proxy | one that has announced that it will stop |
//! | *retired* proxy | one that is known, but is neither desired nor tried, because it is draining or reported as gone |
//! | *claim* | the tracker's record that a proxy is connected. Only one connection can claim a proxy |
//! | *configured* address | an address in the agent's config. It may be a load balancer, and lead to any proxy |
//! | *directed* attempt | an attempt to connect to one particular proxy, at the addresses that it advertises |
//! | *duplicate* | an attempt that has reached a proxy that is already connected, or is not needed |
//! | *view* | the known proxies, and the number of wanted connections |
//! | *spread* | a duration, announced by the proxies, over which the agents of a fleet distribute their attempts |
//! | *settled* connection | one that has been open for [`Limits::settle`] |
//! | *released* connection | one that the pool has given up. It stays open until its streams have ended |
//! | *silent* connection | an open one on which the proxy has stopped acknowledging packets |
//! | *move* | an attempt to open one connection more than the wanted number, to a proxy that ranks above a connected one |
//! | *stand-in* | a proxy of an older generation that is used while a desired one cannot be reached |
//!
//! # Rules
//!
//! The tracker decides whether one more connection is wanted. The pool chooses the proxy and the time.
//!
//! ## Which proxy to connect to
//!
//! - The first attempt uses a configured address. The proxy that answers sends the list of all proxies.
//! - Later attempts are directed to a desired proxy that is not connected. Rendezvous hashing chooses it, so that the
//!   agents of a fleet spread evenly. While directed attempts fail, the pool also tries the configured addresses.
//! - An agent that reaches proxies only through a load balancer tries it until the balancer selects a missing proxy.
//!   Duplicates are normal then: the waits do not grow, and the balancer comes before proxies that have failed. This
//!   ends when there are more duplicates in a row than a random choice would explain.
//! - While a desired proxy cannot be reached and connections are missing, stand-ins take its place.
//! - A [silent](Pool::silent) connection is replaced like a lost one, by another proxy if one is left.
//! - A lost proxy that the others report as down may only be cut off from them. The pool keeps looking for it.
//!
//! ## When to connect
//!
//! - A proxy that failed, or an address that led to a connected proxy, cools down without delaying the others. The
//!   number of concurrent attempts is limited. All waits grow exponentially, with full jitter. They are reset when a
//!   connection has settled, not when it opens, because it may close again at once.
//! - Many agents may lose a proxy or learn of a new one at the same time. Each then waits for a part of the spread: a
//!   random part after a loss, and a part derived from the agent's name for a new proxy.
//! - Agents that have lost all their connections go first. Each makes one attempt early in the spread, and its further
//!   attempts after those of the whole fleet.
//! - The spread also keeps new connections to the rate that the proxies chose. The bound of the wait after a failure is
//!   at least twice the spread. While a connection is open, attempts to configured addresses are at least one spread
//!   apart.
//!
//! ## When to release a connection
//!
//! - The connection to a draining proxy is released only after it has been replaced.
//! - One canary of a new generation must not attract the whole fleet. So a connection to an old generation is released
//!   only if all of these hold:
//!   1. At least as many new proxies are known as old ones.
//!   2. At least as many new proxies are connected and settled as old ones are connected.
//!   3. Enough connections remain.
//! - Surplus connections are closed one by one, the slowest first, after the view has been stable for a while.
//! - With [`Pool::set_rebalancing`], connections move to the agent's highest-ranked proxies, and the lowest-ranked
//!   connection is the surplus one. If the driver reports round trips, near proxies rank first, and the last of two or
//!   more connections is for a far one. The hash orders equally near proxies.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::name::NodeName;
use crate::time::Time;
use crate::tracker::{DEFAULT_TTL, LeaseId, Tracker};

mod action;
mod attempt;
mod cooldown;
mod distances;
mod ignored;
mod limits;
mod lost;
mod member;
mod outcome;
mod probe;
mod rebalance;
mod recovery;
mod release;
mod rendezvous;
mod silent;
#[cfg(test)]
mod tests;

pub use action::{Action, AttemptDestination, Counts, ReachedProxy, Verdict};
use cooldown::Cooldown;
pub use cooldown::JitterSource;
use distances::Distances;
#[doc(hidden)]
pub use distances::{Failover, RoundTrips};
pub use ignored::{Ignored, IgnoredCounts, is_connectable};
pub use limits::Limits;
use lost::LostProxy;
use member::KnownProxy;
pub use member::{Member, MemberState};
#[doc(hidden)]
pub use probe::Probe;
use probe::Probing;
use rebalance::Rebalancing;
use recovery::Recovery;
pub use release::ReleaseReason;
pub use rendezvous::{rank, sticky_score};

/// An open connection. It claims its proxy in the tracker until it is released or falls silent, or until a connection
/// to a newer start of the proxy replaces it.
#[derive(Debug)]
struct PooledConnection {
    reached: ReachedProxy,
    /// When it was opened.
    since: Time,
    /// The last round-trip time that the driver has reported; zero before the first report.
    rtt: Duration,
    via_configured_address: bool,
    /// Whether it has been open for at least [`Limits::settle`].
    settled: bool,
    /// Whether the driver was asked to release it.
    released: bool,
    /// Whether another connection has claimed its proxy while this one was silent. This one is then released as
    /// surplus.
    is_replaced: bool,
    /// The spread announced by its proxy; zero before the first announcement.
    spread: Duration,
    /// Whether its proxy is draining, as reported by the proxy itself or by another one.
    draining: bool,
}

/// The connection pool of one agent. The [module documentation](crate::pool) has its terms and rules.
///
/// The pool is a pure state machine. Its inputs are methods that take the time. After each input, and at
/// [`Pool::next_wake`], call [`Pool::poll`] until it returns `None`. Each [`Action::Connect`] must end in exactly one call
/// of [`Pool::connected`] or [`Pool::failed`], and each connection that is kept in [`Pool::closed`].
///
/// At any time, a lease belongs to only one of an attempt, a connection and a silent connection. The attempts hold
/// exactly the tracker's leases in flight. Each claim belongs to a connection that is neither released nor silent.
#[derive(Debug)]
pub struct Pool {
    agent: NodeName,
    limits: Limits,
    tracker: Tracker,
    /// The number of connections in the agent's config. It takes precedence over `announced_count`.
    configured_count: Option<u32>,
    /// The number of connections that a proxy announced last.
    announced_count: Option<u32>,
    /// The known proxies, including draining and stopped ones whose entries have not expired.
    members: BTreeMap<NodeName, KnownProxy>,
    /// The connection attempts in progress, each with the proxy that it is directed to, or `None` for a configured
    /// address.
    attempts: BTreeMap<LeaseId, Option<NodeName>>,
    /// The open connections that are not silent, including released ones.
    connections: BTreeMap<LeaseId, PooledConnection>,
    /// The open connections whose paths are [silent](crate::silence). They claim no proxy, so they get replaced.
    silent: BTreeMap<LeaseId, PooledConnection>,
    /// The proxies whose connections have failed, the oldest first.
    lost: Vec<LostProxy>,
    /// Whether streams wait for a connection: see [`Pool::set_urgent`].
    is_urgent: bool,
    /// The last directed attempt that was given a configured address to try as well: see [`Pool::take_fallback`]. That
    /// attempt may have ended.
    fallback: Option<LeaseId>,
    /// The configured addresses, which are tried in turn.
    addresses: Vec<String>,
    /// The index in `addresses` of the one to try next.
    next_address: usize,
    /// The wait before the next attempt to a configured address, after such attempts have failed.
    configured_failures: Cooldown,
    /// The wait before the next attempt to a configured address, after such attempts were duplicates.
    duplicates: Cooldown,
    /// The number of duplicates in a row during a *discovery*, in which the pool tries a load balancer until it selects
    /// a missing proxy: see [`Pool::is_discovering`]. `None` if a failed attempt has ended the discovery.
    misses: Option<u8>,
    /// The pool starts no attempt before this time, except for the first attempt of `recovery`.
    paced_until: Time,
    /// The order of the attempts after the loss of all connections.
    recovery: Recovery,
    /// The spread that applies: the longest one among the connections at the last announcement.
    spread: Duration,
    /// When the members or the number of wanted connections last changed.
    view_changed: Time,
    /// The number of wanted connections at the last poll, to detect a change.
    wanted: usize,
    /// When a proxy first sent a list of members.
    first_members_at: Option<Time>,
    /// `None` if rebalancing was never switched on.
    rebalancing: Option<Rebalancing>,
    /// The measured round trips, by which near proxies are preferred.
    distances: Distances,
    /// The schedule of the short connections that measure a proxy or look for a lost one.
    probing: Probing,
}

impl Pool {
    /// Creates a pool that knows only its configured addresses. If `connection_count` is set, the count
    /// announced by proxies is ignored; 0 means a connection to each desired proxy.
    #[must_use]
    pub fn new(
        agent: NodeName,
        cluster: &str,
        addresses: Vec<String>,
        connection_count: Option<u32>,
        limits: Limits,
    ) -> Self {
        let mut tracker = Tracker::new(cluster, DEFAULT_TTL);
        tracker.set_connection_count(connection_count.unwrap_or(0));
        // If all agents have the same list, they must not all start with its first address.
        let next_address = rendezvous::first(&agent, addresses.len());
        Self {
            agent,
            limits,
            tracker,
            configured_count: connection_count,
            announced_count: None,
            members: BTreeMap::new(),
            attempts: BTreeMap::new(),
            connections: BTreeMap::new(),
            silent: BTreeMap::new(),
            lost: Vec::new(),
            is_urgent: false,
            fallback: None,
            addresses,
            next_address,
            configured_failures: Cooldown::default(),
            duplicates: Cooldown::default(),
            misses: Some(0),
            paced_until: Time::ZERO,
            recovery: Recovery::default(),
            spread: Duration::ZERO,
            view_changed: Time::ZERO,
            wanted: 0,
            first_members_at: None,
            rebalancing: None,
            distances: Distances::default(),
            probing: Probing::default(),
        }
    }

    /// Replaces the settings passed to [`Pool::new`]. Open connections stay open, also those through a
    /// former address.
    pub fn configure(&mut self, addresses: Vec<String>, connection_count: Option<u32>) {
        self.configured_count = connection_count;
        self.set_count();
        if self.addresses != addresses {
            self.next_address = rendezvous::first(&self.agent, addresses.len());
            self.addresses = addresses;
            // The failures belong to the former addresses.
            self.configured_failures.reset();
            self.duplicates.reset();
            self.misses = Some(0);
        }
    }

    /// The configured or else the announced number of connections; 0 is one to each desired proxy.
    fn count(&self) -> u32 {
        self.configured_count.or(self.announced_count).unwrap_or(0)
    }

    /// Passes the current [`Self::count`] to the tracker.
    fn set_count(&mut self) {
        self.tracker.set_connection_count(self.count());
    }

    /// Handles an announcement of the proxy at the other end of `from`: how many connections an agent keeps unless its
    /// config sets a number, and over how long agents spread their connection attempts after a loss. The longest spread
    /// of all connections applies, because a proxy that has just started knows few agents.
    pub fn announced(
        &mut self,
        from: Option<LeaseId>,
        connection_count: Option<u32>,
        spread: Duration,
    ) {
        self.announced_count = connection_count;
        self.set_count();

        let spread = spread.min(self.limits.spread_max);
        if let Some(connection) = from.and_then(|lease| self.connections.get_mut(&lease)) {
            connection.spread = spread;
        }
        let others = self.connections.values().map(|other| other.spread);
        // Only an announcement recomputes the spread. That of a lost connection therefore still applies to the attempts
        // that replace it.
        self.spread = others.max().unwrap_or_default().max(spread);
        self.record_connections();
    }

    /// Handles the announcement of a connection's proxy that it will stop `within` this time.
    pub fn draining(
        &mut self,
        now: Time,
        lease: LeaseId,
        within: Duration,
        jitter: &mut dyn JitterSource,
    ) {
        let Some(connection) = self.connections.get_mut(&lease) else {
            return;
        };
        connection.draining = true;
        let name = connection.reached.proxy.clone();
        let epoch = connection.reached.epoch;
        let known = self.members.get(&name);
        if known.is_some_and(|known| known.epoch > epoch) {
            // The connection belongs to an earlier start. The proxy has restarted since, and must not be retired.
            return;
        }

        self.retire(now, &name, MemberState::Draining);

        // The replacement is needed well before the drain deadline, so its attempt begins in the first half of that
        // time. A running wait that ends by then is kept: another proxy may have reported this drain first, and the
        // earlier of two random times would double the fleet's rate.
        let bound = self.spread.min(within / 2);
        if self.paced_until <= now || self.paced_until > now + bound {
            self.paced_until = now + jitter.up_to(bound);
        }
    }

    /// Sets the last measured round-trip time of a connection.
    pub fn rtt(&mut self, lease: LeaseId, rtt: Duration) {
        if let Some(connection) = self.connections.get_mut(&lease) {
            connection.rtt = rtt;
        }
    }

    /// Returns the next action. Call it until it returns `None`.
    pub fn poll(&mut self, now: Time) -> Option<Action> {
        self.expire(now);
        self.mark_settled(now);

        let want = self.tracker.want();
        if want != self.wanted {
            self.wanted = want;
            self.view_changed = now;
        }

        // No connection is missing, so the next discovery starts with no duplicates counted.
        if self.misses != Some(0) && self.tracker.claimed_desired() >= want {
            self.misses = Some(0);
        }

        // The order matters: `update_tiers` groups the proxies by distance, `update_moves` uses that to find those that
        // are worth a move, and `update_probes` then chooses the next one to measure.
        self.update_tiers();
        self.update_moves(now);
        self.update_probes(now);
        self.update_lost(now);

        let action = self
            .poll_release(now)
            .or_else(|| self.poll_attempt(now))
            .or_else(|| self.poll_move(now));
        self.assert_invariants();
        action
    }

    /// When to call [`Pool::poll`] next if there is no other input before.
    #[must_use]
    pub fn next_wake(&self, now: Time) -> Option<Time> {
        let cooling = self
            .members
            .values()
            .filter(|known| known.is_alive())
            .map(|known| known.cooldown.until());
        // An entry is still valid at its expiry, so the poll that removes it must come just after that.
        let expiries = self
            .members
            .values()
            .map(|known| known.expiry + Duration::from_nanos(1));
        let connections = self.connections.values();
        let settling = connections.map(|connection| connection.since + self.limits.settle);
        [
            self.paced_until,
            self.configured_failures.until(),
            self.duplicates.until(),
            self.view_changed + self.limits.stable,
        ]
        .into_iter()
        .chain(self.first_attempt_at())
        .chain(cooling)
        .chain(expiries)
        .chain(settling)
        .chain(self.move_times())
        .chain(self.probing.due_at())
        .chain(self.lost_times())
        .filter(|time| *time > now)
        .min()
    }

    /// The numbers of current and wanted connections.
    #[must_use]
    pub fn counts(&self, now: Time) -> Counts {
        // The tracker drops a proxy that its peers report as down. If it still answers this agent, its connection is
        // useful, so it counts as both wanted and connected.
        let reported_down = self.connected_but_reported_down();
        let want = self.tracker.want() + reported_down;
        Counts {
            desired: want.max(1),
            connected: match want {
                // No proxy is desired. One connection is wanted then, and any connection counts.
                0 => self.in_use().count().min(1),
                _ => self.tracker.claimed_desired() + reported_down,
            },
            held: self.connections.len() + self.silent.len(),
            connecting: self.attempts.len(),
            cooling: self
                .members
                .iter()
                .filter(|(name, known)| {
                    known.is_alive() && known.cooldown.until() > now && !self.is_connected(name)
                })
                .count(),
        }
    }

    /// When the wait after failed attempts to the configured addresses ends.
    #[must_use]
    pub fn backoff_until(&self) -> Time {
        self.configured_failures.until()
    }

    /// The duration over which the agents of its proxies spread their connection attempts.
    #[must_use]
    pub fn spread(&self) -> Duration {
        self.spread
    }

    /// Read access to the tracker.
    #[must_use]
    pub fn tracker(&self) -> &Tracker {
        &self.tracker
    }

    /// The connections that have not been released.
    fn in_use(&self) -> impl Iterator<Item = (LeaseId, &PooledConnection)> {
        self.connections
            .iter()
            .filter(|(_, connection)| !connection.released)
            .map(|(lease, connection)| (*lease, connection))
    }

    /// The connections that have not been released, and whose proxies are neither draining nor reported as gone.
    fn serving(&self) -> impl Iterator<Item = &PooledConnection> {
        let connections = self.in_use().map(|(_, connection)| connection);
        connections.filter(|connection| {
            let known = self.members.get(&connection.reached.proxy);
            !connection.draining && known.is_some_and(KnownProxy::is_alive)
        })
    }

    /// The proxy at the other end of a connection. `None` if the lease belongs to an attempt or to a silent connection.
    fn connected_to(&self, lease: LeaseId) -> Option<&ReachedProxy> {
        Some(&self.connections.get(&lease)?.reached)
    }

    /// Whether a connection claims the proxy. Released and silent connections do not.
    fn is_connected(&self, proxy: &NodeName) -> bool {
        self.tracker.is_claimed(&[proxy.as_str()])
    }

    fn is_desired(&self, proxy: &NodeName) -> bool {
        self.tracker
            .desired()
            .any(|desired| **desired == *proxy.as_str())
    }

    /// The connection to the latest start of a proxy, even if it has been released. Of several to that start, one that
    /// has not been released is preferred.
    fn connection_to(&self, proxy: &NodeName) -> Option<&PooledConnection> {
        self.connections
            .values()
            .filter(|connection| connection.reached.proxy == *proxy)
            .max_by_key(|connection| (connection.reached.epoch, !connection.released))
    }

    /// Marks the connections that have been open long enough to reset the waits for their proxies.
    fn mark_settled(&mut self, now: Time) {
        for connection in self.connections.values_mut() {
            if !connection.settled && connection.since + self.limits.settle <= now {
                connection.settled = true;
                if let Some(known) = self.members.get_mut(&connection.reached.proxy) {
                    known.cooldown.reset();
                }
                if connection.via_configured_address {
                    self.configured_failures.reset();
                }
            }
        }
    }

    /// Checks that the pool and its tracker agree about each lease, and that the limits hold. The driver polls after
    /// each input, so [`Pool::poll`] checks the effects of all of them.
    fn assert_invariants(&self) {
        let has_claim = |lease: &LeaseId| self.tracker.claimed_by(*lease).is_some();
        let is_connection = |lease: &LeaseId| self.connections.contains_key(lease);

        debug_assert_eq!(
            self.attempts.len(),
            self.tracker.inflight(),
            "each lease in flight belongs to one attempt"
        );
        debug_assert!(
            self.attempts
                .keys()
                .all(|lease| !is_connection(lease) && !self.silent.contains_key(lease)),
            "a lease belongs to both an attempt and a connection"
        );
        debug_assert!(
            !self.silent.keys().any(is_connection),
            "a connection is listed as both silent and not silent"
        );
        debug_assert_eq!(
            self.in_use().filter(|(lease, _)| has_claim(lease)).count(),
            self.tracker.claimed().count(),
            "each claim belongs to a connection that is neither released nor silent"
        );
        debug_assert!(
            self.attempt_of_move()
                .is_none_or(|lease| self.attempts.contains_key(&lease)),
            "a move waits for an attempt that has ended"
        );

        debug_assert!(self.attempts.len() <= self.limits.parallel_attempts_max);
        debug_assert!(self.next_address < self.addresses.len().max(1));
        debug_assert!(self.spread <= self.limits.spread_max);
    }
}
