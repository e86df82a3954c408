//! Handles incoming gossip: [`Membership::receive`].
//!
//! foca, the SWIM library, returns errors for invalid input, knows nothing of certificates, and does not limit its list
//! of members. So each datagram is checked here first, and then passed to foca in parts: the sender, the updates about
//! other members, and at last the message itself, such as a ping.
//!
//! The *view* is this proxy's list of the other members. Each member describes itself in a *profile*, and has an
//! *identity* of three parts: its name, an *epoch* that rises with each start, and a *revision* that rises with each
//! new profile of that start.
//!
//! An update that has this proxy's name but another identity can show that a second process uses the name. It is
//! handled here and never reaches foca.

use std::collections::BTreeSet;

use foca::Member;

use super::engine::{self, Id};
use super::{Event, Membership};
use crate::name::NodeName;
use crate::time::Time;
use crate::wire::{
    About, GOSSIP_BYTES_MAX, Gossip, GossipKind, GossipMessage, MemberHead, MemberUpdate,
    RoutesHead, WireError,
};

/// Why a datagram was rejected. The view is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GossipError {
    /// The datagram is longer than the limit.
    #[error("the gossip datagram has {bytes} bytes; the limit is {GOSSIP_BYTES_MAX}")]
    TooLong {
        /// Its length.
        bytes: usize,
    },
    /// The datagram is not one valid gossip frame.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The sender in the datagram differs from the one in the certificate.
    #[error("{from} sent gossip with {claimed} as the sender")]
    Lies {
        /// The sender according to its certificate.
        from: NodeName,
        /// The sender according to the datagram.
        claimed: NodeName,
    },
    /// The sender has this proxy's own name.
    #[error("another proxy uses the name of this one, {0}")]
    SameName(NodeName),
    /// The datagram is for another proxy.
    #[error("{from} sent gossip that is addressed to {to}")]
    Misaddressed {
        /// The sender.
        from: NodeName,
        /// The proxy that it is addressed to.
        to: NodeName,
    },
    /// The message has a kind of a later version.
    #[error("{from} sent gossip of unknown kind {code}")]
    UnknownKind {
        /// The sender.
        from: NodeName,
        /// The kind's code.
        code: u16,
    },
    /// The message belongs to an indirect probe whose target is missing, or is the sender or the receiver.
    #[error("{from} sent an indirect probe with an invalid target")]
    Senseless {
        /// The sender.
        from: NodeName,
    },
    /// The sender is new, and the maximum number of live members has been reached.
    #[error("no room for {from}: the mesh has reached members_max")]
    Full {
        /// The sender.
        from: NodeName,
    },
}

impl Membership {
    /// Handles a datagram from the proxy whose certificate has the name `from`. If this proxy has left the mesh, or
    /// another process has taken over its name, it only checks the datagram.
    ///
    /// # Errors
    /// Returns an error if the datagram is rejected. The view is then unchanged.
    pub fn receive(
        &mut self,
        now: Time,
        from: &NodeName,
        datagram: &[u8],
    ) -> Result<(), GossipError> {
        self.tick(now);
        let bytes = datagram.len();
        if bytes > GOSSIP_BYTES_MAX {
            return Err(GossipError::TooLong { bytes });
        }
        // `None` is an optional frame of a later version, which is skipped.
        let Some(gossip) = Gossip::from_datagram(datagram)? else {
            return Ok(());
        };
        self.check(from, &gossip.message)?;
        // `silence` is set while this proxy takes no part in the gossip.
        if self.silence.is_some() {
            return Ok(());
        }

        if !self.view.contains_key(from) && !self.make_room() {
            return Err(GossipError::Full { from: from.clone() });
        }
        self.apply_gossip(gossip);
        Ok(())
    }

    /// Checks the header of a message from the proxy whose certificate has the name `from`.
    fn check(&self, from: &NodeName, message: &GossipMessage) -> Result<(), GossipError> {
        let from = from.clone();
        if message.from.name != from {
            let claimed = message.from.name.clone();
            return Err(GossipError::Lies { from, claimed });
        }
        if from == self.own.name {
            return Err(GossipError::SameName(from));
        }
        if message.to.name != self.own.name {
            let to = message.to.name.clone();
            return Err(GossipError::Misaddressed { from, to });
        }
        if let GossipKind::Other(code) = message.kind {
            return Err(GossipError::UnknownKind { from, code });
        }
        // The messages of an indirect probe name a third proxy in `about`: the target or the origin of the probe.
        let about = message.about.as_ref().map(|about| &about.name);
        if message.kind.about() == About::Third
            && about.is_none_or(|about| *about == self.own.name || *about == from)
        {
            return Err(GossipError::Senseless { from });
        }
        Ok(())
    }

    /// Applies a datagram that has passed [`Self::check`].
    fn apply_gossip(&mut self, gossip: Gossip) {
        let mut message = gossip.message;
        let from = message.from.id();
        if let Some(known) = self.view.get(&from.name) {
            if known.profile.epoch > from.epoch {
                // The sender is an earlier start of its name. It stops sending when it learns of the later one.
                return self.send_updates(from, vec![known.update()]);
            }
            if from < known.id() || from == known.id() && known.is_dead() {
                // The sender's identity is outdated or dead. foca replies that it is dead, and its updates are ignored
                // until it raises its revision.
                self.redirect_to_current(&mut message);
                self.engine.handle(&message);
                return self.process_effects();
            }
        }

        let (about_self, others): (Vec<_>, Vec<_>) = gossip
            .updates
            .into_iter()
            .partition(|update| update.profile.name == self.own.name);
        let Some(updates) = self.handle_own_updates(&message, about_self) else {
            return;
        };

        let sender = Id::with_profile(message.from.clone().into());
        let sender = Member::new(sender, message.incarnation, foca::State::Alive);
        self.engine.apply([sender].into_iter().chain(updates));
        self.process_effects();

        let others = self.limit_new_members(others);
        self.engine.apply(others);
        self.process_effects();

        self.apply_heads(&from.name, gossip.head, gossip.heads);
        self.redirect_to_current(&mut message);
        self.engine.handle(&message);
        // An empty update makes foca resume probing, in case the message has stopped it.
        self.engine.apply([]);
        self.process_effects();
        // If the sender is suspected, this packet shows that it still runs, so it gets more time to refute that.
        self.extend_suspicion(&from);
    }

    /// Converts updates about other members for foca. Skips those with a state that foca does not have. In a full view,
    /// a new member replaces a dead one, or is skipped if none is dead.
    fn limit_new_members(&mut self, updates: Vec<MemberUpdate>) -> Vec<Member<Id>> {
        let mut free_slots = self.free_slots();
        let mut new = BTreeSet::new();
        let mut accepted = Vec::new();
        for member in updates.into_iter().filter_map(engine::member) {
            let name = &member.id().key.name;
            if !self.view.contains_key(name) && !new.contains(name) {
                if free_slots > 0 {
                    free_slots -= 1;
                } else if !self.evict() {
                    continue;
                }
                new.insert(name.clone());
            }
            accepted.push(member);
        }

        // A later update may have evicted the subject of an earlier one, which would bring that member back.
        accepted.retain(|member| {
            let name = &member.id().key.name;
            self.view.contains_key(name) || new.contains(name)
        });
        accepted
    }

    /// Readdresses a message for an earlier revision of this proxy to the current one. Its sender does not know the
    /// current revision yet, and foca would drop the message.
    ///
    /// The exception is `TurnUndead`, which means "you are dead". It keeps its address, because foca should ignore the
    /// death of an earlier revision.
    fn redirect_to_current(&self, message: &mut GossipMessage) {
        let own = self.own.id();
        if message.kind != GossipKind::TurnUndead && message.to < own {
            message.to = own;
        }
    }

    /// Handles updates about this proxy itself. Returns those that foca must handle, or `None` if this proxy has
    /// stopped sending.
    ///
    /// | reported identity | reaction |
    /// |---|---|
    /// | a higher epoch | stop sending, because a later start has the name |
    /// | a higher revision, or this one with another profile | raise the revision, or stop sending if that recurs |
    /// | the own identity and profile | pass it to foca, which refutes a suspicion |
    /// | an earlier identity | send the current profile to the sender |
    fn handle_own_updates(
        &mut self,
        message: &GossipMessage,
        updates: Vec<MemberUpdate>,
    ) -> Option<Vec<Member<Id>>> {
        let mut for_foca = Vec::new();
        let mut is_sender_behind = false;
        let mut competing_revision = None;

        // The address of the message also shows which identity the sender knows for this proxy's name.
        let reported = updates.iter().map(|update| update.profile.id());
        for id in reported.chain([message.to.clone()]) {
            if id.epoch > self.own.epoch {
                self.supersede(id.epoch);
                return None;
            }
            if id.epoch == self.own.epoch && id.revision > self.own.revision {
                competing_revision = competing_revision.max(Some(id.revision));
            }
        }

        for update in updates {
            let id = update.profile.id();
            if id != self.own.id() {
                is_sender_behind |= id < self.own.id();
            } else if update.profile != *self.own {
                competing_revision = competing_revision.max(Some(id.revision));
            } else if let Some(member) = engine::member(update) {
                for_foca.push(member);
            }
        }

        if competing_revision.is_some() && self.should_yield_name() {
            self.supersede(self.own.epoch);
            return None;
        }
        if let Some(revision) = competing_revision {
            self.renew_above(revision);
            // These updates concern the revision before the renewal, so nothing is left to refute.
            for_foca.clear();
        }
        if is_sender_behind && self.silence.is_none() {
            // The header of each packet has the current profile, so no update is needed.
            self.send_updates(message.from.id(), Vec::new());
        }
        self.silence.is_none().then_some(for_foca)
    }

    /// Counts one *competing claim*: a report that has this proxy's name and epoch, but a revision or profile that this
    /// proxy did not create.
    ///
    /// Returns `true` if there were too many. A second process must then be running with the same name and epoch, and
    /// this proxy should stop sending.
    pub(super) fn should_yield_name(&mut self) -> bool {
        // The count starts again after `Settings::remember`, so that rare conflicts never add up to the limit.
        let (count, since) = self.claims;
        self.claims = if self.now.since(since) > self.settings.remember {
            (1, self.now)
        } else {
            (count + 1, since)
        };
        let (count, _) = self.claims;
        count > self.claims_max
    }

    /// Handles the *heads* of a datagram. A head is the version number of a member's routes, its list of agents. Each
    /// new head is stored, reported as an event, and gossiped further.
    ///
    /// `head` is the sender's own, and `heads` are those of other members.
    fn apply_heads(&mut self, from: &NodeName, head: Option<RoutesHead>, heads: Vec<MemberHead>) {
        let name = from.clone();
        let first = head.map(|head| MemberHead { name, head });
        for MemberHead { name, head } in first.into_iter().chain(heads) {
            let is_current = self
                .view
                .get(&name)
                .is_some_and(|known| known.profile.epoch == head.epoch);
            let is_newer = self
                .heads
                .get(&name)
                .is_none_or(|known| known.epoch != head.epoch || known.sequence < head.sequence);
            if is_current && is_newer {
                self.heads.insert(name.clone(), head);
                self.out.push_event(Event::Head {
                    name: name.clone(),
                    head,
                });
                self.engine.broadcast_head(&MemberHead { name, head });
            }
        }
    }
}
