//! The route tables, shared between tasks: they record which proxy holds which agent.
//!
//! The state machines are in [`mesh_proto::routes`]. An example shows the terms: an agent's process connects to the
//! proxy p1, which adds a *row* for it and is that row's *owner*. Each peer of p1 is a *reader*: it receives p1's rows
//! on a stream, and keeps a *copy* of them. A *head* is the version of the rows or of a copy.
//!
//! The task of an agent's connection adds a row with [`RouteTable::add_route`]. `peers/routes.rs` sends the rows to
//! each peer, and applies the frames of peers to the copies. The router looks up [`RouteTable::holders`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mesh_io::changes::Changes;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::routes::{Cursor, Head, Limits, OwnRoutes, PeerRoutes};
use mesh_proto::wire::{Open, OpenRoutes, RoutesFrame, RoutesHead};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::log_target;

/// How long the registration of an agent waits for the peers to confirm its route.
const CONFIRM_DEADLINE: Duration = Duration::from_millis(500);

/// What a set of routes contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RouteKind {
    /// Agents of this cluster.
    Agents,
    /// Other clusters, which connect to a proxy like agents. Their routes use separate streams, because not every proxy
    /// version accepts a cluster's name in a row. Gossip does not announce the head of these routes, which are few.
    Clusters,
}

impl RouteKind {
    /// Both kinds.
    pub(crate) const ALL: [Self; 2] = [Self::Agents, Self::Clusters];

    /// The frame that opens a stream for routes of this kind.
    pub(crate) fn open(self, open: OpenRoutes) -> Open {
        match self {
            Self::Agents => Open::Routes(open),
            Self::Clusters => Open::ClusterRoutes(open),
        }
    }

    fn contains(self, agent: &AgentName) -> bool {
        agent.is_cluster() == (self == Self::Clusters)
    }

    /// Returns the name in the first row that `frame` adds and that belongs to the other kind, if there is one. The
    /// caller must reject such a frame, because a table does not check the kind of its rows.
    pub(crate) fn wrong_kind(self, frame: &RoutesFrame) -> Option<AgentName> {
        let rows = match frame {
            RoutesFrame::Snapshot(_) => return None,
            RoutesFrame::Rows(rows) => &rows.rows,
            RoutesFrame::Delta(delta) => &delta.added,
        };
        let wrong_kind = rows.iter().find(|row| !self.contains(&row.agent))?;
        Some(wrong_kind.agent.clone())
    }
}

/// The routes of one kind: this proxy's own rows, the copies of its peers' rows, and the confirmations of the readers.
///
/// An agent should be reachable through every proxy as soon as it learns that it is connected. So each change of the
/// own rows has a sequence number, each [`RouteReader`] records the last one that its peer has confirmed, and
/// [`RouteGuard::confirmed`] waits until all peers have the new row.
#[derive(Debug)]
pub(crate) struct RouteTable {
    pub(crate) kind: RouteKind,
    own: Mutex<OwnRoutes>,
    /// Changes of the own routes.
    pub(crate) changes: Changes,
    copies: RwLock<PeerRoutes>,
    /// For the id of each [`RouteReader`], the sequence number of the last own change that it has confirmed.
    confirmed_by_reader: Mutex<BTreeMap<u64, u64>>,
    /// Notified when a reader confirms a change or ends.
    confirmations: Changes,
    next_reader: AtomicU64,
    /// Notified when gossip announces the head of a peer's routes.
    pub(crate) announcements: Changes,
    /// Notified when the copy of a peer's routes has become complete.
    pub(crate) copied: Changes,
}

impl RouteTable {
    pub(crate) fn new(epoch: u64, kind: RouteKind) -> Self {
        Self {
            kind,
            own: Mutex::new(OwnRoutes::new(epoch, &Limits::default())),
            changes: Changes::default(),
            copies: RwLock::new(PeerRoutes::new(Limits::default())),
            confirmed_by_reader: Mutex::default(),
            confirmations: Changes::default(),
            next_reader: AtomicU64::new(0),
            announcements: Changes::default(),
            copied: Changes::default(),
        }
    }

    /// Moves the own rows to a higher *epoch*, the number that identifies one start of this proxy. Readers must then
    /// reopen their streams, because their copies belong to the old epoch.
    pub(crate) fn begin_epoch(&self, epoch: u64) {
        self.own().begin_epoch(epoch);
        self.changes.notify();
    }

    pub(crate) fn own(&self) -> MutexGuard<'_, OwnRoutes> {
        self.own.lock()
    }

    fn copies(&self) -> RwLockReadGuard<'_, PeerRoutes> {
        self.copies.read()
    }

    pub(crate) fn copies_mut(&self) -> RwLockWriteGuard<'_, PeerRoutes> {
        self.copies.write()
    }

    fn confirmed_by_reader(&self) -> MutexGuard<'_, BTreeMap<u64, u64>> {
        self.confirmed_by_reader.lock()
    }

    /// Whether all current readers have confirmed the own changes up to `sequence`. Without readers, that is true.
    fn is_confirmed(&self, sequence: u64) -> bool {
        self.confirmed_by_reader()
            .values()
            .all(|known| *known >= sequence)
    }

    /// Adds a route to an agent until the guard is dropped.
    pub(crate) fn add_route(self: &Arc<Self>, agent: AgentName, instance: [u8; 16]) -> RouteGuard {
        let sequence = self.own().add(agent.clone(), instance);
        self.changes.notify();
        RouteGuard {
            routing: self.clone(),
            agent,
            instance,
            sequence,
        }
    }

    /// The proxies that claim to hold an agent.
    pub(crate) fn holders(&self, agent: &AgentName) -> Vec<NodeName> {
        self.copies().holders(agent).cloned().collect()
    }

    /// The processes of an agent at peers, each with the peer's name.
    pub(crate) fn instances(&self, agent: &AgentName) -> Vec<(NodeName, [u8; 16])> {
        self.copies()
            .instances(agent)
            .map(|(owner, instance)| (owner.clone(), *instance))
            .collect()
    }

    /// The head of the copy of a peer's routes; `None` if the copy is incomplete.
    pub(crate) fn copy_head(&self, owner: &NodeName) -> Option<Head> {
        self.copies().have(owner)
    }

    /// The agents that only this peer holds.
    pub(crate) fn only_at(&self, owner: &NodeName) -> Vec<AgentName> {
        self.copies().only_at(owner).cloned().collect()
    }

    /// One page of the agents at peers, ordered by name: at most `agents_max`, whose names follow `after`.
    pub(crate) fn agents(&self, after: Option<&AgentName>, agents_max: usize) -> Vec<AgentName> {
        self.copies().agents(after, agents_max).cloned().collect()
    }

    /// Counts the agents that are at a peer or in `others`, each only once. `others` must have no duplicates.
    pub(crate) fn count_with(&self, others: &[NodeName]) -> usize {
        let copies = self.copies();
        let is_at_no_peer = |name: &&NodeName| copies.holders(&(*name).into()).next().is_none();
        copies.agents_len() + others.iter().filter(is_at_no_peer).count()
    }

    /// The agents at peers whose names begin with `prefix`.
    pub(crate) fn agents_with_prefix(&self, prefix: &str) -> Vec<NodeName> {
        self.copies()
            .agents_with_prefix(prefix)
            .filter_map(AgentName::node)
            .collect()
    }

    /// Like [`Self::agents`], and returns each agent with the peers that hold it.
    pub(crate) fn holders_after(
        &self,
        after: Option<&AgentName>,
        agents_max: usize,
    ) -> Vec<(AgentName, Vec<NodeName>)> {
        let copies = self.copies();
        let agents = copies.agents(after, agents_max);
        agents
            .map(|agent| (agent.clone(), copies.holders(agent).cloned().collect()))
            .collect()
    }

    /// Removes all routes of a member.
    pub(crate) fn forget(&self, owner: &NodeName) {
        self.copies_mut().forget(owner);
    }

    /// Whether the copy of a peer's routes is behind `head`, which gossip has announced for them.
    pub(crate) fn is_behind(&self, owner: &NodeName, head: RoutesHead) -> bool {
        let copies = self.copies();
        let head = Head {
            epoch: head.epoch,
            sequence: head.sequence,
            count: u64::from(head.count),
        };
        copies.is_behind(owner, head)
    }
}

/// A row of the own routes, which is removed on drop.
#[derive(Debug)]
pub(crate) struct RouteGuard {
    routing: Arc<RouteTable>,
    agent: AgentName,
    instance: [u8; 16],
    /// The sequence number that readers must confirm to have the row.
    sequence: u64,
}

impl RouteGuard {
    /// Completes when all peers that read this proxy's routes have confirmed the row, so that the agent is reachable
    /// through each of them. After [`CONFIRM_DEADLINE`] it completes anyway, so that a slow peer cannot block the
    /// agent's registration.
    pub(crate) async fn confirmed(&self) {
        let mut confirmations = self.routing.confirmations.watch();
        let all_confirmed = async {
            while !self.routing.is_confirmed(self.sequence) {
                confirmations.changed().await;
            }
        };
        if tokio::time::timeout(CONFIRM_DEADLINE, all_confirmed)
            .await
            .is_err()
        {
            tracing::debug!(target: log_target::PEERS, agent = %self.agent, "a peer has not confirmed the agent's route in time");
        }
    }
}

impl Drop for RouteGuard {
    fn drop(&mut self) {
        self.routing.own().remove(&self.agent, &self.instance);
        self.routing.changes.notify();
    }
}

/// A peer that reads the own routes, for the duration of its stream. Registrations of agents wait for its confirmations
/// until it is dropped.
pub(crate) struct RouteReader<'a> {
    pub(crate) routing: &'a RouteTable,
    id: u64,
    /// The states that were sent to the peer, and that it has acknowledged.
    cursor: Mutex<Cursor>,
}

impl<'a> RouteReader<'a> {
    /// Registers a reader that has confirmed nothing yet, which is sequence 0.
    pub(crate) fn new(routing: &'a RouteTable, cursor: Cursor) -> Self {
        let id = routing.next_reader.fetch_add(1, Ordering::Relaxed);
        routing.confirmed_by_reader().insert(id, 0);
        Self {
            routing,
            id,
            cursor: Mutex::new(cursor),
        }
    }

    pub(crate) fn cursor(&self) -> MutexGuard<'_, Cursor> {
        self.cursor.lock()
    }

    /// Records that the peer has all own changes up to `sequence`.
    pub(crate) fn confirm(&self, sequence: u64) {
        if let Some(before) = self.routing.confirmed_by_reader().get_mut(&self.id) {
            *before = sequence.max(*before);
        }
        self.routing.confirmations.notify();
    }
}

impl Drop for RouteReader<'_> {
    fn drop(&mut self) {
        let removed = self.routing.confirmed_by_reader().remove(&self.id);
        debug_assert!(removed.is_some(), "each reader has an entry");
        self.routing.confirmations.notify();
    }
}
