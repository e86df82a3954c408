//! Looks for proxies that the agent has lost, and that no other proxy reports as alive.
//!
//! Such a proxy has usually crashed. But it may only be cut off from its peers, and then no list of members names it
//! again, although users still connect to it. So an agent that wants more connections sends it a [probe](super::probe),
//! a short test connection, less and less often. If it answers, it becomes a member again. Until then the pool does not
//! want a connection to it, so none counts as missing.
//!
//! The pool calls [`Pool::record_lost`] when a connection fails, and [`Pool::update_lost`] in each poll. A probe begins
//! in [`Pool::poll_lost`], and ends in [`Pool::probed_lost`].

use std::time::Duration;

use super::{IgnoredCounts, Member, MemberState, Pool, PooledConnection, Probe, rendezvous};
use crate::name::NodeName;
use crate::time::Time;

/// The most lost proxies that are remembered. One of them is enough to learn the others of its part of the mesh.
const LOST_MAX: usize = 8;

/// How long a lost proxy is remembered.
const MEMORY: Duration = Duration::from_hours(24);

/// The wait before a probe is the time since the loss divided by this, but from [`WAIT_MIN`] to [`WAIT_MAX`]. A delay
/// derived from the agent's name is added: up to as much again, or up to the pool's spread if that is longer.
const AGE_DIVISOR: u32 = 8;
const WAIT_MIN: Duration = Duration::from_secs(5);
const WAIT_MAX: Duration = Duration::from_mins(10);

/// A proxy whose connection has failed.
#[derive(Debug)]
pub(super) struct LostProxy {
    /// Its last entry in the list of members, which is restored if the proxy answers a probe.
    member: Member,
    /// When the connection failed.
    since: Time,
    search: Search,
}

/// The state of the search for one lost proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Search {
    /// No probe is scheduled, for example because the proxy is known as alive, or the agent has enough connections.
    Unneeded,
    /// The next probe is due at this time.
    Due(Time),
    /// A probe is running.
    Probing,
}

impl Pool {
    /// Remembers the proxy of a connection that has failed, unless it was about to stop.
    pub(super) fn record_lost(&mut self, now: Time, connection: &PooledConnection) {
        let name = &connection.reached.proxy;
        let Some(known) = self.members.get(name) else {
            return;
        };
        if connection.draining || known.state == MemberState::Draining || self.is_connected(name) {
            return;
        }

        let member = Member {
            name: name.clone(),
            group: known.group.clone(),
            generation: known.generation,
            epoch: known.epoch,
            addresses: known.addresses.clone(),
            state: MemberState::Alive,
            ttl: None,
        };

        self.forget_lost(name);
        if self.lost.len() == LOST_MAX {
            self.lost.remove(0);
        }
        self.lost.push(LostProxy {
            member,
            since: now,
            search: Search::Unneeded,
        });
        debug_assert!(self.lost.len() <= LOST_MAX);
    }

    /// Ends the search for a proxy, because it is connected again or is draining.
    pub(super) fn forget_lost(&mut self, name: &NodeName) {
        self.lost.retain(|lost| lost.member.name != *name);
    }

    /// Schedules the next probe of each lost proxy that is needed.
    pub(super) fn update_lost(&mut self, now: Time) {
        let mut all = std::mem::take(&mut self.lost);
        all.retain(|lost| now < lost.since + MEMORY);
        for lost in all.iter_mut().filter(|lost| lost.search != Search::Probing) {
            if !self.needs_lost(&lost.member) {
                lost.search = Search::Unneeded;
            } else if lost.search == Search::Unneeded {
                let wait = ((now - lost.since) / AGE_DIVISOR).clamp(WAIT_MIN, WAIT_MAX);
                let own_delay = rendezvous::own_delay(&self.agent, wait.max(self.spread));
                lost.search = Search::Due(now + wait + own_delay);
            }
        }
        self.lost = all;
    }

    /// Whether the agent would connect to this proxy, but has no dial that could find it.
    ///
    /// An agent without any connection dials its configured addresses anyway. A proxy that advertises no address can
    /// only be found through a load balancer, which [`Self::search_dials`] indicates.
    fn needs_lost(&self, lost: &Member) -> bool {
        let count = usize::try_from(self.count()).unwrap_or(usize::MAX);
        let connections = self.in_use().count();
        let is_alive_or_replaced = self.members.iter().any(|(name, known)| {
            let is_newer = known.group == lost.group && known.generation > lost.generation;
            known.is_alive() && (*name == lost.name || is_newer)
        });
        let has_address = !lost.addresses.is_empty() || self.search_dials() > 0;
        connections > 0
            && (count == 0 || connections < count)
            && !is_alive_or_replaced
            && has_address
    }

    /// Counts the proxies that answer this agent although a peer reports them as down. In a partition, each side
    /// reports the proxies of the other side as down.
    ///
    /// The result is limited, so that these and the wanted connections together do not exceed the connection count.
    pub(super) fn connected_but_reported_down(&self) -> usize {
        let is_reported_down = |connection: &PooledConnection| {
            let known = self.members.get(&connection.reached.proxy);
            !connection.draining && known.is_some_and(|known| known.state == MemberState::Gone)
        };
        let unused_count = match usize::try_from(self.count()) {
            Ok(0) | Err(_) => usize::MAX,
            Ok(count) => count.saturating_sub(self.tracker.want()),
        };
        self.in_use()
            .filter(|(_, connection)| is_reported_down(connection))
            .take(unused_count)
            .count()
    }

    /// The times of the next probes.
    pub(super) fn lost_times(&self) -> impl Iterator<Item = Time> {
        self.lost.iter().filter_map(|lost| match lost.search {
            Search::Due(at) => Some(at),
            Search::Unneeded | Search::Probing => None,
        })
    }

    /// Returns a probe that is due.
    pub(super) fn poll_lost(&mut self, now: Time) -> Option<Probe> {
        debug_assert!(
            self.lost.iter().all(|lost| lost.search != Search::Probing),
            "only one probe runs at a time"
        );

        let is_due = |lost: &LostProxy| matches!(lost.search, Search::Due(at) if at <= now);
        let index = self.lost.iter().position(is_due)?;
        let balancer = self.addresses.get(self.next_address);
        let fallback = balancer.filter(|_| self.search_dials() > 0).cloned();
        let lost = &mut self.lost[index];
        lost.search = Search::Probing;
        Some(Probe {
            proxy: lost.member.name.clone(),
            addresses: lost.member.addresses.clone(),
            fallback,
        })
    }

    /// Handles the end of a probe of [`Self::poll_lost`]. A load balancer may have led to any proxy.
    pub(super) fn probed_lost(&mut self, now: Time, reached: Option<&NodeName>) {
        let mut found = None;
        for lost in &mut self.lost {
            if lost.search == Search::Probing {
                lost.search = Search::Unneeded;
            }
            if Some(&lost.member.name) == reached {
                found = Some(lost.member.clone());
            }
        }

        if let Some(member) = found.filter(|member| self.needs_lost(member)) {
            // Drop the old entry with its backoff: those dials failed while the proxy was out of reach.
            self.members.remove(&member.name);
            self.apply_alive_member(now, member, &mut IgnoredCounts::default());
        }
    }
}
