//! Moves connections to the agent's highest-ranked proxies, so that the shares of a fleet become even again.
//!
//! When a proxy restarts, its agents connect to others, and would stay there. Each agent ranks the proxies by
//! [distance](super::distances) and by a [hash](super::rendezvous). An unconnected proxy that ranks above a connected
//! one is a *better* proxy.
//!
//! A *move* replaces a connection with one to a better proxy. For example, the ranking is A, B, C, and an agent that
//! wants two connections has A and C. It connects to B as a third. When that connection has been open for a few seconds
//! (has *settled*), it [releases](super::release) C.
//!
//! A move begins when all of this is true:
//!
//! - The proxy has been better for its *hold time*. That time grows with the proxy's *setbacks*: failed moves to it,
//!   and connections to it that were lost or drained.
//! - The view, that is, the set of known proxies, is stable. A proxy that flaps keeps it unstable, so this wait is
//!   limited.
//! - The agent's own delay has passed since then. It is derived from the agent's name, so that a fleet does not move
//!   all at once.
//! - No [probe](super::probe) of an unknown distance is pending, unless the last one has failed.
//!
//! A move first tries the addresses that the better proxy advertises. If these fail, and the agent has reached all its
//! proxies through a load balancer, it *searches*: it connects to the balancer again and again until it reaches that
//! proxy.
//!
//! Only *desired* proxies are ranked: the live ones of the newest generation. The *spread* is a duration, announced by
//! the proxies, over which the agents of a fleet distribute their connection attempts.
//!
//! Each poll of the [pool](super) calls [`Pool::update_moves`], and [`Pool::poll_move`] if it has no other action.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::name::{Generation, NodeName};
use crate::time::Time;
use crate::tracker::LeaseId;

use super::{Action, AttemptDestination, Pool, rendezvous};

/// The hold times, indexed by the number of setbacks. One setback is an ordinary restart, and so does not extend the
/// time.
const HOLD_TIMES: [Duration; 4] = [
    Duration::from_secs(30),
    Duration::from_secs(30),
    Duration::from_secs(2 * 60),
    Duration::from_secs(8 * 60),
];

/// The hold time after more setbacks.
const HOLD_TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// Setbacks are forgotten after this time without another one, and without a restart of the proxy.
const SETBACK_MEMORY: Duration = Duration::from_secs(3600);

/// The longest wait for a stable view, after the hold time.
const STABLE_WAIT_MAX: Duration = Duration::from_secs(120);

/// The bound of an agent's own delay, unless the announced spread is longer.
const DELAY_BOUND_MIN: Duration = Duration::from_secs(15);

/// The attempts of a search for each desired proxy. With a balancer that chooses at random, 5 % of the searches then
/// miss the proxy.
const SEARCH_ATTEMPTS_PER_PROXY: usize = 3;

/// The most attempts of a search.
const SEARCH_ATTEMPTS_MAX: usize = 64;

/// The time between the attempts of a search, unless the announced spread is longer.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// No move begins while this many released connections still have streams.
const RELEASED_MAX: usize = 32;

/// The state of a pool that rebalances.
#[derive(Debug, Default)]
pub(super) struct Rebalancing {
    /// The desired proxies that rank above a connected one.
    better: BTreeMap<NodeName, BetterProxy>,
    setbacks: BTreeMap<NodeName, Setbacks>,
    step: Step,
    /// Whether rebalancing was switched off, so that no new move begins. A move that has begun is completed, because
    /// its new proxy may be the one that switches rebalancing off.
    is_paused: bool,
}

#[derive(Debug, Clone, Copy)]
struct BetterProxy {
    epoch: u64,
    /// Since when this start of the proxy has been better, without a gap.
    since: Time,
}

/// The failed moves to one generation of a proxy, and the connections to it that were lost or drained.
#[derive(Debug, Clone, Copy)]
struct Setbacks {
    generation: Generation,
    count: usize,
    last: Time,
}

/// The progress of the current move. There is at most one move at a time.
#[derive(Debug, Default)]
enum Step {
    /// No move is in progress.
    #[default]
    Idle,
    /// The attempt with this lease is in progress.
    Connecting(LeaseId, Move),
    /// A search continues at this time.
    Waiting(Time, Move),
    /// The new connection is open, and the lowest-ranked one is not released yet.
    Settling,
}

/// What a move is looking for.
#[derive(Debug)]
struct Move {
    /// The proxies that it accepts.
    to: Vec<NodeName>,
    /// How many more times it may try the load balancer, that is, a configured address.
    search_attempts: usize,
}

impl Pool {
    /// Sets whether connections move to the agent's highest-ranked proxies; at first they do not. With rebalancing, the
    /// driver must let the streams of a connection that is released as [`Surplus`](super::ReleaseReason::Surplus)
    /// continue without a deadline, because a move must not cut a stream. It should also call [`Pool::accepts`].
    pub fn set_rebalancing(&mut self, is_on: bool) {
        if is_on || self.rebalancing.is_some() {
            self.rebalancing.get_or_insert_default().is_paused = !is_on;
        }
    }

    /// Whether rebalancing is switched on.
    pub(super) fn rebalances(&self) -> bool {
        self.rebalancing
            .as_ref()
            .is_some_and(|state| !state.is_paused)
    }

    /// Whether the attempt of `lease` may connect to `proxy`. If not, the driver should report it as failed before the
    /// proxy registers the agent and begins to open streams.
    ///
    /// Only the attempt of a move rejects proxies: those that it is not looking for, unless a connection is missing.
    #[must_use]
    pub fn accepts(&self, lease: LeaseId, proxy: &NodeName) -> bool {
        match self.step() {
            Some(Step::Connecting(attempt, wanted)) if *attempt == lease => {
                wanted.to.contains(proxy) || self.tracker.claimed_desired() < self.tracker.want()
            }
            _ => true,
        }
    }

    /// The progress of the current move; `None` if rebalancing was never switched on.
    fn step(&self) -> Option<&Step> {
        self.rebalancing.as_ref().map(|state| &state.step)
    }

    fn replace_step(&mut self, step: Step) -> Option<Step> {
        let state = self.rebalancing.as_mut()?;
        Some(std::mem::replace(&mut state.step, step))
    }

    /// The lease of the attempt of a move, while that attempt is in progress.
    pub(super) fn attempt_of_move(&self) -> Option<LeaseId> {
        match self.step()? {
            Step::Connecting(lease, _) => Some(*lease),
            Step::Idle | Step::Waiting(..) | Step::Settling => None,
        }
    }

    /// Whether the attempt of a move is in progress.
    pub(super) fn is_connecting_for_move(&self) -> bool {
        self.attempt_of_move().is_some()
    }

    /// Whether `lease` belongs to the attempt of a move.
    pub(super) fn is_move(&self, lease: LeaseId) -> bool {
        self.attempt_of_move() == Some(lease)
    }

    /// Whether a move has opened its connection, and waits for the release of another one.
    pub(super) fn has_moved(&self) -> bool {
        matches!(self.step(), Some(Step::Settling))
    }

    /// Handles the connection of a move.
    pub(super) fn move_connected(&mut self) {
        debug_assert!(self.is_connecting_for_move());
        self.replace_step(Step::Settling);
    }

    /// Handles the failure of the attempt of a move. The move continues as a search if it has attempts left. Otherwise
    /// it ends, with a setback for each proxy that it was looking for.
    pub(super) fn move_failed(&mut self, now: Time) {
        let Some(Step::Connecting(_, failed)) = self.replace_step(Step::Idle) else {
            return;
        };
        if failed.search_attempts > 0 {
            let next = now + self.spread.max(SEARCH_INTERVAL_MIN);
            self.replace_step(Step::Waiting(next, failed));
            return;
        }
        for proxy in &failed.to {
            if let Some(generation) = self.members.get(proxy).map(|known| known.generation) {
                self.record_setback(now, proxy, generation);
            }
        }
    }

    /// Counts a setback of a proxy, which extends its hold time. The count starts anew for another generation, because
    /// that is a new deployment of the proxy.
    pub(super) fn record_setback(&mut self, now: Time, proxy: &NodeName, generation: Generation) {
        let Some(Rebalancing { setbacks, .. }) = &mut self.rebalancing else {
            return;
        };
        setbacks.retain(|_, earlier| now < earlier.last + SETBACK_MEMORY);
        let earlier = setbacks.remove(proxy);
        let earlier = earlier.filter(|earlier| earlier.generation == generation);
        if setbacks.len() < self.limits.members_max {
            let counted = Setbacks {
                generation,
                count: earlier.map_or(0, |earlier| earlier.count).saturating_add(1),
                last: now,
            };
            setbacks.insert(proxy.clone(), counted);
        }
    }

    /// Updates the set of better proxies, and ends a move that has no connection to release.
    pub(super) fn update_moves(&mut self, now: Time) {
        if self.rebalancing.is_none() {
            return;
        }
        // `claimed_desired` is the number of connected desired proxies. If it no longer exceeds the wanted number, the
        // surplus connection was released or lost, and the move is complete.
        if self.has_moved() && self.tracker.claimed_desired() <= self.tracker.want() {
            self.replace_step(Step::Idle);
        }

        let better = self.find_better();
        let Some(state) = &mut self.rebalancing else {
            return;
        };
        let earlier = std::mem::take(&mut state.better);
        for (name, epoch) in better {
            let unchanged = earlier.get(&name).filter(|proxy| proxy.epoch == epoch);
            if unchanged.is_none()
                && let Some(setbacks) = state.setbacks.get_mut(&name)
                && now < setbacks.last + SETBACK_MEMORY
            {
                // The proxy has restarted, or has become better again, so it may still be flapping. Without a
                // connection to it, the agent cannot count new setbacks. It keeps the old ones from expiring instead.
                setbacks.last = now;
            }
            let since = unchanged.map_or(now, |proxy| proxy.since);
            state.better.insert(name, BetterProxy { epoch, since });
        }
    }

    /// The unconnected desired proxies that rank above one of the wanted connections, with their epochs.
    fn find_better(&self) -> Vec<(NodeName, u64)> {
        let want = self.tracker.want();
        // Nothing moves while a connection is missing, or if the agent connects to all desired proxies anyway.
        if !self.rebalances()
            || self.tracker.claimed_desired() < want
            || self.tracker.desired().count() == want
        {
            return Vec::new();
        }

        // Walks down the ranking to the last of the wanted connections. Each unconnected proxy before it is better.
        let mut connected = 0;
        self.desired_by_rank()
            .into_iter()
            .take_while(|name| {
                connected += usize::from(self.is_connected(name));
                connected < want
            })
            .filter(|name| !self.is_connected(name))
            .filter_map(|name| Some((name.clone(), self.members.get(name)?.epoch)))
            .collect()
    }

    /// The desired proxies, the highest-ranked first.
    pub(super) fn desired_by_rank(&self) -> Vec<&NodeName> {
        let desired = self.tracker.desired();
        let mut names: Vec<&NodeName> = desired
            .filter_map(|name| self.members.get_key_value(&**name))
            .map(|(name, _)| name)
            .collect();
        names.sort_by_cached_key(|name| Reverse((rendezvous::rank(&self.agent, name), *name)));
        self.order_by_distance(&mut names);
        names
    }

    /// Whether `proxy` ranks above a connected one.
    pub(super) fn is_better(&self, proxy: &NodeName) -> bool {
        let state = self.rebalancing.as_ref();
        state.is_some_and(|state| state.better.contains_key(proxy))
    }

    /// When a move to `proxy` may begin; `None` if it is not a better one.
    fn move_time(&self, proxy: &NodeName) -> Option<Time> {
        let state = self.rebalancing.as_ref()?;
        let better = state.better.get(proxy)?;
        let known = self.members.get(proxy)?;

        let setbacks = state.setbacks.get(proxy).filter(|setbacks| {
            setbacks.generation == known.generation && better.since < setbacks.last + SETBACK_MEMORY
        });
        let count = setbacks.map_or(0, |setbacks| setbacks.count);
        let last = setbacks.map_or(Time::ZERO, |setbacks| setbacks.last);
        let held_until = better.since.max(last) + *HOLD_TIMES.get(count).unwrap_or(&HOLD_TIME_MAX);

        // The move waits for the later of the hold time and a stable view, but for the view only up to a limit.
        let stable_at = self.view_changed + self.limits.stable;
        let delay = rendezvous::own_delay(&self.agent, self.spread.max(DELAY_BOUND_MIN));
        Some(stable_at.clamp(held_until, held_until + STABLE_WAIT_MAX) + delay)
    }

    /// The times at which moves may begin or continue.
    pub(super) fn move_times(&self) -> impl Iterator<Item = Time> {
        let search = match self.step() {
            Some(Step::Waiting(next, _)) => Some(*next),
            _ => None,
        };
        let better = self
            .rebalancing
            .iter()
            .flat_map(|state| state.better.keys());
        better.filter_map(|name| self.move_time(name)).chain(search)
    }

    /// The next attempt of a move.
    pub(super) fn poll_move(&mut self, now: Time) -> Option<Action> {
        let is_due = match self.step()? {
            Step::Idle => !self.probing.delays_moves() && self.move_times().any(|time| time <= now),
            Step::Waiting(next, _) => *next <= now,
            Step::Connecting(..) | Step::Settling => false,
        };
        if !is_due || !self.is_at_rest(now) {
            return None;
        }

        // The step is `Idle` from here on, so a search ends if one of the following `?` returns.
        let (destination, next) = match self.replace_step(Step::Idle)? {
            Step::Waiting(_, earlier) => self.search(now, earlier.search_attempts)?,
            Step::Idle | Step::Connecting(..) | Step::Settling => self.begin_move(now)?,
        };
        let lease = self.acquire_one_more(now)?;
        self.replace_step(Step::Connecting(lease, next));
        Some(self.begin_attempt(lease, destination))
    }

    /// Whether the pool has exactly the wanted connections, and nothing else is changing them.
    ///
    /// No wait or attempt may be in progress, all connections in use must be settled and not draining, and fewer than
    /// [`RELEASED_MAX`] released ones may still be open.
    pub(super) fn is_at_rest(&self, now: Time) -> bool {
        now >= self.paced_until
            && self.attempts.is_empty()
            && self.tracker.claimed_desired() == self.tracker.want()
            && self.connections.len() - self.in_use().count() < RELEASED_MAX
            && self
                .in_use()
                .all(|(_, connection)| connection.settled && !connection.draining)
    }

    /// The better proxies to which a move may begin now, the best first.
    ///
    /// Only as many are returned as the agent would keep. If it wants one connection and two better proxies are due,
    /// that is only the higher-ranked one.
    fn destinations(&self, now: Time, is_usable: impl Fn(&NodeName) -> bool) -> Vec<NodeName> {
        let is_due = |name| self.move_time(name).is_some_and(|time| time <= now);
        self.desired_by_rank()
            .into_iter()
            .filter(|name| self.is_connected(name) || (is_due(name) && is_usable(name)))
            .take(self.tracker.want())
            .filter(|name| !self.is_connected(name))
            .cloned()
            .collect()
    }

    /// The first attempt of a move: to the advertised addresses of the best destination, or a search if it has none.
    fn begin_move(&self, now: Time) -> Option<(AttemptDestination, Move)> {
        let search_attempts = self.search_attempts();
        let addresses = |name: &NodeName| {
            let addresses = &self.members.get(name)?.addresses;
            (!addresses.is_empty()).then(|| addresses.clone())
        };
        let is_usable = |name: &NodeName| search_attempts > 0 || addresses(name).is_some();
        let proxy = self.destinations(now, is_usable).into_iter().next()?;
        let Some(addresses) = addresses(&proxy) else {
            return self.search(now, search_attempts);
        };
        let to = vec![proxy.clone()];
        let destination = AttemptDestination::Directed { proxy, addresses };
        Some((
            destination,
            Move {
                to,
                search_attempts,
            },
        ))
    }

    /// The next of the remaining `attempts` of a search, which accepts any proxy to which a move is due. `None` if no
    /// attempt, no configured address or no such proxy is left.
    fn search(&self, now: Time, attempts: usize) -> Option<(AttemptDestination, Move)> {
        let address = self.addresses.get(self.next_address)?.clone();
        let next = Move {
            to: self.destinations(now, |_| true),
            search_attempts: attempts.checked_sub(1)?,
        };
        (!next.to.is_empty()).then_some((AttemptDestination::Configured { address }, next))
    }

    /// How many attempts a search may make. A result above zero also shows that the agent depends on a load balancer.
    ///
    /// It is zero if a connection was made directly to a proxy, or if each configured address is one that a proxy
    /// advertises, and so is no load balancer.
    pub(super) fn search_attempts(&self) -> usize {
        let is_advertised = |address| {
            let mut members = self.members.values();
            members.any(|known| known.addresses.contains(address))
        };
        let mut connections = self.in_use();
        if connections.any(|(_, connection)| !connection.via_configured_address)
            || self.addresses.iter().all(is_advertised)
        {
            return 0;
        }
        (self.tracker.desired().count() * SEARCH_ATTEMPTS_PER_PROXY).min(SEARCH_ATTEMPTS_MAX)
    }
}
