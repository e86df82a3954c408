//! The agent's connection pool: which proxies to dial, when, and which connections to release.
//!
//! The [tracker](crate::tracker) decides whether one more connection is wanted. The pool chooses the
//! proxy:
//!
//! - The first dial uses a configured address, which may be a load balancer. The proxy that answers sends
//!   the list of all proxies. From then on dials are *directed*: to the advertised address of a desired
//!   proxy that is not connected, chosen by rendezvous hashing, so that the agents of a fleet spread
//!   evenly. While directed dials fail, the pool also continues to dial the configured addresses.
//!   Behind a load balancer those come first, without growing waits, while chance can explain the duplicates.
//! - A proxy that failed, or an address that led to a connected proxy, cools down without delaying the
//!   others. The number of concurrent dials is limited. All waits grow exponentially, with full jitter.
//!   They are reset when a connection has settled, not when it opens, because it may close again at once.
//! - The connection to a draining proxy is released only after it has been replaced. A connection to a
//!   proxy of an old generation is released when at least as many proxies of the new generation are
//!   connected and settled as old ones are connected, at least as many new ones are known as old ones, and
//!   enough connections remain. A canary of a new generation therefore does not attract the whole fleet.
//! - While a desired proxy cannot be reached and connections are missing, proxies of older generations
//!   stand in for it.
//! - When many agents lose a proxy or learn of a new one at the same time, each waits for a part of the
//!   *spread*, a duration announced by the proxies: a random part after a loss, and a part derived from the
//!   agent's name for a new proxy. The bound of the wait after a failure is at least twice the spread. While
//!   a connection is open, dials to configured addresses are at least one spread apart. This limits the
//!   rate of connections at each proxy to the one that it chose.
//! - A [silent](Pool::silent) connection is replaced like a lost one, by another proxy if one is left.
//! - A lost proxy that the others report as down may only be cut off from them. The pool keeps looking for it.
//! - Surplus connections are closed one by one, the slowest first, after the view has been stable for a
//!   while.
//! - With [`Pool::set_rebalancing`], connections move to the agent's highest-ranked proxies, and the
//!   lowest-ranked connection is the surplus one. If the driver reports round trips, near proxies rank
//!   first, and the last of two or more connections is for a far one. The hash orders equally near proxies.
//!
//! The pool is a pure state machine: inputs are methods that take the time, [`Pool::poll`] returns the
//! next action, and [`Pool::next_wake`] the time of the next poll. Each dial must end in exactly one call
//! of [`Pool::connected`] or [`Pool::failed`], and each connection that is kept in [`Pool::closed`].

use std::collections::BTreeMap;
use std::time::Duration;

use crate::name::NodeName;
use crate::time::Time;
use crate::tracker::{DEFAULT_TTL, LeaseId, Tracker};

mod action;
mod cooldown;
mod dial;
mod distances;
mod ignored;
mod limits;
mod lost;
mod member;
mod outcome;
mod probe;
mod rebalance;
mod release;
mod rendezvous;
mod silent;
#[cfg(test)]
mod tests;

pub use action::{Action, Counts, DialDestination, ReachedProxy, Verdict};
use cooldown::Cooldown;
pub use cooldown::JitterSource;
use distances::Distances;
#[doc(hidden)]
pub use distances::{Failover, RoundTrips};
pub use ignored::{Ignored, IgnoredCounts, can_be_dialled};
pub use limits::Limits;
use lost::LostProxy;
use member::KnownProxy;
pub use member::{Member, MemberState};
#[doc(hidden)]
pub use probe::Probe;
use probe::Probing;
use rebalance::Rebalancing;
pub use release::ReleaseReason;
pub use rendezvous::{rank, sticky_score};

/// The former name of [`DialDestination`].
#[deprecated(note = "use `DialDestination`")]
pub use self::DialDestination as Whom;
/// The former name of [`JitterSource`].
#[deprecated(note = "use `JitterSource`")]
pub use self::JitterSource as Draw;
/// The former name of [`ReleaseReason`].
#[deprecated(note = "use `ReleaseReason`")]
pub use self::ReleaseReason as LetGo;
/// The former name of [`ReachedProxy`].
#[deprecated(note = "use `ReachedProxy`")]
pub type Reached = ReachedProxy;

/// A connection. It claims its proxy in the tracker until it is released, or until a connection to a newer
/// start of the proxy replaces it.
#[derive(Debug)]
struct PooledConnection {
    reached: ReachedProxy,
    since: Time,
    rtt: Duration,
    via_configured_address: bool,
    /// Whether it has been open for at least [`Limits::settle`].
    settled: bool,
    /// Whether the driver was asked to release it.
    released: bool,
    /// Whether another connection has claimed its proxy while it was silent.
    is_replaced: bool,
    /// The spread announced by its proxy.
    spread: Duration,
    /// Whether its proxy is draining, as reported by the proxy itself or by another one.
    draining: bool,
}

/// The connection pool of one agent. See the module documentation.
#[derive(Debug)]
pub struct Pool {
    agent: NodeName,
    limits: Limits,
    tracker: Tracker,
    configured_count: Option<u32>,
    /// The number of connections that a proxy announced last.
    announced_count: Option<u32>,
    members: BTreeMap<NodeName, KnownProxy>,
    /// Dials in progress: to this proxy, or, through a configured address, to any.
    dials: BTreeMap<LeaseId, Option<NodeName>>,
    connections: BTreeMap<LeaseId, PooledConnection>,
    /// Connections that are open, but do not count.
    silent: BTreeMap<LeaseId, PooledConnection>,
    /// The proxies whose connections have failed, the oldest first.
    lost: Vec<LostProxy>,
    is_urgent: bool,
    /// The last dial that got a [fallback](Pool::take_fallback).
    fallback: Option<LeaseId>,
    addresses: Vec<String>,
    next_address: usize,
    configured_failures: Cooldown,
    duplicates: Cooldown,
    /// The duplicates of the current [discovery](Pool::is_discovering); `None` if a failure has ended it.
    misses: Option<u8>,
    /// The pool dials no proxy before this time.
    paced_until: Time,
    spread: Duration,
    /// When the members or the number of wanted connections last changed.
    view_changed: Time,
    wanted: usize,
    /// When a proxy first sent a list of members.
    first_members_at: Option<Time>,
    /// `None` if rebalancing was never switched on.
    rebalancing: Option<Rebalancing>,
    distances: Distances,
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
            dials: BTreeMap::new(),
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

    fn count(&self) -> u32 {
        self.configured_count.or(self.announced_count).unwrap_or(0)
    }

    fn set_count(&mut self) {
        self.tracker.set_connection_count(self.count());
    }

    /// Handles an announcement of the proxy at the other end of `from`: how many connections an agent keeps
    /// unless its config sets a number, and over how long agents spread their dials after a loss. The longest
    /// spread of all connections applies, because a proxy that has just started knows few agents.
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
        // The spread of a lost connection applies until the next announcement.
        self.spread = others.max().unwrap_or_default().max(spread);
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
        let (name, epoch) = (connection.reached.proxy.clone(), connection.reached.epoch);
        let known = self.members.get(&name);
        if known.is_some_and(|known| known.epoch > epoch) {
            // An earlier start of a proxy that has already restarted.
            return;
        }
        self.retire(now, &name, MemberState::Draining);
        // The replacement is needed well before the drain deadline, whatever other wait applies.
        let dial_at = now + jitter.up_to(self.spread.min(within / 2));
        if now < self.paced_until {
            self.paced_until = self.paced_until.min(dial_at);
        } else {
            self.paced_until = dial_at;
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
        if self.misses != Some(0) && self.tracker.claimed_desired() >= want {
            self.misses = Some(0);
        }
        self.update_tiers();
        self.update_moves(now);
        self.update_probes(now);
        self.update_lost(now);
        self.poll_release(now)
            .or_else(|| self.poll_dial(now))
            .or_else(|| self.poll_move(now))
    }

    /// When to call [`Pool::poll`] next if there is no other input before.
    #[must_use]
    pub fn next_wake(&self, now: Time) -> Option<Time> {
        let cooling = self
            .members
            .values()
            .filter(|known| known.is_alive())
            .map(|known| known.cooldown.until());
        // An entry is valid until its expiry, inclusive.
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
        let apart = self.connected_but_reported_down();
        let want = self.tracker.want() + apart;
        Counts {
            desired: want.max(1),
            connected: match want {
                // Only the connected proxies are known.
                0 => self.in_use().count().min(1),
                _ => self.tracker.claimed_desired() + apart,
            },
            held: self.connections.len() + self.silent.len(),
            dialling: self.dials.len(),
            cooling: self
                .members
                .iter()
                .filter(|(name, known)| {
                    known.is_alive() && known.cooldown.until() > now && !self.is_connected(name)
                })
                .count(),
        }
    }

    /// When the wait after failed dials to the configured addresses ends.
    #[must_use]
    pub fn backoff_until(&self) -> Time {
        self.configured_failures.until()
    }

    /// The duration over which the agents of its proxies spread their dials.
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

    /// Those of [`Self::in_use`] whose proxies are neither draining nor reported as gone.
    fn serving(&self) -> impl Iterator<Item = &PooledConnection> {
        let connections = self.in_use().map(|(_, connection)| connection);
        connections.filter(|connection| {
            let known = self.members.get(&connection.reached.proxy);
            !connection.draining && known.is_some_and(KnownProxy::is_alive)
        })
    }

    fn connected_to(&self, lease: LeaseId) -> Option<&ReachedProxy> {
        Some(&self.connections.get(&lease)?.reached)
    }

    fn is_connected(&self, proxy: &NodeName) -> bool {
        self.tracker.is_claimed(&[proxy.as_str()])
    }

    fn is_desired(&self, proxy: &NodeName) -> bool {
        self.tracker
            .desired()
            .any(|desired| **desired == *proxy.as_str())
    }

    /// The connection to the latest start of a proxy, even if it has been released.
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
}
