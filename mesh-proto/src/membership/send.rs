//! Encodes outgoing gossip, and queues it for the driver.
//!
//! Most packets come from foca, the SWIM library, and are corrected here before they are sent. [`Membership`] also
//! creates packets itself, to tell a single member something at once, such as that it is suspected. Each packet gets
//! the head (the current version) of this proxy's routes.

use super::{Membership, Silence};
use crate::rng::below;
use crate::wire::{Frame, Gossip, GossipKind, GossipMessage, MemberUpdate, Profile, ProfileId};

impl Membership {
    /// Sends a packet from foca, unless another process has superseded this proxy.
    ///
    /// foca identifies a member by its name, its start and the *revision* of its profile (its addresses and state). So
    /// when this proxy changes its profile from revision 1 to 2, foca reports that revision 1 is dead. Peers must not
    /// receive that. All updates about this proxy are therefore removed, except the one that announces that it leaves.
    pub(super) fn send_packet(&mut self, mut gossip: Gossip) {
        if self.superseded_by().is_some() {
            return;
        }
        let own = self.own.id();
        let leaving = self.silence == Some(Silence::Left);
        gossip.updates.retain(|update| {
            update.profile.name != own.name || leaving && update.profile.id() == own
        });

        self.redirect_to_connected(&mut gossip.message);
        self.incarnation = (gossip.message.from.revision, gossip.message.incarnation);
        self.send(gossip);
    }

    /// Readdresses gossip to a random live, connected member if there is no connection to the receiver that foca chose.
    /// foca sends each update only a limited number of times, so a packet that cannot be delivered would waste one.
    fn redirect_to_connected(&mut self, message: &mut GossipMessage) {
        // These two kinds only spread updates and heads, so any member can receive them. The other kinds, such as
        // probes, are meant for their receiver.
        let is_gossip = matches!(message.kind, GossipKind::Tell | GossipKind::TellHeads);
        if !is_gossip || self.connected.contains(&message.to.name) {
            return;
        }
        let known = self.connected.iter().filter_map(|name| self.view.get(name));
        let mut alive: Vec<_> = known.filter(|known| !known.is_dead()).collect();
        if !alive.is_empty() {
            message.to = alive.swap_remove(below(&mut self.rng, alive.len())).id();
        }
    }

    /// Sends updates to one proxy, together with this proxy's own state.
    pub(super) fn send_updates(&mut self, to: ProfileId, updates: Vec<MemberUpdate>) {
        // The incarnation is SWIM's counter, which a member raises to refute a suspicion. This packet bypasses foca, so
        // it repeats the value from foca's last packet. A new revision starts at 0 again.
        let (last_revision, last_incarnation) = self.incarnation;
        let message = GossipMessage {
            from: Profile::clone(&self.own),
            incarnation: if last_revision == self.own.revision {
                last_incarnation
            } else {
                0
            },
            to,
            kind: GossipKind::Tell,
            probe: 0,
            about: None,
        };
        self.send(Gossip::new(message, updates));
    }

    /// Adds the head of this proxy's routes to a packet, and queues it. An encoding error is a bug, and is only
    /// counted.
    fn send(&mut self, mut gossip: Gossip) {
        gossip.head = self.own_head;
        let mut datagram = Vec::new();
        let result = gossip.encode(&mut datagram);
        self.engine.count_fault(&result);
        if result.is_ok() {
            self.out.send(gossip.message.to.name, datagram);
        }
    }
}
