//! Looks for proxies that the agent has lost, and that no other proxy reports as alive.
//!
//! Such a proxy has usually crashed. But in a network partition it is only cut off from its peers, and users still
//! connect to it. The peers report it as down, so their lists of members would never lead the agent back to it. An
//! agent that has room for more connections therefore sends it a [probe](super::probe), a short test connection, less
//! and less often. If it answers, it becomes a member again. Until then the pool does not want a connection to it, so
//! none counts as missing.
//!
//! The pool calls [`Pool::record_lost`] when a connection fails, and [`Pool::update_lost`] in each poll. A probe begins
//! in [`Pool::poll_lost`], and ends in [`Pool::probed_lost`].
//!
//! In a partition, the agent may also still be connected to a proxy that its peers report as down. [`Pool::counts`]
//! includes such connections through [`Pool::connected_but_reported_down`].

use std::time::Duration;

use super::{IgnoredCounts, Member, MemberState, Pool, PooledConnection, Probe, rendezvous};
use crate::name::NodeName;
use crate::time::Time;

/// The most lost proxies that are remembered. Finding one is enough, because it lists the others on its side of a
/// partition.
const LOST_MAX: usize = 8;

/// How long a lost proxy is remembered.
const MEMORY: Duration = Duration::from_hours(24);

/// The wait before a probe is the time since the loss divided by this, clamped to [`WAIT_MIN`] and [`WAIT_MAX`]. For
/// example, a proxy that was lost 8 minutes ago is probed after 1 minute.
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
    /// Remembers the proxy of a connection that has failed. Does nothing if the proxy's entry has expired, if the proxy
    /// was about to stop, or if the agent has another connection to it.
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

    /// Forgets the proxies that were lost too long ago, and schedules the next probe of each one that is needed.
    pub(super) fn update_lost(&mut self, now: Time) {
        let mut all = std::mem::take(&mut self.lost);
        all.retain(|lost| now < lost.since + MEMORY);
        for lost in all.iter_mut().filter(|lost| lost.search != Search::Probing) {
            if !self.needs_lost(&lost.member) {
                lost.search = Search::Unneeded;
            } else if lost.search == Search::Unneeded {
                let wait = ((now - lost.since) / AGE_DIVISOR).clamp(WAIT_MIN, WAIT_MAX);
                // Each agent adds its own delay, so that a fleet does not probe all at once. `spread` is the time over
                // which the proxies want a fleet's connections to arrive.
                let own_delay = rendezvous::own_delay(&self.agent, wait.max(self.spread));
                lost.search = Search::Due(now + wait + own_delay);
            }
        }
        self.lost = all;
    }

    /// Whether the agent would connect to this proxy, and only a probe can find it.
    ///
    /// An agent without any connection tries its configured addresses anyway, and the pool connects to a live proxy
    /// without a probe. A proxy is not needed either if a newer generation of its deployment is alive.
    fn needs_lost(&self, lost: &Member) -> bool {
        // The number of connections that the agent should keep; 0 means one to each proxy.
        let count = usize::try_from(self.count()).unwrap_or(usize::MAX);
        let connections = self.in_use().count();
        let is_alive_or_replaced = self.members.iter().any(|(name, known)| {
            let is_newer = known.group == lost.group && known.generation > lost.generation;
            known.is_alive() && (*name == lost.name || is_newer)
        });
        // A proxy that advertises no address can only be found through a load balancer.
        let has_address = !lost.addresses.is_empty() || self.depends_on_balancer();
        connections > 0
            && (count == 0 || connections < count)
            && !is_alive_or_replaced
            && has_address
    }

    /// Whether all connections were made through configured addresses, and one of those may be a load balancer because
    /// no proxy advertises it.
    fn depends_on_balancer(&self) -> bool {
        self.search_attempts() > 0
    }

    /// Counts the proxies that answer this agent although a peer reports them as down. In a partition, each side
    /// reports the proxies of the other side as down.
    ///
    /// Proxies that are reported as alive come first. For example, if the agent should keep 3 connections and 2 proxies
    /// are alive, the result is at most 1. A connection count of 0 sets no limit.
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

    /// Returns a probe that is due. The caller, [`Pool::poll_probe`], ensures that no other probe is running.
    pub(super) fn poll_lost(&mut self, now: Time) -> Option<Probe> {
        debug_assert!(
            self.lost.iter().all(|lost| lost.search != Search::Probing),
            "only one probe runs at a time"
        );

        let is_due = |lost: &LostProxy| matches!(lost.search, Search::Due(at) if at <= now);
        let index = self.lost.iter().position(is_due)?;
        // If the agent depends on a load balancer, the probe tries that too, because the advertised addresses may be
        // private.
        let balancer = self.addresses.get(self.next_address);
        let fallback = balancer.filter(|_| self.depends_on_balancer()).cloned();
        let lost = &mut self.lost[index];
        lost.search = Search::Probing;
        Some(Probe {
            proxy: lost.member.name.clone(),
            addresses: lost.member.addresses.clone(),
            fallback,
        })
    }

    /// Handles the end of a probe of [`Self::poll_lost`]. `reached` is the proxy that has answered, if any. A load
    /// balancer may have led to another proxy than the probed one, so any lost proxy counts as found.
    pub(super) fn probed_lost(&mut self, now: Time, reached: Option<&NodeName>) {
        let mut found = None;
        for lost in &mut self.lost {
            if lost.search == Search::Probing {
                // `update_lost` schedules the next probe, if one is still needed.
                lost.search = Search::Unneeded;
            }
            if Some(&lost.member.name) == reached {
                found = Some(lost.member.clone());
            }
        }

        if let Some(member) = found.filter(|member| self.needs_lost(member)) {
            // Drop the old entry with its backoff: those attempts failed while the proxy was out of reach.
            self.members.remove(&member.name);
            self.apply_alive_member(now, member, &mut IgnoredCounts::default());
        }
    }
}
