//! Adapts foca, the library that implements SWIM, to the types and the wire format of the mesh.
//!
//! [`Membership`](super::Membership) calls foca only through [`Engine`]. foca does no I/O: the packets and timers that
//! it requests are collected in [`Effects`], which the caller processes afterwards.
//!
//! foca sends and receives only bytes, in a layout of its own that stays inside this module:
//!
//! - An outgoing packet is decoded into a [`Gossip`], the mesh's own message.
//! - An incoming [`Gossip`] reaches foca in two parts. The caller filters its updates about members, and passes them as
//!   values to [`Engine::apply`]. It then passes the header, whose addressee it may have changed, to
//!   [`Engine::handle`], which encodes it for foca.
//!
//! Packets also carry *heads*, the current versions of the members' [routes](crate::routes). foca spreads them as
//! custom broadcasts.

use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut};
use foca::{
    BroadcastHandler, Codec, Config, Foca, Header, Identity, Invalidates, Member, Message,
    Notification, PeriodicParams, Runtime, Timer,
};

use rand_pcg::Pcg32;

use super::Settings;
use crate::name::NodeName;
use crate::wire::codec::{decode_part, encode_part};
use crate::wire::gossip::GOSSIP;
use crate::wire::{
    GOSSIP_BYTES_MAX, Gossip, GossipKind, GossipMessage, MemberHead, MemberState, MemberUpdate,
    Profile, ProfileId, WireError,
};

/// The bytes of a datagram that foca does not count: the frame's header (6), the sender's head (24), the count of heads
/// (3) and an empty list of extensions (1). The count of updates needs no allowance, because foca's encoding of it is
/// never shorter than ours.
const OVERHEAD_BYTES: usize = 34;

/// The number of members to which foca sends urgent updates, and that it asks for an indirect probe.
const FANOUT: NonZeroUsize = NonZeroUsize::new(3).unwrap();
/// How often an update is sent: more than three times the logarithm of the largest view.
const TRANSMISSIONS: NonZeroU8 = NonZeroU8::new(15).unwrap();
const ONE: NonZeroUsize = NonZeroUsize::MIN;

/// foca's identity of a member. Only `key` is compared. It has the name, the *epoch*, which numbers the starts of a
/// proxy, and the *revision*, which numbers the changes of its [`Profile`] (its self-description) within one start.
///
/// `profile` is `None` for the addressee of a message, and for the third member of an indirect probe. Such an identity
/// never enters foca's list of members.
#[derive(Debug, Clone)]
pub(super) struct Id {
    pub(super) key: ProfileId,
    pub(super) profile: Option<Arc<Profile>>,
}

impl Id {
    pub(super) fn with_profile(profile: Arc<Profile>) -> Self {
        Self {
            key: profile.id(),
            profile: Some(profile),
        }
    }

    pub(super) fn without_profile(key: ProfileId) -> Self {
        Self { key, profile: None }
    }
}

impl PartialEq for Id {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl Eq for Id {}

impl Identity for Id {
    type Addr = NodeName;

    /// foca calls this when this proxy was declared dead, and rejoins with the result.
    fn renew(&self) -> Option<Self> {
        let profile = self.profile.as_deref()?;
        let revision = profile.revision.checked_add(1)?;
        Some(Self::with_profile(Arc::new(Profile {
            revision,
            ..profile.clone()
        })))
    }

    fn addr(&self) -> NodeName {
        self.key.name.clone()
    }

    /// Of two identities with one name, the higher epoch wins, and then the higher revision.
    fn win_addr_conflict(&self, other: &Self) -> bool {
        self.key > other.key
    }
}

/// What foca has requested since the last call.
#[derive(Debug, Default)]
pub(super) struct Effects {
    pub(super) sends: Vec<Result<Gossip, WireError>>,
    pub(super) timers: Vec<(Timer<Id>, Duration)>,
    /// foca has raised its own revision, because it was declared dead.
    pub(super) renewed: bool,
    /// foca has stopped: it has left, or was declared dead and cannot raise its revision any further.
    pub(super) defunct: bool,
}

impl Runtime<Id> for &mut Effects {
    fn notify(&mut self, notification: Notification<'_, Id>) {
        match notification {
            Notification::Rejoin(_) => self.renewed = true,
            Notification::Defunct => self.defunct = true,
            // Not needed: `Membership::sync_view` reads foca's whole list of members, which also shows suspicions.
            Notification::MemberUp(_)
            | Notification::MemberDown(_)
            | Notification::Rename(..)
            | Notification::Active
            | Notification::Idle => {}
        }
    }

    fn send_to(&mut self, _: Id, packet: &[u8]) {
        self.sends.push(decode_packet(packet));
    }

    fn submit_after(&mut self, event: Timer<Id>, after: Duration) {
        self.timers.push((event, after));
    }
}

/// foca, with the effects that it has requested.
///
/// The methods return no errors, because the caller checks all input first. An error of foca is only counted.
pub(super) struct Engine {
    foca: Foca<Id, WireCodec, Pcg32, HeadBroadcasts>,
    pub(super) effects: Effects,
    /// The number of errors returned by foca. Each is a bug.
    pub(super) faults: u64,
}

impl Engine {
    pub(super) fn new(own: Arc<Profile>, rng: Pcg32, settings: &Settings) -> Self {
        let every = |frequency, num_members| {
            Some(PeriodicParams {
                frequency,
                num_members,
            })
        };
        let config = Config {
            probe_period: settings.probe_period,
            probe_rtt: settings.probe_rtt,
            num_indirect_probes: FANOUT,
            max_transmissions: TRANSMISSIONS,
            suspect_to_down_after: settings.suspicion,
            remove_down_after: Some(settings.remember),
            max_packet_size: NonZeroUsize::new(GOSSIP_BYTES_MAX - OVERHEAD_BYTES).unwrap_or(ONE),
            notify_down_members: true,
            periodic_announce: every(settings.announce_period, ONE),
            periodic_announce_to_down_members: every(settings.revive_period, ONE),
            periodic_gossip: every(settings.gossip_period, FANOUT),
        };
        Self {
            foca: Foca::with_custom_broadcast(
                Id::with_profile(own),
                config,
                rng,
                WireCodec,
                HeadBroadcasts,
            ),
            effects: Effects::default(),
            faults: 0,
        }
    }

    pub(super) fn identity(&self) -> &Id {
        self.foca.identity()
    }

    /// The other members, including dead ones.
    pub(super) fn members(&self) -> impl Iterator<Item = &Member<Id>> {
        self.foca.iter_membership_state()
    }

    /// Whether foca lists no other member as alive or suspected.
    pub(super) fn is_alone(&self) -> bool {
        self.foca.num_members() == 0
    }

    /// Applies updates about members, and queues the new ones for gossip. Without updates, it makes foca resume probing
    /// if it has stopped.
    pub(super) fn apply(&mut self, updates: impl IntoIterator<Item = Member<Id>>) {
        let should_broadcast = true;
        let result = self
            .foca
            .apply_many(updates.into_iter(), should_broadcast, &mut self.effects);
        self.count_fault(&result);
    }

    /// Handles a message whose updates have already been applied.
    pub(super) fn handle(&mut self, message: &GossipMessage) {
        let result = encode_part(GOSSIP, message)
            .map_err(|error| foca::Error::Encode(Box::new(error)))
            .and_then(|bytes| self.foca.handle_data(&bytes, &mut self.effects));
        self.count_fault(&result);
    }

    /// Changes the identity to `own`, which must be later than the current one.
    pub(super) fn change_identity(&mut self, own: Arc<Profile>) {
        let result = self
            .foca
            .change_identity(Id::with_profile(own), &mut self.effects);
        self.count_fault(&result);
        // After a change of identity, foca stops probing until the next packet.
        self.apply([]);
    }

    /// Introduces this proxy to `to`, which answers with the live members that it knows.
    pub(super) fn announce(&mut self, to: ProfileId) {
        let result = self
            .foca
            .announce(Id::without_profile(to), &mut self.effects);
        self.count_fault(&result);
    }

    /// Reports this proxy as dead to other members, and stops foca.
    pub(super) fn leave(&mut self) {
        let result = self.foca.leave_cluster(&mut self.effects);
        self.count_fault(&result);
        // The last update is not repeated later, so send it to more members than usual.
        for _ in 0..2 {
            let result = self.foca.gossip(&mut self.effects);
            self.count_fault(&result);
        }
    }

    pub(super) fn timer(&mut self, timer: Timer<Id>) {
        let result = self.foca.handle_timer(timer, &mut self.effects);
        self.count_fault(&result);
    }

    /// Queues a head, which foca adds to its next packets.
    pub(super) fn broadcast_head(&mut self, head: &MemberHead) {
        let result = encode_part(GOSSIP, head)
            .map_err(|error| foca::Error::Encode(Box::new(error)))
            .and_then(|bytes| self.foca.add_broadcast(&bytes));
        self.count_fault(&result);
    }

    pub(super) fn count_fault<T, E>(&mut self, result: &Result<T, E>) {
        if result.is_err() {
            self.faults = self.faults.saturating_add(1);
        }
    }
}

/// Decodes a packet from foca: header, u16 count of updates, updates, then heads, each preceded by its
/// length as u16.
fn decode_packet(mut packet: &[u8]) -> Result<Gossip, WireError> {
    let mut gossip = Gossip::new(decode_part(GOSSIP, &mut packet)?, Vec::new());
    // A packet that only spreads heads has no count of updates.
    if gossip.message.kind != GossipKind::TellHeads {
        for _ in 0..packet.try_get_u16().unwrap_or(0) {
            gossip.updates.push(decode_part(GOSSIP, &mut packet)?);
        }
    }
    while packet.try_get_u16().is_ok() {
        gossip.heads.push(decode_part(GOSSIP, &mut packet)?);
    }
    Ok(gossip)
}

/// Converts an update for foca; `None` if foca has no such state.
pub(super) fn member(update: MemberUpdate) -> Option<Member<Id>> {
    let state = match update.state {
        MemberState::Alive => foca::State::Alive,
        MemberState::Suspect => foca::State::Suspect,
        MemberState::Down => foca::State::Down,
        MemberState::Draining | MemberState::Left | MemberState::Other(_) => return None,
    };
    let id = Id::with_profile(Arc::new(update.profile));
    Some(Member::new(id, update.incarnation, state))
}

/// Converts foca's state to that of the wire.
pub(super) fn wire_state(state: foca::State) -> MemberState {
    match state {
        foca::State::Alive => MemberState::Alive,
        foca::State::Suspect => MemberState::Suspect,
        foca::State::Down => MemberState::Down,
    }
}

/// foca's codec, using the encoding of the wire.
struct WireCodec;

impl Codec<Id> for WireCodec {
    type Error = WireError;

    fn encode_header(&mut self, header: &Header<Id>, buf: impl BufMut) -> Result<(), WireError> {
        let (kind, probe, about) = kind(&header.message);
        let message = GossipMessage {
            from: profile_of(&header.src)?,
            incarnation: header.src_incarnation,
            to: header.dst.key.clone(),
            kind,
            probe,
            about,
        };
        put(&encode_part(GOSSIP, &message)?, buf)
    }

    fn decode_header(&mut self, mut buf: impl Buf) -> Result<Header<Id>, WireError> {
        // `Engine::handle` passes only a header.
        let message: GossipMessage = decode_part(GOSSIP, &mut buf.chunk())?;
        buf.advance(buf.remaining());
        Ok(Header {
            message: foca_message(&message)?,
            src: Id::with_profile(Arc::new(message.from)),
            src_incarnation: message.incarnation,
            dst: Id::without_profile(message.to),
        })
    }

    fn encode_member(&mut self, member: &Member<Id>, buf: impl BufMut) -> Result<(), WireError> {
        let update = MemberUpdate {
            profile: profile_of(member.id())?,
            incarnation: member.incarnation(),
            state: wire_state(member.state()),
        };
        put(&encode_part(GOSSIP, &update)?, buf)
    }

    fn decode_member(&mut self, _: impl Buf) -> Result<Member<Id>, WireError> {
        Err(malformed("updates must be passed to foca as values"))
    }
}

/// Writes all of `bytes`, or nothing if they do not fit.
fn put(bytes: &[u8], mut buf: impl BufMut) -> Result<(), WireError> {
    if bytes.len() > buf.remaining_mut() {
        return Err(malformed("the datagram is full"));
    }
    buf.put_slice(bytes);
    Ok(())
}

fn profile_of(id: &Id) -> Result<Profile, WireError> {
    id.profile
        .as_deref()
        .cloned()
        .ok_or_else(|| malformed("the identity has no profile"))
}

fn malformed(why: &str) -> WireError {
    WireError::Malformed {
        kind: GOSSIP,
        why: why.to_owned(),
    }
}

/// Splits a message of foca into the fields of the wire: its kind, the number of its probe, and the third member of an
/// indirect probe.
fn kind(message: &Message<Id>) -> (GossipKind, u8, Option<ProfileId>) {
    let third = |id: &Id| Some(id.key.clone());
    match message {
        Message::Ping(probe) => (GossipKind::Ping, *probe, None),
        Message::Ack(probe) => (GossipKind::Ack, *probe, None),
        Message::PingReq {
            target,
            probe_number,
        } => (GossipKind::PingReq, *probe_number, third(target)),
        Message::IndirectPing {
            origin,
            probe_number,
        } => (GossipKind::IndirectPing, *probe_number, third(origin)),
        Message::IndirectAck {
            target,
            probe_number,
        } => (GossipKind::IndirectAck, *probe_number, third(target)),
        Message::ForwardedAck {
            origin,
            probe_number,
        } => (GossipKind::ForwardedAck, *probe_number, third(origin)),
        Message::Announce => (GossipKind::Announce, 0, None),
        Message::Feed => (GossipKind::Feed, 0, None),
        Message::Gossip => (GossipKind::Tell, 0, None),
        Message::Broadcast => (GossipKind::TellHeads, 0, None),
        Message::TurnUndead => (GossipKind::TurnUndead, 0, None),
    }
}

/// The inverse of [`kind`].
fn foca_message(message: &GossipMessage) -> Result<Message<Id>, WireError> {
    let probe_number = message.probe;
    let third = || {
        let about = message.about.clone();
        about
            .map(Id::without_profile)
            .ok_or_else(|| malformed("an indirect probe names no target"))
    };
    Ok(match message.kind {
        GossipKind::Ping => Message::Ping(probe_number),
        GossipKind::Ack => Message::Ack(probe_number),
        GossipKind::PingReq => Message::PingReq {
            target: third()?,
            probe_number,
        },
        GossipKind::IndirectPing => Message::IndirectPing {
            origin: third()?,
            probe_number,
        },
        GossipKind::IndirectAck => Message::IndirectAck {
            target: third()?,
            probe_number,
        },
        GossipKind::ForwardedAck => Message::ForwardedAck {
            origin: third()?,
            probe_number,
        },
        GossipKind::Announce => Message::Announce,
        GossipKind::Feed => Message::Feed,
        GossipKind::Tell => Message::Gossip,
        GossipKind::TellHeads => Message::Broadcast,
        GossipKind::TurnUndead => Message::TurnUndead,
        GossipKind::Other(_) => return Err(malformed("the kind of message is unknown")),
    })
}

/// Broadcasts of route heads. It accepts every head, because the caller of [`Engine::broadcast_head`] passes only new
/// ones.
struct HeadBroadcasts;

/// The key of a broadcast: a newer head of a proxy replaces its pending one.
struct BroadcastKey(NodeName);

impl Invalidates for BroadcastKey {
    fn invalidates(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl BroadcastHandler<Id> for HeadBroadcasts {
    type Key = BroadcastKey;
    type Error = WireError;

    fn receive_item(
        &mut self,
        data: &[u8],
        _: Option<&Id>,
    ) -> Result<Option<BroadcastKey>, WireError> {
        let head: MemberHead = decode_part(GOSSIP, &mut &*data)?;
        Ok(Some(BroadcastKey(head.name)))
    }
}
