//! The state of the pool, and the leases through which connections report to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_config::AgentBase;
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
use rand::Rng as _;
use rand::rngs::StdRng;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::failures::{FailureKind, Failures, LogDecision};
use crate::metrics::AgentMetrics;

const LOG_TARGET: &str = "node::agent::pool";

/// The number of stale views of one connection from which on a warning is logged. The view of any proxy may be stale
/// for a moment.
const STALE_VIEWS: u32 = 3;

/// The pool, shared by its driver and the tasks of its connections. The lock is held for one step of the state
/// machine, never across an await.
#[derive(Debug)]
pub struct PoolState {
    pool: Mutex<Inner>,
    changed: Notify,
    /// Notifies watchers that the counts may have changed.
    steps: Changes,
    start: Instant,
}

#[derive(Debug)]
struct Inner {
    pool: Pool,
    rng: Jitter,
    /// For each lease, the channel that requests the end of its connection.
    releases: BTreeMap<LeaseId, watch::Sender<Option<ReleaseReason>>>,
    failures: Failures,
    /// The full text of the last failed attempt or lost connection.
    last_failure: Option<String>,
    /// The connections whose proxies ask agents not to rebalance.
    against_rebalancing: BTreeSet<LeaseId>,
}

#[derive(Debug)]
struct Jitter(StdRng);

impl JitterSource for Jitter {
    fn up_to(&mut self, bound: Duration) -> Duration {
        self.0.random_range(Duration::ZERO..=bound)
    }
}

impl PoolState {
    /// Creates a pool of connections to the proxies of `cluster`.
    pub(super) fn new(config: &AgentBase, cluster: &Cluster, rng: StdRng) -> Self {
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

    /// See [`Pool::set_urgent`].
    pub(super) fn set_urgent(&self, is_urgent: bool) {
        self.lock().pool.set_urgent(is_urgent);
    }

    /// Returns the actions and the probe that are due, and when to poll again at the latest. `rebalance` is the agent's
    /// own setting.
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
        // All changes of the counts lead here: those by steps and those by time.
        self.steps.notify();
        (
            actions,
            probe,
            wake_at.map(|time| self.start + time.elapsed()),
        )
    }

    /// See [`Pool::probed`].
    pub(super) fn probed(&self, proxy: &NodeName, result: Option<(NodeName, RoundTrips)>) {
        self.step(|pool, now, _| pool.probed(now, proxy, result));
    }

    /// See [`Pool::failover`].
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
        self.lock().releases.insert(id, sender);
        Lease {
            id,
            state: self.clone(),
            release,
            connected: false,
            stale_views: 0,
        }
    }

    /// Requests that the connection of a lease ends in order.
    pub(super) fn release(&self, id: LeaseId, reason: ReleaseReason) {
        if let Some(sender) = self.lock().releases.get(&id) {
            sender.send_replace(Some(reason));
        }
    }

    pub(super) fn spread(&self) -> Duration {
        self.lock().pool.spread()
    }

    pub fn counts(&self) -> Counts {
        self.lock().pool.counts(self.now())
    }

    pub(super) fn update_metrics(&self, metrics: &AgentMetrics) {
        let backoff = self.lock().pool.backoff_until().since(self.now());
        metrics.pool(&self.counts(), backoff);
    }

    /// Returns a watcher of the pool's steps.
    pub(super) fn steps(&self) -> Watcher {
        self.steps.watch()
    }

    /// Records a failure. Returns whether to log it as a warning.
    pub(super) fn should_warn(&self, address: &str, kind: FailureKind, cause: String) -> bool {
        let now = Instant::now();
        let decision = self.lock().failures.failed(now, address, kind, cause);
        match decision {
            LogDecision::Warn => true,
            LogDecision::Repeated => false,
            LogDecision::TooMany => {
                tracing::warn!(
                    target: LOG_TARGET,
                    "too many proxies and addresses fail; further ones are logged at level debug"
                );
                false
            }
        }
    }

    /// Returns the full text of the last failure.
    pub(super) fn last_failure(&self) -> Option<String> {
        self.lock().last_failure.clone()
    }

    /// Returns one of the current failures.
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

    /// Resets the failures of `proxy`, dialled as `address`, after a connection was open for a while.
    pub(super) fn mark_settled(&self, address: &str, proxy: &NodeName) {
        let mut inner = self.lock();
        inner.failures.worked(address);
        inner.failures.worked(proxy.as_str());
    }
}

/// The lease of an attempt and its connection. Dropping it returns it to the pool, also after a panic or a
/// cancellation.
#[derive(Debug)]
pub(super) struct Lease {
    id: LeaseId,
    state: Arc<PoolState>,
    /// Set when the pool does not need the connection any more.
    pub(super) release: watch::Receiver<Option<ReleaseReason>>,
    connected: bool,
    stale_views: u32,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let (id, connected) = (self.id, self.connected);
        self.state.lock().against_rebalancing.remove(&id);
        self.state.step(|pool, now, draw| {
            if connected {
                pool.closed(now, id, draw);
            } else {
                pool.failed(now, id, draw);
            }
        });
        self.state.lock().releases.remove(&id);
    }
}

impl Lease {
    /// Whether the attempt may connect to `proxy`. One that moves a connection accepts only some proxies.
    pub(super) fn accepts(&self, proxy: &NodeName) -> bool {
        self.state.lock().pool.accepts(self.id, proxy)
    }

    /// Reports the proxy's hello to the pool. Returns whether to keep the connection.
    pub(super) fn connected(&mut self, hello: &ProxyHello) -> Verdict {
        let reached = ReachedProxy {
            proxy: hello.name.clone(),
            epoch: hello.epoch,
            group: hello.group.clone(),
            generation: hello.generation,
        };
        let id = self.id;
        let verdict = self.state.step(|pool, now, draw| {
            let verdict = pool.connected(now, id, reached, draw);
            // Until the proxy sends its view of the members, the view contains only itself.
            if verdict == Verdict::Keep {
                pool.members(now, Some(id), vec![member_from_hello(hello)]);
            }
            verdict
        });
        self.connected = verdict == Verdict::Keep;
        verdict
    }

    /// Applies a proxy's view of the members.
    pub(super) fn members(
        &mut self,
        metrics: &AgentMetrics,
        proxy: &NodeName,
        members: wire::Members,
        quic: &Connection,
    ) {
        let (rtt, own) = (quic.rtt(), quic.min_rtt());
        let round_trips = members.round_trips().map(|peers| RoundTrips { own, peers });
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
                    target: LOG_TARGET,
                    %proxy, reason = why.as_str(), count,
                    "ignoring some of the members that a proxy reported: {}", explain(why)
                );
            }
        }
    }

    /// See [`Pool::take_fallback`].
    pub(super) fn take_fallback(&self) -> Option<String> {
        self.state.lock().pool.take_fallback(self.id)
    }

    /// See [`Pool::fallback_answered`].
    pub(super) fn fallback_answered(&self) {
        self.state.lock().pool.fallback_answered(self.id);
    }

    /// Reports to the pool whether the connection is silent.
    pub(super) fn set_silent(&self, is_silent: bool) {
        self.state.step(|pool, now, draw| {
            if is_silent {
                pool.silent(now, self.id, draw);
            } else {
                pool.answered(now, self.id);
            }
        });
    }

    /// Reports to the pool that the proxy has reset the silent connection.
    pub(super) fn reset_by_proxy(&self) {
        let state = &self.state;
        for dial in state.step(|pool, now, draw| pool.reset_by_proxy(now, self.id, draw)) {
            state.release(dial, ReleaseReason::Surplus);
        }
    }

    /// Reports to the pool that the proxy is about to leave.
    pub(super) fn draining(&self, within: Duration) {
        self.state
            .step(|pool, now, draw| pool.draining(now, self.id, within, draw));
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

fn member(member: wire::Member) -> Member {
    Member {
        name: member.name,
        group: member.group,
        generation: member.generation,
        epoch: member.epoch,
        addresses: member.addresses,
        state: match member.state {
            // Most suspicions are refuted, and an unknown state of a later version is no reason to leave.
            wire::MemberState::Alive | wire::MemberState::Suspect | wire::MemberState::Other(_) => {
                MemberState::Alive
            }
            wire::MemberState::Draining => MemberState::Draining,
            wire::MemberState::Left | wire::MemberState::Down => MemberState::Gone,
        },
        ttl: Some(Duration::from_millis(member.ttl_ms)),
    }
}
