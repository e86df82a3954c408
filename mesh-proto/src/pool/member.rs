//! The pool's view of proxies, built from the lists of members that proxies send.
//!
//! Each connected proxy sends its own list, and the lists can be outdated or contradict each other. [`Pool::members`]
//! merges them by these rules:
//!
//! - An entry with a lower epoch, which is from an earlier start of the proxy, is ignored.
//! - What a connected proxy reports about itself takes precedence over what others report about it.
//! - A proxy that is missing from a list stays known until its entry expires.
//!
//! The [tracker](crate::tracker) derives the number of wanted connections from the live proxies. Draining and stopped
//! ones are *retired*: removed from the tracker, so that the pool does not try to connect to them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::name::{Generation, Group, NodeName};
use crate::time::Time;
use crate::tracker::{DEFAULT_TTL, LeaseId, Sighting};

use super::cooldown::Cooldown;
use super::ignored::is_address;
use super::{Ignored, IgnoredCounts, Pool, ReachedProxy, rendezvous};

/// An entry of a proxy's list of members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its name.
    pub name: NodeName,
    /// Its deployment.
    pub group: Group,
    /// The rollout number of that deployment.
    pub generation: Generation,
    /// The epoch of its start. Later starts of the same name have higher epochs.
    pub epoch: u64,
    /// The addresses at which agents can connect to it directly; empty if it advertises none.
    pub addresses: Vec<String>,
    /// Whether it may be tried.
    pub state: MemberState,
    /// How long the entry is valid; `None` is the default.
    pub ttl: Option<Duration>,
}

/// Whether a member may be tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    /// It is serving.
    Alive,
    /// It is about to stop: its connection is replaced, then released.
    Draining,
    /// It has left or is down.
    Gone,
}

/// A known proxy. Draining and stopped proxies are kept until their entries expire, so that the epoch and the
/// failures are still known if another proxy sends an older list.
#[derive(Debug)]
pub(super) struct KnownProxy {
    pub(super) group: Group,
    pub(super) generation: Generation,
    pub(super) epoch: u64,
    pub(super) addresses: Vec<String>,
    pub(super) expiry: Time,
    pub(super) state: MemberState,
    /// The wait before the next attempt to it, after failures.
    pub(super) cooldown: Cooldown,
    /// The earliest time at which a reported restart or return of the proxy may reset `cooldown` again.
    pub(super) next_reset_at: Time,
    /// Whether the last attempt to one of its advertised addresses failed.
    pub(super) is_unreachable: bool,
}

impl KnownProxy {
    fn new(group: Group, generation: Generation, epoch: u64, expiry: Time) -> Self {
        Self {
            group,
            generation,
            epoch,
            addresses: Vec::new(),
            expiry,
            state: MemberState::Alive,
            cooldown: Cooldown::default(),
            next_reset_at: Time::ZERO,
            is_unreachable: false,
        }
    }

    pub(super) fn is_alive(&self) -> bool {
        self.state == MemberState::Alive
    }
}

impl Pool {
    /// Handles a list of members from the proxy at the other end of `from`. The sender's entry for itself
    /// takes precedence over those of others. Returns what was ignored.
    pub fn members(
        &mut self,
        now: Time,
        from: Option<LeaseId>,
        view: Vec<Member>,
    ) -> IgnoredCounts {
        let sender = from.and_then(|lease| self.connected_to(lease)).cloned();
        let mut first_change = None;
        let mut ignored = IgnoredCounts::default();
        let names: BTreeSet<&NodeName> = view.iter().map(|member| &member.name).collect();
        ignored.add(Ignored::Duplicate, view.len() - names.len());
        for member in view {
            let id = (member.name.clone(), member.epoch);
            self.first_members_at.get_or_insert(now);
            if self.apply_member(now, member, sender.as_ref(), &mut ignored)
                && first_change.is_none()
            {
                first_change = Some(id);
            }
        }

        // A change of the mesh reaches all agents at the same time, and they must not all connect to the new proxy at
        // once. So each agent waits for its own fraction of `spread`, a duration that the proxies announce. The lists
        // of the first few seconds are exempt, because they are new only to this agent.
        let is_initial_list = self
            .first_members_at
            .is_some_and(|first| now < first + self.limits.settle);
        if let Some((name, epoch)) = first_change
            && !is_initial_list
        {
            let delay = rendezvous::delay(&self.agent, &name, epoch, self.spread);
            self.pace(now, delay);
        }
        ignored
    }

    /// Applies one entry. Returns whether an attempt is needed: to this proxy, or for its replacement.
    fn apply_member(
        &mut self,
        now: Time,
        mut member: Member,
        sender: Option<&ReachedProxy>,
        ignored: &mut IgnoredCounts,
    ) -> bool {
        let is_sender = sender
            .is_some_and(|sender| sender.proxy == member.name && sender.epoch == member.epoch);
        let connection = self.connection_to(&member.name);
        let known = self.members.get(&member.name);
        // An entry of an earlier start is outdated.
        if known.is_some_and(|known| known.epoch > member.epoch)
            || connection.is_some_and(|connection| connection.reached.epoch > member.epoch)
        {
            ignored.add(Ignored::Stale, 1);
            return false;
        }
        if member.state != MemberState::Alive {
            return self.apply_leaving_member(now, &member);
        }

        let is_downgrade = known.is_some_and(|known| {
            known.epoch == member.epoch && known.generation > member.generation
        });
        if is_sender {
            // A proxy's entry for itself is applied even with a lower generation, but is counted as stale.
            ignored.add(Ignored::Stale, usize::from(is_downgrade));
        } else {
            if let Some(connection) = connection
                && connection.reached.epoch == member.epoch
            {
                if connection.draining {
                    // Other proxies may not yet know that it drains.
                    return false;
                }
                // What the proxy has reported in its own hello takes precedence over this entry from another proxy.
                member.group = connection.reached.group.clone();
                member.generation = connection.reached.generation;
            } else if is_downgrade {
                // The generation cannot decrease within one start: the entry is outdated.
                ignored.add(Ignored::Stale, 1);
                return false;
            }
        }

        if known.is_none() && self.members.len() >= self.limits.members_max {
            ignored.add(Ignored::OverLimit, 1);
            return false;
        }
        if is_sender {
            // The proxy reports itself as alive, which overrides another proxy's report that it drains.
            self.set_draining(&member.name, false);
        }
        self.apply_alive_member(now, member, ignored)
    }

    /// Applies the entry of a draining or stopped proxy. Returns whether its connection now needs a replacement.
    fn apply_leaving_member(&mut self, now: Time, member: &Member) -> bool {
        let was_alive = self
            .members
            .get(&member.name)
            .is_some_and(KnownProxy::is_alive);
        if member.state == MemberState::Draining {
            self.set_draining(&member.name, true);
        }
        self.retire(now, &member.name, member.state);
        if let Some(known) = self.members.get_mut(&member.name) {
            known.epoch = member.epoch;
        }
        was_alive && self.is_connected(&member.name)
    }

    /// Adds or renews the entry of a live proxy. Returns whether the proxy is new or has changed, and is not connected.
    pub(super) fn apply_alive_member(
        &mut self,
        now: Time,
        mut member: Member,
        ignored: &mut IgnoredCounts,
    ) -> bool {
        let advertised_ttl = member.ttl.unwrap_or(DEFAULT_TTL);
        let ttl = advertised_ttl
            .max(self.limits.ttl_min)
            .min(self.limits.ttl_max);
        ignored.add(Ignored::Ttl, usize::from(ttl != advertised_ttl));

        let advertised = member.addresses.len();
        member.addresses.retain(|address| is_address(address));
        ignored.add(Ignored::Address, advertised - member.addresses.len());

        let reset_interval = self.limits.backoff_max;
        let mut is_new = false;
        let known = self.members.entry(member.name.clone()).or_insert_with(|| {
            is_new = true;
            KnownProxy::new(member.group.clone(), member.generation, member.epoch, now)
        });

        let is_back = !known.is_alive();
        let is_restarted = known.epoch != member.epoch;
        let has_new_addresses = known.addresses != member.addresses;
        let is_changed = is_new
            || is_back
            || is_restarted
            || known.generation != member.generation
            || known.group != member.group;
        if (is_restarted || (is_back && has_new_addresses)) && known.next_reset_at <= now {
            // The proxy has restarted, or has returned at other addresses, so its earlier failures no longer apply. New
            // addresses alone are not enough, because two proxies may permanently report different ones.
            // `next_reset_at` limits the rate of resets: a proxy that keeps reporting restarts could otherwise control
            // how often this one is tried.
            known.cooldown.reset();
            known.is_unreachable = false;
            known.next_reset_at = now + reset_interval;
        }

        known.group = member.group;
        known.generation = member.generation;
        known.epoch = member.epoch;
        known.addresses = member.addresses;
        known.expiry = now + ttl;
        known.state = MemberState::Alive;
        self.track(now, &member.name, ttl);
        if is_changed {
            self.view_changed = now;
        }
        is_changed && !self.is_connected(&member.name)
    }

    /// Marks a proxy as alive because it has just answered an attempt, even if other proxies have reported it as gone.
    /// This avoids an unnecessary attempt before its own list arrives. `members_max` does not apply, because the proxy
    /// certainly exists.
    ///
    /// Returns `true` if the proxy is known to be draining. It then stays retired.
    pub(super) fn record_reached(&mut self, now: Time, reached: &ReachedProxy) -> bool {
        let ttl = DEFAULT_TTL.min(self.limits.ttl_max);
        let Some(known) = self.members.get_mut(&reached.proxy) else {
            let group = reached.group.clone();
            let known = KnownProxy::new(group, reached.generation, reached.epoch, now + ttl);
            self.members.insert(reached.proxy.clone(), known);
            self.track(now, &reached.proxy, ttl);
            self.view_changed = now;
            return false;
        };
        if known.epoch > reached.epoch {
            // An earlier start has answered, or the proxy has lost its stored epoch, and counts from a lower one. The
            // entry of the newer start is kept, and expires if no proxy reports it any more.
            return false;
        }
        let is_restarted = known.epoch < reached.epoch;
        // A draining proxy may still answer. Only a restart ends its drain.
        if known.state == MemberState::Draining && !is_restarted {
            return true;
        }

        let is_changed = is_restarted
            || !known.is_alive()
            || known.generation != reached.generation
            || known.group != reached.group;
        known.group = reached.group.clone();
        known.generation = reached.generation;
        known.epoch = reached.epoch;
        if is_changed {
            known.state = MemberState::Alive;
            known.expiry = known.expiry.max(now + ttl);
            let ttl = known.expiry - now;
            self.track(now, &reached.proxy, ttl);
            self.view_changed = now;
        }
        false
    }

    /// Updates a proxy in the tracker.
    fn track(&mut self, now: Time, name: &NodeName, ttl: Duration) {
        let Some(known) = self.members.get(name) else {
            return;
        };
        let sighting = Sighting {
            name: Arc::from(name.as_str()),
            group: Arc::from(known.group.as_str()),
            generation: known.generation.0,
            ttl: Some(ttl),
        };
        self.tracker.track(now, [sighting]);
    }

    /// Excludes a proxy from further attempts. Its connection stays open, and still counts as the one to that proxy.
    pub(super) fn retire(&mut self, now: Time, name: &NodeName, state: MemberState) {
        self.tracker.retire(name.as_str());
        if state == MemberState::Draining {
            self.forget_lost(name);
        }
        if let Some(known) = self.members.get_mut(name) {
            if known.is_alive() {
                self.view_changed = now;
            }
            known.state = state;
        }
    }

    /// Removes expired entries.
    pub(super) fn expire(&mut self, now: Time) {
        self.members.retain(|name, known| {
            let is_valid = known.expiry >= now;
            if !is_valid && known.is_alive() {
                self.tracker.retire(name.as_str());
                self.view_changed = now;
            }
            is_valid
        });
    }

    /// Sets whether the connections to `proxy` count as draining, in which case they are replaced and then released.
    fn set_draining(&mut self, proxy: &NodeName, draining: bool) {
        for connection in self.connections.values_mut() {
            if connection.reached.proxy == *proxy {
                connection.draining = draining;
            }
        }
    }
}
