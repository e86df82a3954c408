//! The view of other members: a copy of foca's list, with suspicions and their deadlines.
//!
//! foca, the SWIM library, lists each member as alive, suspected or dead. [`Membership::sync_view`] copies that list,
//! and turns the differences into events. This file, and not foca, decides when a suspect is dead
//! ([`Membership::expire_suspects`]), so that the deadline can be extended: when the suspect still sends packets, and
//! when this process was frozen. This file also admits peers by their profiles, and removes dead members.
//!
//! A change of a member takes two steps: `engine.apply` passes it to foca, and `process_effects` then sends foca's
//! packets and calls `sync_view`.
//!
//! A *profile* is what a proxy states about itself, such as its addresses. Its identity ([`ProfileId`]) consists of a
//! name, an *epoch*, which numbers the starts of a proxy, and a *revision*, which numbers the profiles of one start. A
//! member refutes a suspicion by raising its *incarnation*.
//!
//! A proxy is *superseded* when another process uses its name. It then takes no part in the gossip, as after it has
//! left. `Membership::silence` is set in both cases.

use std::sync::Arc;
use std::time::Duration;

use foca::{Incarnation, Member, State, Timer};

use super::engine::{self, Id};
use super::{Event, LENIENT_FACTOR, Membership, PeerAdmission};
use crate::name::NodeName;
use crate::time::Time;
use crate::wire::{MemberState, MemberUpdate, Profile, ProfileId};

/// A suspicion that other proxies have reported lasts this many times `Settings::suspicion`. The proxy that noticed the
/// failure waits for just one `Settings::suspicion`, so its report of the death usually arrives first.
const REPORTED_FACTOR: u32 = 2;

/// The packets of a suspect can extend a suspicion to this many times `Settings::suspicion`.
const EXTENDED_FACTOR: u32 = 3;

/// Another proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMember {
    /// Its own profile.
    pub profile: Arc<Profile>,
    /// Its state. A draining member is `Draining` even while it is suspected, and `Left` once it is dead.
    pub state: MemberState,
    /// When it entered this state.
    pub since: Time,
    incarnation: Incarnation,
    /// Its state in foca, from which `state` is derived.
    swim: State,
}

impl KnownMember {
    pub(super) fn id(&self) -> ProfileId {
        self.profile.id()
    }

    pub(super) fn is_dead(&self) -> bool {
        self.swim == State::Down
    }

    /// The update that reports a member to other proxies.
    pub(super) fn update(&self) -> MemberUpdate {
        MemberUpdate {
            profile: Profile::clone(&self.profile),
            incarnation: self.incarnation,
            state: engine::wire_state(self.swim),
        }
    }

    /// The answer that makes a peer rejoin with a higher revision, because it is listed as dead or its profile
    /// conflicts with this entry.
    ///
    /// The answer contains this entry's revision plus `ahead`, and the peer must choose a revision above that. If the
    /// answer is above the peer's current revision, the peer also learns that another process may use its name.
    fn dead(&self, ahead: u32) -> PeerAdmission {
        PeerAdmission::Dead {
            epoch: self.profile.epoch,
            revision: self.profile.revision.saturating_add(ahead),
        }
    }

    /// The update for foca that puts this member into `state`.
    fn member(&self, state: State) -> Member<Id> {
        Member::new(
            Id::with_profile(Arc::clone(&self.profile)),
            self.incarnation,
            state,
        )
    }
}

/// A suspicion of one member at one incarnation.
#[derive(Debug, Clone)]
pub(super) struct Suspicion {
    id: ProfileId,
    incarnation: Incarnation,
    /// When the member is declared dead.
    deadline: Time,
    /// The upper limit of `deadline`. A member that sends packets but receives none can never refute the suspicion, so
    /// its packets must not keep it alive forever.
    latest: Time,
    /// Whether this proxy's own probe or connection failed. Otherwise only other proxies have reported the suspicion.
    own: bool,
}

impl Suspicion {
    pub(super) fn postpone(&mut self, by: Duration) {
        self.deadline = self.deadline + by;
        self.latest = self.latest + by;
    }
}

impl Membership {
    /// Synchronizes the view with foca's list. Starts and ends suspicions, and reports the members that have changed.
    pub(super) fn sync_view(&mut self) {
        for (index, member) in self.engine.members().enumerate() {
            let Some(profile) = &member.id().profile else {
                continue;
            };
            let name = &profile.name;
            let incarnation = member.incarnation();
            let swim = member.state();
            // `synced` is foca's list at the last call. An entry that is unchanged at its position needs no lookup.
            match self.synced.get_mut(index) {
                Some(entry) if entry == member => continue,
                Some(entry) => *entry = member.clone(),
                None => self.synced.push(member.clone()),
            }

            let state = match (swim, profile.draining) {
                (State::Alive | State::Suspect, true) => MemberState::Draining,
                (State::Alive, false) => MemberState::Alive,
                (State::Suspect, false) => MemberState::Suspect,
                (State::Down, true) => MemberState::Left,
                (State::Down, false) => MemberState::Down,
            };
            let mut since = self.now;
            let mut should_report = true;
            if let Some(known) = self.view.get(name) {
                let is_same_identity = known.id() == member.id().key;
                // The entry is unchanged, and only its position in `synced` was out of date.
                if is_same_identity && known.swim == swim && known.incarnation == incarnation {
                    continue;
                }
                // `heads` has the version of each member's route table. A restarted member counts from zero again.
                if known.profile.epoch != profile.epoch {
                    self.heads.remove(name);
                }
                // With the same public state, only a new profile is worth an event; a new incarnation is not.
                if known.state == state {
                    since = known.since;
                    should_report = !is_same_identity;
                }
            }

            let known = KnownMember {
                profile: Arc::clone(profile),
                state,
                since,
                incarnation,
                swim,
            };
            if swim == State::Suspect {
                // foca's list does not show who suspects the member. If this proxy does, `confirm_suspicion` follows.
                let suspicion = self.reported_suspicion(&known);
                self.suspicions.insert(name.clone(), suspicion);
            } else {
                self.suspicions.remove(name);
            }
            if should_report {
                self.out.push_event(Event::Changed(name.clone()));
            }
            self.view.insert(name.clone(), known);
        }
    }

    /// A new suspicion of a member that other proxies suspect.
    fn reported_suspicion(&self, known: &KnownMember) -> Suspicion {
        Suspicion {
            id: known.id(),
            incarnation: known.incarnation,
            deadline: self.now + REPORTED_FACTOR * self.settings.suspicion,
            latest: self.now + EXTENDED_FACTOR * self.settings.suspicion,
            own: false,
        }
    }

    /// Starts a new suspicion for each suspect in the view. The old ones were cleared when this proxy was superseded.
    pub(super) fn restart_suspicions(&mut self) {
        let suspects = self
            .view
            .values()
            .filter(|known| known.swim == State::Suspect);
        let suspicions =
            suspects.map(|known| (known.profile.name.clone(), self.reported_suspicion(known)));
        self.suspicions = suspicions.collect();
    }

    /// Marks a suspicion as this proxy's own if `timer` shows that its probe of that member has failed.
    ///
    /// foca's request for a `ChangeSuspectToDown` timer is the only sign of that failure. The timer is never started,
    /// because [`Self::expire_suspects`] decides when a suspect is dead.
    pub(super) fn probe_failed(&mut self, timer: Timer<Id>) {
        if let Timer::ChangeSuspectToDown {
            member_id,
            incarnation,
            ..
        } = timer
        {
            self.confirm_suspicion(&member_id.key, incarnation);
        }
        // `RemoveDown` also reaches this function. `remove_expired` removes dead members instead.
    }

    /// Marks a suspicion as this proxy's own, and notifies the suspect.
    ///
    /// That shortens the deadline, unless this proxy was frozen or superseded shortly before. It may then be at fault
    /// itself, and gives the suspect more time.
    fn confirm_suspicion(&mut self, id: &ProfileId, incarnation: Incarnation) {
        let is_lenient = self.now < self.lenient_until;
        let factor = if is_lenient { LENIENT_FACTOR } else { 1 };
        let deadline = self.now + factor * self.settings.suspicion;
        let Some(suspicion) = self.suspicions.get_mut(&id.name) else {
            return;
        };
        if suspicion.id == *id && suspicion.incarnation == incarnation && !suspicion.own {
            suspicion.own = true;
            suspicion.deadline = if is_lenient {
                deadline
            } else {
                suspicion.deadline.min(deadline)
            };
            suspicion.latest = suspicion.latest.max(deadline);
            debug_assert!(suspicion.deadline <= suspicion.latest);
            self.notify_suspect(&id.name);
        }
    }

    /// Suspects a member without a failed probe, because the last connection to it has ended.
    pub(super) fn suspect(&mut self, name: &NodeName) {
        let Some(known) = self.view.get(name).filter(|known| !known.is_dead()) else {
            return;
        };
        let id = known.id();
        let incarnation = known.incarnation;
        let suspect = known.member(State::Suspect);
        self.engine.apply([suspect]);
        self.process_effects();
        self.confirm_suspicion(&id, incarnation);
    }

    /// Sends a suspect the suspicion, so that it can refute it at once.
    fn notify_suspect(&mut self, name: &NodeName) {
        if let Some(known) = self.view.get(name)
            && known.swim == State::Suspect
        {
            self.send_updates(known.id(), vec![known.update()]);
        }
    }

    /// Extends the deadline of a suspect that has sent something, and notifies it. This does not refute the
    /// suspicion: only the suspect can do that for all members.
    pub(super) fn extend_suspicion(&mut self, id: &ProfileId) {
        let deadline = self.now + self.settings.suspicion;
        let Some(suspicion) = self.suspicions.get_mut(&id.name) else {
            return;
        };
        if suspicion.id == *id {
            suspicion.deadline = suspicion.deadline.max(deadline).min(suspicion.latest);
            self.notify_suspect(&id.name);
        }
    }

    /// Handles a profile that a peer has sent: in the hello that opens a connection if `is_hello`, or else later.
    pub(super) fn update_peer(&mut self, peer: Profile, is_hello: bool) -> PeerAdmission {
        if let Err(error) = peer.check() {
            return PeerAdmission::Invalid(error);
        }
        // Of two processes with one name, the later start continues.
        if peer.name == self.own.name {
            if peer.epoch > self.own.epoch && self.silence.is_none() {
                self.supersede(peer.epoch);
            }
            return PeerAdmission::SameName;
        }
        // This proxy has left or is superseded, and no longer updates its view. It has no reason to reject the peer, so
        // it returns `Taken`, which means accepted, and records nothing.
        if self.silence.is_some() {
            return PeerAdmission::Taken;
        }

        let id = peer.id();
        if let Some(known) = self.view.get(&peer.name) {
            if known.profile.epoch > peer.epoch {
                return PeerAdmission::Older {
                    epoch: known.profile.epoch,
                };
            }
            // foca never revives a dead identity, so the peer needs a higher revision to rejoin.
            if known.is_dead() && known.id() >= id {
                return known.dead(0);
            }
            // A hello has the sender's current profile. If a later revision is known, the sender has lost its state or
            // is a clone.
            if is_hello && known.id() > id {
                return known.dead(0);
            }
            // Two different profiles with the same revision also indicate a lost state or a clone. The sender detects a
            // conflict only from a revision above its own, so the answer adds 1.
            if is_hello && known.id() == id && *known.profile != peer {
                return known.dead(1);
            }
            // This is no hello, so the old revision is harmless: gossip has delivered the newer profile first. The peer
            // is accepted, and the newer profile stays.
            if known.id() > id {
                return PeerAdmission::Taken;
            }
        } else if !self.make_room() {
            return PeerAdmission::Full;
        }
        self.engine
            .apply([Member::alive(Id::with_profile(Arc::new(peer)))]);
        self.process_effects();
        self.extend_suspicion(&id);
        PeerAdmission::Taken
    }

    /// Declares the suspects dead whose deadlines have passed.
    pub(super) fn expire_suspects(&mut self) {
        let due = |suspicion: &&Suspicion| suspicion.deadline <= self.now;
        let due: Vec<_> = self.suspicions.values().filter(due).cloned().collect();
        for suspicion in due {
            let name = &suspicion.id.name;
            self.suspicions.remove(name);
            if let Some(known) = self.view.get(name)
                && known.swim == State::Suspect
                && known.incarnation == suspicion.incarnation
                && known.id() == suspicion.id
            {
                let down = known.member(State::Down);
                self.engine.apply([down]);
                self.process_effects();
            }
        }
    }

    /// How many more members fit before a dead one must be removed.
    pub(super) fn free_slots(&self) -> usize {
        // `members_max` includes this proxy, and the view does not.
        let others_max = self.settings.members_max.saturating_sub(1);
        others_max.saturating_sub(self.view.len())
    }

    /// Returns whether one more member fits. Removes a dead member if necessary.
    pub(super) fn make_room(&mut self) -> bool {
        self.free_slots() > 0 || self.evict()
    }

    /// Removes the member that has been dead the longest. Returns `false` if there is none.
    pub(super) fn evict(&mut self) -> bool {
        let dead = self.view.values().filter(|known| known.is_dead());
        let oldest = dead.min_by_key(|known| known.since);
        let Some(name) = oldest.map(|known| known.profile.name.clone()) else {
            return false;
        };
        self.forget(&name);
        true
    }

    /// Removes the members that have been dead for `Settings::remember`.
    pub(super) fn remove_expired(&mut self) {
        let remember = self.settings.remember;
        let old = self.view.values().filter(|known| known.is_dead());
        let old = old.filter(|known| known.since + remember <= self.now);
        for name in old
            .map(|known| known.profile.name.clone())
            .collect::<Vec<_>>()
        {
            self.forget(&name);
        }
    }

    /// Removes a dead member from the view and from foca, and reports that.
    fn forget(&mut self, name: &NodeName) {
        let Some(known) = self.view.remove(name) else {
            return;
        };
        debug_assert!(known.is_dead(), "only dead members are removed");
        debug_assert!(
            !self.suspicions.contains_key(name),
            "a dead member is still suspected"
        );
        self.heads.remove(name);
        // The member may return at the same position of foca's list, where `sync_view` would skip it as unchanged.
        self.synced.clear();
        // foca removes a member only when it receives this timer.
        self.engine
            .timer(Timer::RemoveDown(Id::with_profile(known.profile)));
        self.out.push_event(Event::Removed(name.clone()));
    }

    /// When the next suspect is declared dead.
    pub(super) fn next_suspicion(&self) -> Option<Time> {
        self.suspicions.values().map(|entry| entry.deadline).min()
    }

    /// When the next dead member is removed.
    pub(super) fn next_removal(&self) -> Option<Time> {
        let dead = self.view.values().filter(|known| known.is_dead());
        let next = dead.map(|known| known.since).min()?;
        Some(next + self.settings.remember)
    }
}
