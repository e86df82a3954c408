//! Shares the pool's state machine between tasks, and ties each of its leases to a guard.
//!
//! The *pool* is an agent's set of connections to proxies. [`Pool`], a pure state machine, decides which ones to open
//! and close. [`PoolState`] puts it behind a lock, and supplies its time and randomness. The *driver*, [`crate::run`],
//! polls it for actions.
//!
//! A *lease* is the state machine's permission for one connection attempt. If the attempt succeeds, the same lease
//! identifies the connection. A lease that is never returned would count as an attempt or a connection forever. So the
//! task of a connection holds it as a [`Lease`], reports all events through that guard, and returns the lease by
//! dropping it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_config::AgentConfig;
use mesh_io::changes::{Changes, Watcher};
use mesh_link::quic::Connection;
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::pool::{
    Action, Counts, Failover, Ignored, JitterSource, Limits, Member, MemberState, Pool, Probe,
    ReachedProxy, ReleaseReason, RoundTrips, Verdict,
};
use mesh_proto::time::Time;
use mesh_proto::tracker::LeaseId;
use mesh_proto::wire::{self, ProxyHello};
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::failures::{FailureKind, Failures, LogDecision};
use crate::log_target;
use crate::metrics::AgentMetrics;

/// The number of stale lists of members on one connection at which a warning is logged. A list is stale if it names an
/// earlier start or rollout (*generation*) of a proxy than the agent knows. A single one is normal, because any proxy
/// may lag behind for a moment.
const STALE_VIEWS: u32 = 3;

/// The pool's state machine, shared by its driver and the tasks of its connections.
///
/// An input that can make an action due goes through `step`, which wakes the driver. The driver then calls `poll`, and
/// executes the actions. The lock is held for one step of the state machine, never across an await.
#[derive(Debug)]
pub struct PoolState {
    pool: Mutex<Inner>,
    /// Wakes the driver after a step.
    changed: Notify,
    /// Notifies watchers after each poll, because the numbers of connections may have changed.
    steps: Changes,
    /// The instant that is zero in the state machine's [`Time`].
    start: Instant,
}

#[derive(Debug)]
struct Inner {
    pool: Pool,
    rng: Jitter,
    /// For each lease, the channel that requests the end of its connection.
    releases: BTreeMap<LeaseId, watch::Sender<Option<ReleaseReason>>>,
    /// The recent failures, which decide whether the next one is logged as a warning.
    failures: Failures,
    /// The full text of the last failed attempt or lost connection.
    last_failure: Option<String>,
    /// The connections whose proxies ask agents not to rebalance, that is, not to move connections to other proxies.
    against_rebalancing: BTreeSet<LeaseId>,
}

/// The randomness of the state machine.
#[derive(Debug)]
struct Jitter(StdRng);

impl JitterSource for Jitter {
    fn up_to(&mut self, bound: Duration) -> Duration {
        self.0.random_range(Duration::ZERO..=bound)
    }
}

impl PoolState {
    /// Creates a pool of connections to the proxies of `cluster`.
    pub(super) fn new(config: &AgentConfig, cluster: &Cluster, rng: StdRng) -> Self {
        let pool = Pool::new(
            config.common.name.clone(),
            cluster.as_str(),
            config.proxies.clone(),
            config.connection_count,
            Limits::default(),
        );
        let inner = Inner {
            pool,
            rng: Jitter(rng),
            releases: BTreeMap::new(),
            failures: Failures::default(),
            last_failure: None,
            against_rebalancing: BTreeSet::new(),
        };
        Self {
            pool: Mutex::new(inner),
            changed: Notify::new(),
            steps: Changes::default(),
            start: Instant::now(),
        }
    }

    fn now(&self) -> Time {
        Time::since_start(self.start.elapsed())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.pool.lock()
    }

    /// Executes one step of the state machine, and wakes the driver.
    fn step<T>(&self, step: impl FnOnce(&mut Pool, Time, &mut dyn JitterSource) -> T) -> T {
        let mut inner = self.lock();
        let Inner { pool, rng, .. } = &mut *inner;
        let result = step(pool, self.now(), rng);
        drop(inner);
        self.changed.notify_one();
        result
    }

    /// Sets the configured addresses and the number of connections.
    pub fn configure(&self, addresses: Vec<String>, connection_count: Option<u32>) {
        self.step(|pool, _, _| pool.configure(addresses, connection_count));
    }

    /// Sets whether any stream will end unless the agent connects soon. While the pool has no connection, its backoff
    /// then does not grow. This affects only later waits, so the driver is not woken.
    pub(super) fn set_urgent(&self, is_urgent: bool) {
        self.lock().pool.set_urgent(is_urgent);
    }

    /// Returns the actions and the probe that are due, and when to poll again at the latest.
    ///
    /// `rebalance` is the agent's own setting. Without one, the pool rebalances unless a connected proxy objects.
    pub(super) fn poll(
        &self,
        rebalance: Option<bool>,
    ) -> (Vec<Action>, Option<Probe>, Option<Instant>) {
        let mut inner = self.lock();
        let now = self.now();
        let rebalances = rebalance.unwrap_or(inner.against_rebalancing.is_empty());
        inner.pool.set_rebalancing(rebalances);
        let actions = std::iter::from_fn(|| inner.pool.poll(now)).collect();
        let probe = inner.pool.poll_probe(now);
        let wake_at = inner.pool.next_wake(now);
        drop(inner);

        // A poll follows each step and each timer, so this one notification covers all changes of the counts.
        self.steps.notify();
        (
            actions,
            probe,
            wake_at.map(|time| self.start + time.elapsed()),
        )
    }

    /// Reports the end of a *probe* of `proxy`, a short connection that measures the round trip. `result` has the proxy
    /// that has answered, if any, and its round trips.
    pub(super) fn probed(&self, proxy: &NodeName, result: Option<(NodeName, RoundTrips)>) {
        self.step(|pool, now, _| pool.probed(now, proxy, result));
    }

    /// Returns the failover, if the agent has used a near proxy within the last day, and now uses only far ones.
    pub fn failover(&self) -> Option<Failover> {
        self.lock().pool.failover(self.now())
    }

    /// Completes after a step of the state machine.
    pub(super) async fn needs_poll(&self) {
        self.changed.notified().await;
    }

    /// Creates the guard of a lease that the state machine has granted.
    pub(super) fn lease(self: &Arc<Self>, id: LeaseId) -> Lease {
        let (sender, release) = watch::channel(None);
        let previous = self.lock().releases.insert(id, sender);
        debug_assert!(previous.is_none(), "a lease has only one guard");
        Lease {
            id,
            state: self.clone(),
            release,
            connected: false,
            stale_views: 0,
        }
    }

    /// Requests that the connection of a lease ends in order, or that its attempt to connect is abandoned.
    pub(super) fn release(&self, id: LeaseId, reason: ReleaseReason) {
        if let Some(sender) = self.lock().releases.get(&id) {
            sender.send_replace(Some(reason));
        }
    }

    /// Returns the time window over which all agents spread their connection attempts, so that they do not reconnect at
    /// once.
    pub(super) fn spread(&self) -> Duration {
        self.lock().pool.spread()
    }

    /// Returns the configured addresses that a new attempt tries beside its own. See [`Pool::alternatives`].
    pub(super) fn alternatives(&self) -> Vec<String> {
        self.lock().pool.alternatives()
    }

    /// Returns the numbers of current and wanted connections.
    pub fn counts(&self) -> Counts {
        self.lock().pool.counts(self.now())
    }

    pub(super) fn update_metrics(&self, metrics: &AgentMetrics) {
        let backoff = self.lock().pool.backoff_until().since(self.now());
        metrics.pool(&self.counts(), backoff);
    }

    /// Returns a watcher that is notified whenever [`Self::counts`] may have changed.
    pub(super) fn steps(&self) -> Watcher {
        self.steps.watch()
    }

    /// Records a failure of `address`, which may also be a proxy's name. Returns whether to log it as a warning.
    pub(super) fn should_warn(&self, address: &str, kind: FailureKind, cause: String) -> bool {
        let now = Instant::now();
        let decision = self.lock().failures.failed(now, address, kind, cause);
        match decision {
            LogDecision::Warn => true,
            LogDecision::Repeated => false,
            LogDecision::TooMany => {
                tracing::warn!(
                    target: log_target::POOL,
                    "too many proxies and addresses fail; further ones are logged at level debug"
                );
                false
            }
        }
    }

    /// Returns the full text of the last failed attempt or lost connection, even if the pool has recovered since.
    pub(super) fn last_failure(&self) -> Option<String> {
        self.lock().last_failure.clone()
    }

    /// Returns one of the recent failures that no working connection has cleared yet, for the agent's status.
    pub fn current_failure(&self) -> Option<String> {
        self.lock().failures.example()
    }

    /// Like [`Self::should_warn`], and stores `message` as the last failure.
    pub(super) fn record_failure(
        &self,
        address: &str,
        kind: FailureKind,
        cause: String,
        message: &str,
    ) -> bool {
        self.lock().last_failure = Some(format!("{address}: {message}"));
        self.should_warn(address, kind, cause)
    }

    /// Resets the failures of `proxy`, reached at `address`, after a connection was open for a while, so that the next
    /// one is a warning again. This affects only the log, and not the state machine.
    pub(super) fn mark_settled(&self, address: &str, proxy: &NodeName) {
        let mut inner = self.lock();
        inner.failures.worked(address);
        inner.failures.worked(proxy.as_str());
    }
}

/// The lease of an attempt to connect, and then of its connection.
///
/// The task calls [`Self::connected()`] at most once, when the proxy's hello has arrived. If the verdict is to keep the
/// connection, it also reports the proxy's lists of members, its drain, and silences. A connection that replaces
/// another one to the same proxy takes over its lease.
///
/// Dropping the lease returns it to the state machine, also after a panic or a cancellation: as a closed connection if
/// the connection was kept, and otherwise as a failed attempt.
#[derive(Debug)]
pub(super) struct Lease {
    id: LeaseId,
    state: Arc<PoolState>,
    /// Set when the pool does not need the connection any more.
    pub(super) release: watch::Receiver<Option<ReleaseReason>>,
    /// Whether the state machine has kept the connection.
    connected: bool,
    /// How many of the proxy's lists of members were stale: see [`STALE_VIEWS`].
    stale_views: u32,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let id = self.id;
        let connected = self.connected;
        tracing::trace!(target: log_target::POOL, lease = id.get(), was_connected = connected, "returning a lease");
        self.state.lock().against_rebalancing.remove(&id);
        self.state.step(|pool, now, jitter| {
            if connected {
                pool.closed(now, id, jitter);
            } else {
                pool.failed(now, id, jitter);
            }
        });
        self.state.lock().releases.remove(&id);
    }
}

impl Lease {
    /// Whether the attempt may connect to `proxy`. This can be `false` only while the pool moves a connection to
    /// certain proxies (it *rebalances*), and another one has answered.
    pub(super) fn accepts(&self, proxy: &NodeName) -> bool {
        self.state.lock().pool.accepts(self.id, proxy)
    }

    /// Reports the proxy's hello to the pool. Returns whether to keep the connection.
    pub(super) fn connected(&mut self, hello: &ProxyHello) -> Verdict {
        debug_assert!(!self.connected, "a lease reports only one hello");

        let reached = ReachedProxy {
            proxy: hello.name.clone(),
            epoch: hello.epoch,
            group: hello.group.clone(),
            generation: hello.generation,
        };
        let id = self.id;
        let verdict = self.state.step(|pool, now, jitter| {
            let verdict = pool.connected(now, id, reached, jitter);
            // The hello is applied as a list with one member, because the proxy's full list arrives later.
            if verdict == Verdict::Keep {
                pool.members(now, Some(id), vec![member_from_hello(hello)]);
            }
            verdict
        });
        tracing::trace!(target: log_target::POOL, lease = id.get(), proxy = %hello.name, epoch = hello.epoch, group = %hello.group, generation = %hello.generation, ?verdict, "decided whether to keep a connection");
        self.connected = verdict == Verdict::Keep;
        verdict
    }

    /// Applies a proxy's `Members` frame: its view of the cluster's proxies, its settings for agents, and its round
    /// trips to its peers. Counts and logs the entries that the state machine has ignored.
    pub(super) fn members(
        &mut self,
        metrics: &AgentMetrics,
        proxy: &NodeName,
        members: wire::Members,
        quic: &Connection,
    ) {
        let rtt = quic.rtt();
        let min_rtt = quic.min_rtt();
        let round_trips = members.round_trips().map(|peers| RoundTrips {
            own: min_rtt,
            peers,
        });
        let spread = Duration::from_millis(members.reconnect_spread_ms);
        let count = members.agent_connection_count;
        if members.allows_rebalancing() {
            self.state.lock().against_rebalancing.remove(&self.id);
        } else {
            self.state.lock().against_rebalancing.insert(self.id);
        }

        let view = members.members.into_iter().map(member).collect();
        let ignored = self.state.step(|pool, now, _| {
            pool.announced(Some(self.id), count, spread);
            pool.rtt(self.id, rtt);
            let ignored = pool.members(now, Some(self.id), view);
            if let Some(round_trips) = round_trips {
                pool.measured(now, self.id, round_trips);
            }
            ignored
        });

        tracing::trace!(target: log_target::POOL, lease = self.id.get(), %proxy, connection_count = ?count, ?spread, ?rtt, "applied a list of members");
        metrics.ignored(&ignored);
        for (why, count) in ignored.iter() {
            if why == Ignored::Stale {
                self.stale_views = self.stale_views.saturating_add(1);
                if self.stale_views < STALE_VIEWS {
                    continue;
                }
            }
            let kind = FailureKind::IgnoredMembers(why);
            if self.state.should_warn(proxy.as_str(), kind, String::new()) {
                tracing::warn!(
                    target: log_target::POOL,
                    %proxy, reason = why.as_str(), count,
                    "ignoring some of the members that a proxy reported: {}", explain(why)
                );
            }
        }
    }

    /// Returns a *fallback*, if this attempt gets one: a configured address to try beside the addresses that its proxy
    /// advertises. See [`Pool::take_fallback`].
    pub(super) fn take_fallback(&self) -> Option<String> {
        self.state.lock().pool.take_fallback(self.id)
    }

    /// Reports that the fallback has answered first. The proxy that the attempt was meant for then counts as
    /// unreachable.
    pub(super) fn fallback_answered(&self) {
        self.state.lock().pool.fallback_answered(self.id);
    }

    /// Reports whether the connection is [silent](mesh_proto::silence). The pool replaces a silent one like a lost one.
    pub(super) fn set_silent(&self, is_silent: bool) {
        tracing::trace!(target: log_target::POOL, lease = self.id.get(), is_silent, "reporting whether a connection is silent");
        self.state.step(|pool, now, jitter| {
            if is_silent {
                pool.silent(now, self.id, jitter);
            } else {
                pool.answered(now, self.id);
            }
        });
    }

    /// Reports a stateless reset of the silent connection, which shows that its proxy has restarted. Abandons the
    /// pending attempts that [`Pool::reset_by_proxy`] returns: those of all agents would otherwise retransmit at the
    /// same time.
    pub(super) fn reset_by_proxy(&self) {
        let state = &self.state;
        for attempt in state.step(|pool, now, jitter| pool.reset_by_proxy(now, self.id, jitter)) {
            tracing::trace!(target: log_target::POOL, lease = attempt.get(), reset_lease = self.id.get(), "abandoning an attempt, because a proxy has restarted");
            // An attempt ends on any release, so the reason does not matter.
            state.release(attempt, ReleaseReason::Surplus);
        }
    }

    /// Reports to the pool that the proxy will stop `within` this time.
    pub(super) fn draining(&self, within: Duration) {
        tracing::trace!(target: log_target::POOL, lease = self.id.get(), ?within, "reporting that a proxy is draining");
        self.state
            .step(|pool, now, jitter| pool.draining(now, self.id, within, jitter));
    }
}

/// Returns the likely cause of ignored members, and what to check.
fn explain(why: Ignored) -> &'static str {
    match why {
        Ignored::OverLimit => {
            "their number exceeds the limit; check that this is a proxy of your mesh"
        }
        Ignored::Duplicate => {
            "it reported a member several times, and the last entry is used; check its version"
        }
        Ignored::Stale => {
            "it keeps reporting an earlier start or generation; check whether a proxy lost its state_dir, and whether this one is connected to its peers"
        }
        Ignored::Address => {
            "an advertised address cannot be dialled; check quic.advertise of the proxies"
        }
        Ignored::Ttl => {
            "a time to live is out of bounds, and the nearest limit is used; check its version"
        }
    }
}

/// Returns the state machine's entry for the proxy that has sent `hello`.
fn member_from_hello(hello: &ProxyHello) -> Member {
    Member {
        name: hello.name.clone(),
        group: hello.group.clone(),
        generation: hello.generation,
        epoch: hello.epoch,
        addresses: Vec::new(),
        state: MemberState::Alive,
        ttl: None,
    }
}

/// Converts an entry of a `Members` frame to the state machine's form.
fn member(member: wire::Member) -> Member {
    Member {
        name: member.name,
        group: member.group,
        generation: member.generation,
        epoch: member.epoch,
        addresses: member.addresses,
        state: match member.state {
            // A suspected proxy usually proves to be alive. A state that only later versions know is no reason to
            // leave a proxy either.
            wire::MemberState::Alive | wire::MemberState::Suspect | wire::MemberState::Other(_) => {
                MemberState::Alive
            }
            wire::MemberState::Draining => MemberState::Draining,
            wire::MemberState::Left | wire::MemberState::Down => MemberState::Gone,
        },
        ttl: Some(Duration::from_millis(member.ttl_ms)),
    }
}
