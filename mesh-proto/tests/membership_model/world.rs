//! The simulated world: nodes with one membership each, connections, and packets in transit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_proto::NodeName;
use mesh_proto::epoch::{LaterStart, Receiver};
use mesh_proto::membership::{Event, Membership, Output, PeerAdmission, Settings};
use mesh_proto::time::Time;
use mesh_proto::wire::{MemberState, Profile};

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// The idle timeout of connections.
const IDLE: Duration = Duration::from_secs(15);
/// An event in the future.
#[derive(Debug)]
pub(crate) enum Happening {
    Datagram(usize, usize, u64, Vec<u8>),
    Message(usize, usize, u64, Message),
    Wake(usize),
    ConnectToMembers(usize),
    /// The idle timeout of a connection. It closes if the path is still blocked.
    Idle(usize, usize, u64),
}

/// A message on a control stream. None is lost while the connection is open.
#[derive(Debug, Clone)]
pub(crate) enum Message {
    Hello(Profile),
    Changed(Profile),
    Dead(u64, u32),
    Closed,
}

pub(crate) struct Node {
    pub(crate) name: NodeName,
    pub(crate) membership: Membership,
    pub(crate) alive: bool,
    pub(crate) superseded: Option<u64>,
    pub(crate) renewals: u32,
    pub(crate) frozen_until: Time,
    /// When it last received a hello from another process with its name.
    met: Option<Time>,
    wake: Option<Time>,
    announced: Profile,
}

pub(crate) struct World {
    pub(crate) now: Time,
    pub(crate) nodes: Vec<Node>,
    /// The number of lost datagrams per thousand.
    pub(crate) loss: u64,
    /// Blocked paths, as (from, to).
    pub(crate) blocked: BTreeSet<(usize, usize)>,
    /// Whether nodes also send changes to their peers on the control streams.
    pub(crate) sends_changes: bool,
    /// Whether a node that is listed as dead is notified on the control stream.
    pub(crate) sends_deaths: bool,
    /// Whether nodes connect to the members that they know.
    pub(crate) connects_to_members: bool,
    /// All reports of deaths: the time, the viewer, the node and its state.
    pub(crate) deaths: Vec<(Time, usize, usize, MemberState)>,
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
    pub(crate) longest: usize,
    pub(crate) settings: Settings,
    /// The connections of each node: the peer, and the number of the connection.
    connections: Vec<BTreeMap<usize, u64>>,
    queue: BTreeMap<(Time, u64), Happening>,
    arrivals: BTreeMap<(usize, usize), Time>,
    count: u64,
    random: u64,
}

pub(crate) fn profile(name: &str, epoch: u64) -> Profile {
    Profile {
        name: name.parse().unwrap(),
        epoch,
        revision: 0,
        group: "blue".parse().unwrap(),
        generation: mesh_proto::Generation(3),
        addresses: vec![format!("{name}.example.com:7443")],
        peer_addresses: vec!["10.0.0.10:7443".to_owned()],
        draining: false,
        ext: Vec::new(),
    }
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            now: Time::ZERO,
            nodes: Vec::new(),
            loss: 0,
            blocked: BTreeSet::new(),
            sends_changes: true,
            sends_deaths: true,
            connects_to_members: true,
            deaths: Vec::new(),
            packets: 0,
            bytes: 0,
            longest: 0,
            settings: Settings::default(),
            connections: Vec::new(),
            queue: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            count: 0,
            random: seed,
        }
    }

    /// Creates `count` nodes that are connected to the first one, and runs until all know each other.
    pub(crate) fn grown(seed: u64, count: usize) -> Self {
        let mut world = Self::new(seed);
        world.grow(count);
        world.run(20 * SECOND);
        world.assert_converged();
        world.deaths.clear();
        world
    }

    pub(crate) fn grow(&mut self, count: usize) {
        for index in 0..count {
            self.start(&format!("p{index}"), 1);
        }
        for index in 1..count {
            self.connect(0, index);
        }
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    pub(crate) fn start(&mut self, name: &str, epoch: u64) -> usize {
        let mut own = profile(name, epoch);
        // Each start has its own address.
        own.addresses = vec![format!("host-{}.example.com:7443", self.nodes.len())];
        let seed = self.below(u64::MAX);
        let membership = Membership::new(own.clone(), seed, self.settings.clone()).unwrap();
        let index = self.nodes.len();
        self.connections.push(BTreeMap::new());
        self.nodes.push(Node {
            name: own.name.clone(),
            membership,
            alive: true,
            superseded: None,
            renewals: 0,
            frozen_until: Time::ZERO,
            met: None,
            wake: None,
            announced: own,
        });
        let first = self.below(1000);
        self.later(
            MS * u32::try_from(first).unwrap(),
            Happening::ConnectToMembers(index),
        );
        self.pump(index);
        index
    }

    /// Stops a process. Its peers' connections stay open until they time out.
    pub(crate) fn vanish(&mut self, index: usize) {
        self.nodes[index].alive = false;
    }

    /// Stops a process, and closes its peers' connections.
    pub(crate) fn crash(&mut self, index: usize) {
        self.vanish(index);
        for peer in self.peers(index) {
            self.close(index, peer);
        }
    }

    /// Lets a process leave, then stops it.
    pub(crate) fn leave(&mut self, index: usize) {
        let now = self.now;
        self.nodes[index].membership.leave(now);
        self.pump(index);
        // Send the last datagrams before the connections are closed.
        self.run(100 * MS);
        self.crash(index);
    }

    pub(crate) fn drain(&mut self, index: usize, draining: bool) {
        let now = self.now;
        let membership = &mut self.nodes[index].membership;
        membership
            .update_own(now, |own| own.draining = draining)
            .unwrap();
        self.pump(index);
    }

    pub(crate) fn connect(&mut self, one: usize, other: usize) {
        let has_path = self.passes(one, other) && self.passes(other, one);
        let alive = self.nodes[one].alive && self.nodes[other].alive;
        let thawed = !self.is_frozen(one) && !self.is_frozen(other);
        if one == other
            || !has_path
            || !alive
            || !thawed
            || self.connections[one].contains_key(&other)
        {
            return;
        }
        // A proxy keeps only the latest connection to each name.
        for (end, peer) in [(one, other), (other, one)] {
            for stale in self.peers(end) {
                if self.nodes[stale].name == self.nodes[peer].name {
                    self.close(end, stale);
                }
            }
        }
        self.count += 1;
        self.connections[one].insert(other, self.count);
        self.connections[other].insert(one, self.count);
        for (from, to) in [(one, other), (other, one)] {
            let hello = Message::Hello(self.nodes[from].membership.own().clone());
            self.message(from, to, hello);
        }
    }

    pub(crate) fn close(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.message(from, to, Message::Closed);
        }
        self.connections[one].remove(&other);
        self.connections[other].remove(&one);
    }

    fn connection(&self, one: usize, other: usize) -> Option<u64> {
        self.connections[one].get(&other).copied()
    }

    pub(crate) fn peers(&self, index: usize) -> Vec<usize> {
        self.connections[index].keys().copied().collect()
    }

    pub(crate) fn run(&mut self, duration: Duration) {
        let until = self.now + duration;
        while let Some(entry) = self.queue.first_entry() {
            if entry.key().0 > until {
                break;
            }
            let ((at, _), happening) = entry.remove_entry();
            self.now = at;
            self.happen(happening);
        }
        self.now = until;
    }

    /// Runs until `done` returns `true`. Returns the time that this took, rounded up to 100 ms.
    pub(crate) fn run_until(
        &mut self,
        most: Duration,
        mut done: impl FnMut(&Self) -> bool,
    ) -> Duration {
        let start = self.now;
        while !done(self) {
            assert!(
                self.now.since(start) < most,
                "not within {most:?}: {:?}",
                self.difference()
            );
            self.run(100 * MS);
        }
        self.now.since(start)
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Happening::Datagram(from, to, connection, datagram) => {
                if self.connection(from, to) != Some(connection)
                    || !self.nodes[to].alive
                    || !self.passes(from, to)
                {
                    return;
                }
                if self.is_frozen(to) {
                    let wait = self.nodes[to].frozen_until.since(self.now);
                    let datagram = Happening::Datagram(from, to, connection, datagram);
                    return self.later(wait, datagram);
                }
                let name = self.nodes[from].name.clone();
                let now = self.now;
                let membership = &mut self.nodes[to].membership;
                membership.receive(now, &name, &datagram).unwrap();
                self.pump(to);
            }
            Happening::Message(from, to, connection, message) => {
                self.receive(from, to, connection, message);
            }
            Happening::Wake(index) => {
                self.nodes[index].wake = None;
                if self.nodes[index].alive && !self.is_frozen(index) {
                    self.pump(index);
                }
            }
            Happening::ConnectToMembers(index) => {
                // A random interval, so that the nodes do not connect in step.
                let wait = 500 + self.below(1000);
                let wait = MS * u32::try_from(wait).unwrap();
                self.later(wait, Happening::ConnectToMembers(index));
                if self.connects_to_members && !self.is_frozen(index) {
                    self.connect_to_members(index);
                }
            }
            Happening::Idle(one, other, connection) => {
                let is_blocked = !self.passes(one, other) || !self.passes(other, one);
                let is_frozen = self.is_frozen(one) || self.is_frozen(other);
                if (is_blocked || is_frozen) && self.connection(one, other) == Some(connection) {
                    self.close(one, other);
                }
            }
        }
    }

    fn receive(&mut self, from: usize, to: usize, connection: u64, message: Message) {
        if !self.nodes[to].alive {
            return;
        }
        let closed = matches!(message, Message::Closed);
        if !closed && self.connection(from, to) != Some(connection) {
            return;
        }
        // Both ends notice the end of a connection, even if the path is blocked.
        if self.is_frozen(to) || !closed && !self.passes(from, to) {
            let wait = self.nodes[to].frozen_until.since(self.now).max(200 * MS);
            return self.later(wait, Happening::Message(from, to, connection, message));
        }
        let name = self.nodes[from].name.clone();
        let now = self.now;
        let peers = self.peers(to);
        let is_last = !peers.iter().any(|peer| self.nodes[*peer].name == name);
        let membership = &mut self.nodes[to].membership;
        let admission = match message {
            Message::Hello(profile) => membership.connected(now, profile),
            Message::Changed(profile) => membership.profile_changed(now, profile),
            Message::Dead(epoch, revision) => {
                membership.taken_for_dead(now, epoch, revision);
                PeerAdmission::Taken
            }
            Message::Closed => {
                if is_last {
                    membership.closed(now, &name);
                }
                PeerAdmission::Taken
            }
        };
        match admission {
            PeerAdmission::Dead { epoch, revision } if self.sends_deaths => {
                self.message(to, from, Message::Dead(epoch, revision));
            }
            PeerAdmission::Older { epoch } => self.message(to, from, Message::Dead(epoch, 0)),
            PeerAdmission::SameName => self.nodes[to].met = Some(now),
            PeerAdmission::Taken
            | PeerAdmission::Dead { .. }
            | PeerAdmission::Full
            | PeerAdmission::Invalid(_) => {}
        }
        self.pump(to);
    }

    /// Connects to all known members, including dead ones, so that a network split can heal. Runs about once per
    /// second.
    fn connect_to_members(&mut self, index: usize) {
        if !self.nodes[index].alive {
            return;
        }
        if self.nodes[index].superseded.is_some() {
            return self.query_later_start(index);
        }
        let members = self.nodes[index].membership.members();
        let known: BTreeSet<_> = members
            .filter(|known| known.state != MemberState::Left)
            .map(|known| &known.profile.addresses)
            .collect();
        let others: Vec<usize> = (0..self.nodes.len())
            .filter(|other| known.contains(&self.nodes[*other].membership.own().addresses))
            .collect();
        for other in others {
            self.connect(index, other);
        }
    }

    /// Asks a peer whether the later start of a superseded node's name is still running.
    fn query_later_start(&mut self, index: usize) {
        let node = &self.nodes[index];
        let name = node.name.clone();
        let later = node
            .superseded
            .filter(|later| *later > node.membership.own().epoch);
        // If both starts have the same epoch, the silenced one must be restarted.
        let Some(later) = later else {
            return;
        };
        let was_met = node.met.is_some_and(|at| self.now.since(at) < 60 * SECOND);
        let live = self.live().into_iter();
        let mut peers = live.filter(|&peer| {
            self.nodes[peer].name != name
                && !self.is_frozen(peer)
                && self.passes(index, peer)
                && self.passes(peer, index)
        });
        let Some(peer) = peers.next() else {
            return;
        };
        let known = self.nodes[peer].membership.member(&name);
        let epoch = match known {
            Some(known) if known.profile.epoch >= later => {
                let later = LaterStart {
                    epoch: known.profile.epoch,
                    state: Some(known.state),
                };
                later.replaced_by(Receiver {
                    is_accepted: true,
                    started: 0,
                })
            }
            Some(_) | None => (!was_met).then_some(later + 1),
        };
        if let Some(epoch) = epoch {
            for peer in self.peers(index) {
                self.close(index, peer);
            }
            let node = &mut self.nodes[index];
            node.superseded = None;
            node.membership.resume(self.now, epoch);
            self.pump(index);
            self.connect(index, peer);
        }
    }

    pub(crate) fn pump(&mut self, index: usize) {
        let now = self.now;
        while let Some(output) = self.nodes[index].membership.poll(now) {
            match output {
                Output::Send { to, datagram } => self.send(index, &to, &datagram),
                Output::Event(event) => self.note(index, event),
            }
        }
        let node = &mut self.nodes[index];
        assert_eq!(node.membership.faults(), 0, "{}", node.name);
        if node.announced != *node.membership.own() {
            let own = node.membership.own().clone();
            node.announced = own.clone();
            if self.sends_changes {
                for peer in self.peers(index) {
                    self.message(index, peer, Message::Changed(own.clone()));
                }
            }
        }
        let node = &mut self.nodes[index];
        if let Some(next) = node.membership.next_wake() {
            assert!(next > now, "the next wake is not in the future");
            if node.wake.is_none_or(|wake| next < wake) {
                node.wake = Some(next);
                self.later(next.since(now), Happening::Wake(index));
            }
        }
    }

    fn note(&mut self, index: usize, event: Event) {
        match event {
            Event::Changed(name) => {
                let known = self.nodes[index].membership.member(&name).unwrap();
                let (state, epoch) = (known.state, known.profile.epoch);
                // Connections to earlier starts of that name are now outdated.
                for peer in self.peers(index) {
                    let node = &self.nodes[peer];
                    if node.name == name && node.membership.own().epoch < epoch {
                        self.message(index, peer, Message::Dead(epoch, 0));
                    }
                }
                if matches!(state, MemberState::Down | MemberState::Left) {
                    let who = self.last(&name);
                    self.deaths.push((self.now, index, who, state));
                }
            }
            Event::Superseded { epoch } => self.nodes[index].superseded = Some(epoch),
            Event::Renewed => self.nodes[index].renewals += 1,
            Event::Removed(_) | Event::Head { .. } => {}
        }
    }

    /// The last node that was started with this name.
    pub(crate) fn last(&self, name: &NodeName) -> usize {
        let mut nodes = self.nodes.iter();
        nodes.rposition(|node| node.name == *name).unwrap()
    }

    /// The highest epoch of this name.
    pub(crate) fn last_epoch(&self, name: &str) -> u64 {
        let starts = self.nodes.iter().map(|node| node.membership.own());
        let starts = starts.filter(|own| own.name.as_str() == name);
        starts.map(|own| own.epoch).max().unwrap()
    }

    fn send(&mut self, from: usize, to: &NodeName, datagram: &[u8]) {
        self.packets += 1;
        self.bytes += datagram.len() as u64;
        self.longest = self.longest.max(datagram.len());
        let peers = self.peers(from).into_iter();
        let matching = peers.filter(|peer| self.nodes[*peer].name == *to);
        let Some(to) = matching.max_by_key(|peer| self.connection(from, *peer)) else {
            return;
        };
        let connection = self.connection(from, to).unwrap();
        let copies = if self.below(100) == 0 { 2 } else { 1 };
        for _ in 0..copies {
            let delay = 5 + self.below(45) + if self.below(50) == 0 { 150 } else { 0 };
            if self.below(1000) >= self.loss {
                let datagram = Happening::Datagram(from, to, connection, datagram.to_owned());
                self.later(MS * u32::try_from(delay).unwrap(), datagram);
            }
        }
    }

    fn message(&mut self, from: usize, to: usize, message: Message) {
        let Some(connection) = self.connection(from, to) else {
            return;
        };
        let delay = 20 + self.below(60);
        let at = self.now + MS * u32::try_from(delay).unwrap();
        let last = self.arrivals.entry((from, to)).or_default();
        *last = at.max(*last + MS);
        let wait = last.since(self.now);
        self.later(wait, Happening::Message(from, to, connection, message));
    }

    pub(crate) fn idle(&mut self, one: usize, other: usize) {
        if let Some(connection) = self.connection(one, other) {
            self.later(IDLE, Happening::Idle(one, other, connection));
        }
    }

    pub(crate) fn later(&mut self, wait: Duration, happening: Happening) {
        self.count += 1;
        self.queue.insert((self.now + wait, self.count), happening);
    }
}
