//! The proxies' view of each other, spread by gossip: the members, their states (alive, suspect,
//! draining, left, down), and the current sequence number of each member's routes.
//!
//! A proxy must know which other proxies are alive, without a central registry. [`Membership`] decides this without
//! I/O. Its *driver*, `node/tunnel/proxy/src/directory/members.rs`, passes it the datagrams and the state of the connections
//! between proxies.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | *profile* | what a proxy states about itself, such as its addresses and whether it drains: [`Profile`] |
//! | *epoch* | the number of one start of a proxy. Later starts of the same name have higher epochs |
//! | *revision* | the version of the profile within one start |
//! | *identity* | name, epoch and revision. Of two identities with one name, the higher one wins |
//! | *incarnation* | SWIM's counter within one identity, which a member raises to refute a suspicion |
//! | *head* | the current version of a proxy's [routes](crate::routes), which shows whether a copy is behind |
//! | *renewal* | a proxy raises its revision, because its identity was declared dead or is used by a clone |
//! | *superseded* | a proxy has stopped sending, because another process uses its name |
//! | *clone* | a second process with the same name and epoch |
//! | *hello* | the first frame of a peer on a new connection, which carries its profile |
//!
//! A profile also carries the proxy's *group*, which names its deployment, and its *generation*, the rollout number of
//! that deployment. Both come from the config, and gossip only passes them on, for agents to move to the highest
//! generation of a group. Unlike the epoch, the generation stays the same in a restart with the same config, and does
//! not decide which report is newer.
//!
//! # Protocol
//!
//! SWIM with suspicion and incarnations (Das, Gupta, Motivala: "SWIM: Scalable Weakly-consistent
//! Infection-style Process Group Membership Protocol", 2002), as implemented by `foca`, in datagrams on
//! the connections between proxies. Each period, every member probes another one, and asks three others
//! to probe it if it does not answer. A member that answers neither probe is suspected and notified. If
//! it does not refute the suspicion in time, it is declared dead. Two parts come from Lifeguard (Dadgar,
//! Phillips, Currey: "Lifeguard: Local Health Awareness for More Accurate Failure Detection", 2018): the
//! buddy system (a suspect is notified first) and local health awareness. For the latter, a proxy whose timers run
//! very late concludes that it was *frozen*. It postpones its deadlines, and for a while gives suspects more time.
//!
//! Differences from foca:
//! - A proxy whose **profile changes** (it starts to drain, for example) becomes a new identity with the
//!   same name and a higher revision. Peers never receive a report that the old identity is dead. Packets
//!   for an earlier revision are accepted.
//! - A proxy that was **wrongly declared dead** raises its revision and rejoins. The two sides of a
//!   network split learn of this when they reconnect: see [`PeerAdmission::Dead`].
//! - The **end of a connection** starts a suspicion at once. Packets and hellos from a suspect extend its
//!   deadline, up to a limit.
//! - The **certificate** determines the sender of a packet. Updates about this proxy itself, or about more
//!   proxies than the limit, never reach foca.
//! - **Two processes with one name** do not compete: the earlier start stops sending until the later one
//!   has ended ([`Membership::resume`]).
//! - **Route heads** are sent in the same packets. Each packet has the head of its sender, so the next
//!   packet makes up for a lost one.
//!
//! Members trust each other: the holder of a proxy's certificate can send false reports about others.
//! These range from false suspicions, which are refuted, to a later start of another proxy's name, which
//! silences that proxy. It cannot make a proxy exceed its limits, or do any other harm.
//!
//! # Use
//!
//! The driver must:
//! - Call [`poll`](Membership::poll) until it returns `None`, after every other call and at
//!   [`next_wake`](Membership::next_wake).
//! - Drop a datagram for a proxy to which it has no connection.
//! - Connect to most other proxies. A proxy with few connections is wrongly suspected more often.
//! - Handle a restart of a peer ([`Event::Changed`] with a higher epoch). The earlier process may still be running, so
//!   send it the new epoch on the old connection, as for [`PeerAdmission::Older`]. It then stops sending gossip.

mod engine;
mod outbox;
mod receive;
mod send;
mod timers;
mod types;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

pub use receive::GossipError;
pub use types::{Event, Output, PeerAdmission, Settings};
pub use view::KnownMember;

use rand_core::SeedableRng as _;
use rand_pcg::Pcg32;

use self::engine::{Engine, Id};
use self::outbox::Outbox;
use self::timers::Timers;
use self::view::Suspicion;
use crate::name::NodeName;
use crate::rng::below;
use crate::time::Time;
use crate::wire::{MemberHead, Profile, ProfileError, RoutesHead};

/// How many competing claims a proxy outbids before it yields its name.
///
/// Two clones each receive reports of their own name and epoch with the other's revision or profile. Such a report is a
/// *claim*. A proxy *outbids* it by taking a higher revision, which would go on forever unless one of them yields.
///
/// Claims are counted within [`Settings::remember`]. Each proxy adds a random number below [`CLAIMS_EXTRA`] to this
/// limit, so that two clones rarely both yield.
const CLAIMS_MIN: u32 = 8;
const CLAIMS_EXTRA: usize = 64;

/// The largest accepted lead of a reported revision of this proxy over its own. A proxy that has lost its
/// state must exceed the revision that others remember, but no proxy changes this often.
const REVISION_LEAD_MAX: u32 = 1 << 20;

/// After a proxy was frozen or superseded, its view may be wrong, so it is *lenient*: its suspicions last this many
/// times [`Settings::suspicion`]. The lenient period has the same length.
const LENIENT_FACTOR: u32 = 3;

/// Why this proxy sends no gossip. This is unrelated to the [silence of a path](crate::silence).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Silence {
    /// It has left the mesh.
    Left,
    /// Another process uses its name, with this epoch: a later start, or a clone to which it has yielded.
    Superseded(u64),
}

/// One proxy's view of all other proxies.
///
/// Report each connection to a peer with [`connected`](Self::connected) and [`closed`](Self::closed), and each datagram
/// with [`receive`](Self::receive). After each call, and at [`next_wake`](Self::next_wake), call [`poll`](Self::poll)
/// until it returns `None`. The [module documentation](crate::membership) describes the protocol.
///
/// foca holds the authoritative list of members, and this proxy's identity. The view and the own profile are copies,
/// which are updated after each call that can change the originals. Suspicions and heads exist only for members of the
/// view.
pub struct Membership {
    settings: Settings,
    /// The latest time that any call has passed.
    now: Time,
    own: Arc<Profile>,
    /// The head of this proxy's routes, which each packet carries.
    own_head: Option<RoutesHead>,
    /// This proxy's revision and incarnation in foca's last packet. Packets that bypass foca must state the incarnation
    /// too. They use this one, or 0 if the revision has changed since.
    incarnation: (u32, u16),
    engine: Engine,
    timers: Timers,
    rng: Pcg32,
    /// The other proxies, including dead ones that are still remembered.
    view: BTreeMap<NodeName, KnownMember>,
    /// foca's list at the last synchronization. Most entries are unchanged, and comparing them by position is
    /// faster than looking up their names.
    synced: Vec<foca::Member<Id>>,
    /// The newest head of each member's routes, for its current epoch.
    heads: BTreeMap<NodeName, RoutesHead>,
    suspicions: BTreeMap<NodeName, Suspicion>,
    /// The peers to which the driver has a connection.
    connected: BTreeSet<NodeName>,
    /// When to contact the next dead member, while no member is alive.
    revive_at: Option<Time>,
    /// Until this time, the suspicions that this proxy starts get three times as long, because it was frozen or
    /// superseded shortly before, and may be at fault itself.
    lenient_until: Time,
    /// The number of competing claims to this proxy's name and epoch, and when counting began.
    claims: (u32, Time),
    /// The number of claims above which this proxy yields its name: see [`CLAIMS_MIN`].
    claims_max: u32,
    /// `None` while this proxy takes part in the gossip.
    silence: Option<Silence>,
    out: Outbox,
}

impl Membership {
    /// Creates a view without members. Revisions start at `own.revision`.
    ///
    /// # Errors
    /// Returns an error if the profile exceeds a limit.
    pub fn new(own: Profile, seed: u64, settings: Settings) -> Result<Self, ProfileError> {
        own.check()?;
        let settings = settings.clamped();
        let own = Arc::new(own);
        // The seed is inverted, so that this generator and foca's produce different numbers.
        let mut rng = Pcg32::seed_from_u64(!seed);
        let more = u32::try_from(below(&mut rng, CLAIMS_EXTRA)).unwrap_or_default();
        Ok(Self {
            now: Time::ZERO,
            own_head: None,
            incarnation: (own.revision, 0),
            engine: Engine::new(Arc::clone(&own), Pcg32::seed_from_u64(seed), &settings),
            timers: Timers::default(),
            rng,
            view: BTreeMap::new(),
            synced: Vec::new(),
            heads: BTreeMap::new(),
            suspicions: BTreeMap::new(),
            connected: BTreeSet::new(),
            revive_at: None,
            lenient_until: Time::ZERO,
            claims: (0, Time::ZERO),
            claims_max: CLAIMS_MIN + more,
            silence: None,
            out: Outbox::default(),
            own,
            settings,
        })
    }

    /// This proxy's profile, with its current revision.
    #[must_use]
    pub fn own(&self) -> &Profile {
        &self.own
    }

    /// All other proxies, by name.
    pub fn members(&self) -> impl Iterator<Item = &KnownMember> {
        self.view.values()
    }

    /// The other proxy of this name.
    #[must_use]
    pub fn member(&self, name: &NodeName) -> Option<&KnownMember> {
        self.view.get(name)
    }

    /// The current head of another proxy's routes.
    #[must_use]
    pub fn head(&self, name: &NodeName) -> Option<RoutesHead> {
        self.heads.get(name).copied()
    }

    /// The epoch of the process that has superseded this proxy: that of a later start, or the own one for a clone.
    #[must_use]
    pub fn superseded_by(&self) -> Option<u64> {
        match self.silence {
            Some(Silence::Superseded(epoch)) => Some(epoch),
            Some(Silence::Left) | None => None,
        }
    }

    /// The number of errors reported by foca. Each is a bug, so this is always 0; export it as a metric.
    #[must_use]
    pub fn faults(&self) -> u64 {
        self.engine.faults
    }

    /// Changes this proxy's profile, and raises its revision if the profile differs. Changes to the name,
    /// epoch and revision are ignored.
    ///
    /// # Errors
    /// Returns an error if the new profile exceeds a limit. The old one then remains in use.
    pub fn update_own(
        &mut self,
        now: Time,
        change: impl FnOnce(&mut Profile),
    ) -> Result<(), ProfileError> {
        self.tick(now);
        let mut own = Profile::clone(&self.own);
        change(&mut own);
        own.name = self.own.name.clone();
        own.epoch = self.own.epoch;
        own.revision = self.own.revision;
        if own == *self.own {
            return Ok(());
        }
        own.check()?;
        let revision = own.revision.checked_add(1);
        own.revision = revision.ok_or(ProfileError::Revisions)?;
        self.change_identity(own);
        Ok(())
    }

    /// Handles a new connection to a peer, after the peer's hello.
    pub fn connected(&mut self, now: Time, peer: Profile) -> PeerAdmission {
        self.tick(now);
        let id = peer.id();
        let admission = self.update_peer(peer, true);
        // `Taken` means accepted. A peer that is listed as dead counts as connected too, because it is expected to
        // rejoin with a higher revision.
        if matches!(admission, PeerAdmission::Taken | PeerAdmission::Dead { .. })
            && self.silence.is_none()
        {
            self.connected.insert(id.name.clone());
            self.engine.announce(id);
            self.process_effects();
        }
        admission
    }

    /// Handles a changed profile that a peer has sent on its control stream.
    pub fn profile_changed(&mut self, now: Time, peer: Profile) -> PeerAdmission {
        self.tick(now);
        self.update_peer(peer, false)
    }

    /// Handles the end of the last connection to the peer of this name, whatever the cause. The peer is suspected at
    /// once.
    pub fn closed(&mut self, now: Time, peer: &NodeName) {
        self.tick(now);
        self.connected.remove(peer);
        if self.silence.is_none() {
            self.suspect(peer);
        }
    }

    /// Handles a peer's report that it considers this proxy dead, at this epoch and revision. The first matching row
    /// applies:
    ///
    /// | the report has | this proxy |
    /// |---|---|
    /// | a higher epoch | is superseded |
    /// | the same epoch and a higher revision, after too many such reports | yields its name to the clone |
    /// | the same epoch, and the same or a higher revision | rejoins with a revision above the reported one |
    /// | an earlier epoch or revision | ignores the report, which is out of date |
    pub fn taken_for_dead(&mut self, now: Time, epoch: u64, revision: u32) {
        self.tick(now);
        if self.silence.is_some() || epoch < self.own.epoch {
            return;
        }
        if epoch > self.own.epoch {
            self.supersede(epoch);
        } else if revision > self.own.revision && self.should_yield_name() {
            self.supersede(self.own.epoch);
        } else if revision >= self.own.revision {
            self.renew_above(revision);
        }
    }

    /// Rejoins the gossip with a higher `epoch`, after the process that had superseded this proxy has ended. Does
    /// nothing if the epoch is not higher, or after [`leave`](Self::leave).
    ///
    /// A connection belongs to one epoch, so the caller must reconnect to all peers.
    pub fn resume(&mut self, now: Time, epoch: u64) {
        self.tick(now);
        if epoch <= self.own.epoch || self.silence == Some(Silence::Left) {
            return;
        }
        let mut own = Profile::clone(&self.own);
        own.epoch = epoch;
        own.revision = 0;
        self.silence = None;
        self.incarnation = (0, 0);
        self.claims = (0, self.now);
        // The view of other members is old, and no connection is open yet.
        self.lenient_until = self.now + LENIENT_FACTOR * self.settings.suspicion;
        self.restart_suspicions();
        self.change_identity(own);
    }

    /// Announces that this proxy leaves. Other proxies then list it as left. After the output of the
    /// following polls, nothing is received or sent.
    pub fn leave(&mut self, now: Time) {
        self.tick(now);
        if self.silence.is_some() {
            return;
        }
        // Peers list a dead member as left, and not as down, only if its profile is marked as draining.
        if !self.own.draining {
            let mut own = Profile::clone(&self.own);
            own.draining = true;
            own.revision = own.revision.saturating_add(1);
            self.change_identity(own);
        }
        self.silence = Some(Silence::Left);
        self.engine.leave();
        self.process_effects();
        self.clear_timers();
    }

    /// Publishes a new head of this proxy's routes. Each call causes gossip: combine changes.
    pub fn set_head(&mut self, now: Time, head: RoutesHead) {
        self.tick(now);
        if self.own_head == Some(head) {
            return;
        }
        self.own_head = Some(head);
        if self.silence.is_none() {
            self.engine.broadcast_head(&MemberHead {
                name: self.own.name.clone(),
                head,
            });
        }
    }

    /// Runs the timers that are due, and returns the next output. Call it until it returns `None`.
    pub fn poll(&mut self, now: Time) -> Option<Output> {
        self.tick(now);
        if self.silence.is_none() {
            self.run_due();
        }
        self.assert_invariants();
        self.out.pop()
    }

    /// When to call [`poll`](Self::poll) next if there is no other input before.
    #[must_use]
    pub fn next_wake(&self) -> Option<Time> {
        if !self.out.is_empty() {
            return Some(self.now);
        }
        if self.silence.is_some() {
            return None;
        }
        [
            self.timers.next(),
            self.next_suspicion(),
            self.next_removal(),
            self.revive_at,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Updates the time. If this process was frozen, all deadlines are extended by that time, so that
    /// datagrams received meanwhile are read before any member is suspected.
    fn tick(&mut self, now: Time) {
        self.now = self.now.max(now);
        let due = [self.timers.next(), self.next_suspicion()];
        let Some(due) = due.into_iter().flatten().min() else {
            return;
        };
        let late = self.now.since(due);
        // A shorter delay is ordinary scheduling, and does not count as a freeze.
        if late <= self.settings.probe_period {
            return;
        }

        // The first deadline is then `probe_rtt` from now, which leaves time to read the waiting datagrams.
        let by = late + self.settings.probe_rtt;
        self.timers.postpone(by);
        for suspicion in self.suspicions.values_mut() {
            suspicion.postpone(by);
        }
        self.lenient_until = self.now + LENIENT_FACTOR * self.settings.suspicion;
    }

    /// Runs foca's timers and this module's deadlines that are due.
    fn run_due(&mut self) {
        while let Some(timer) = self.timers.pop(self.now) {
            self.engine.timer(timer);
            self.process_effects();
        }
        self.expire_suspects();
        self.remove_expired();
        if self.revive_at.is_some_and(|at| at <= self.now) {
            self.revive_at = Some(self.now + self.settings.revive_period);
            self.contact_dead_member();
        }
    }

    /// Contacts a random member that was declared dead, while no other member is alive. Connected members are
    /// preferred, because the driver drops datagrams for the others.
    fn contact_dead_member(&mut self) {
        let all = || self.view.values().map(KnownMember::id);
        let connected: Vec<_> = all()
            .filter(|id| self.connected.contains(&id.name))
            .collect();
        let mut candidates = if connected.is_empty() {
            all().collect()
        } else {
            connected
        };
        if !candidates.is_empty() {
            let id = candidates.swap_remove(below(&mut self.rng, candidates.len()));
            self.engine.announce(id);
            self.process_effects();
        }
    }

    /// Processes the packets, timers and notifications of the last calls to foca, and updates the own profile and the
    /// view. It repeats after a renewal, which calls foca again.
    fn process_effects(&mut self) {
        loop {
            let mut effects = std::mem::take(&mut self.engine.effects);

            if let Some(own) = &self.engine.identity().profile {
                self.own = Arc::clone(own);
            }

            for packet in effects.sends.drain(..) {
                self.engine.count_fault(&packet);
                if let Ok(gossip) = packet {
                    self.send_packet(gossip);
                }
            }
            // Reuses the buffer, because its entries are large.
            effects.sends.append(&mut self.engine.effects.sends);
            self.engine.effects.sends = effects.sends;

            self.sync_view();
            for (timer, after) in effects.timers {
                // `start` stores most timers, but returns those that concern one member, because the view keeps these
                // deadlines itself. A request for a suspicion's timer is foca's only sign that a probe has failed.
                if let Some(timer) = self.timers.start(self.now + after, timer) {
                    self.probe_failed(timer);
                }
            }

            // foca is defunct when it has left, or was declared dead and cannot raise its revision. In the second case
            // this proxy cannot rejoin.
            if effects.defunct && self.silence.is_none() {
                self.supersede(self.own.epoch);
            }
            if !effects.renewed || self.silence.is_some() {
                break;
            }
            // foca has raised this proxy's revision, and stops probing until it is called again.
            self.engine.apply([]);
            self.announce_renewal();
        }

        let is_isolated = self.engine.is_alone() && !self.view.is_empty();
        let next = self.now + self.settings.revive_period;
        self.revive_at = is_isolated.then_some(self.revive_at.unwrap_or(next));
        self.assert_invariants();
    }

    /// Continues with the profile `own`, which must have a higher epoch or revision than the current one.
    fn change_identity(&mut self, own: Profile) {
        self.engine.change_identity(Arc::new(own));
        self.process_effects();
    }

    /// Takes a revision above `revision`, which other proxies consider dead. Ignores an implausible one (see
    /// [`REVISION_LEAD_MAX`]), and stops sending if there is no higher revision.
    fn renew_above(&mut self, revision: u32) {
        if revision > self.own.revision.saturating_add(REVISION_LEAD_MAX) {
            return;
        }
        let mut own = Profile::clone(&self.own);
        let Some(revision) = revision.max(own.revision).checked_add(1) else {
            return self.supersede(self.own.epoch);
        };
        own.revision = revision;
        self.change_identity(own);
        self.announce_renewal();
        self.process_effects();
    }

    /// Reports the renewal to the driver, and announces it to connected members that are listed as dead. After a
    /// network split, all members of the other side are listed as dead, and so receive no gossip.
    fn announce_renewal(&mut self) {
        self.out.push_event(Event::Renewed);
        let dead = self.view.values().filter(|known| known.is_dead());
        let connected = dead.filter(|known| self.connected.contains(&known.profile.name));
        for id in connected.map(KnownMember::id).collect::<Vec<_>>() {
            self.engine.announce(id);
        }
    }

    /// Stops sending, because the process with this `epoch` uses this proxy's name. Only [`Self::resume`] ends that.
    fn supersede(&mut self, epoch: u64) {
        self.silence = Some(Silence::Superseded(epoch));
        self.out.clear_datagrams();
        self.clear_timers();
        self.out.push_event(Event::Superseded { epoch });
    }

    /// Cancels foca's timers and the deadlines of suspicions and of the next contact with a dead member.
    fn clear_timers(&mut self) {
        self.timers.clear();
        self.suspicions.clear();
        self.revive_at = None;
    }

    /// Runs for each datagram, so it does not iterate over the members.
    fn assert_invariants(&self) {
        let identity = &self.engine.identity().key;
        debug_assert!(
            identity.epoch == self.own.epoch && identity.revision == self.own.revision,
            "the own profile differs from foca's identity"
        );
        debug_assert!(
            self.superseded_by()
                .is_none_or(|epoch| epoch >= self.own.epoch),
            "an earlier start has superseded this proxy"
        );
        debug_assert!(
            self.suspicions.len() <= self.view.len(),
            "a suspicion has outlived its member"
        );
        debug_assert!(
            self.heads.len() <= self.view.len(),
            "a head has outlived its member"
        );
    }
}

impl fmt::Debug for Membership {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Membership")
            .field("own", &self.own)
            .field("view", &self.view)
            .field("heads", &self.heads)
            .field("silence", &self.silence)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
