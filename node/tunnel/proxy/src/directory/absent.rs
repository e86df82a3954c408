//! Remembers the agents that have disconnected, and the agents that the config expects.
//!
//! An operator needs to know which agents are offline, since when, and why. Each proxy therefore keeps one record for
//! each agent: its last [`Disconnect`]. The tasks that serve agents and peers write the records, and the admin API
//! reads them. Peers exchange their records (`report/whole_mesh/offline.rs`), and [`mod@file`] stores them across
//! restarts.

mod disconnect;
pub(crate) mod file;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::time::Duration;

use certs::Enrolment;
use mesh_io::changes::Changes;
use mesh_io::clock::WallClock;
use mesh_proto::name::{AgentName, NodeName};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::disconnect::LATE_REPORT_WINDOW;
pub(crate) use self::disconnect::{Disconnect, DisconnectCause};
use super::agent_connection::AgentConnection;
use crate::context::disconnect::DisconnectReason;

/// The maximum number of agents whose last disconnect is remembered. An entry takes about 300 bytes.
pub(crate) const DISCONNECTS_MAX: usize = 50_000;

/// The entries that a full table drops at once, because choosing them takes a pass over all.
const EVICTED_AT_ONCE: usize = 1_000;

/// The last disconnect of each agent.
pub(crate) type Disconnects = BTreeMap<NodeName, Disconnect>;

/// The last disconnects and the expected agents.
///
/// A record is added when a connection ends here ([`Self::ended`]) or at a peer ([`Self::lost`]), and is removed when
/// the agent connects here ([`Self::connected`]). A record does not prove that its agent is offline: the agent may have
/// another connection, here or at a peer.
///
/// The table has at most [`DISCONNECTS_MAX`] records; [`expendable`] chooses which ones a full table drops.
#[derive(Debug)]
pub(crate) struct AbsentAgents {
    disconnects: Mutex<Disconnects>,
    expected: watch::Sender<Arc<BTreeSet<NodeName>>>,
    clock: WallClock,
    /// Notified when the file of the records must be written again.
    pub(crate) changes: Changes,
}

impl AbsentAgents {
    pub(crate) fn new(expected: BTreeSet<NodeName>, clock: WallClock) -> Self {
        Self {
            disconnects: Mutex::default(),
            expected: watch::Sender::new(Arc::new(expected)),
            clock,
            changes: Changes::default(),
        }
    }

    /// Replaces the set of expected agents.
    pub(crate) fn set_expected(&self, expected: BTreeSet<NodeName>) {
        self.expected.send_replace(Arc::new(expected));
    }

    /// The expected agents.
    pub(crate) fn expected(&self) -> Arc<BTreeSet<NodeName>> {
        self.expected.borrow().clone()
    }

    /// Subscribes to changes of the expected agents.
    pub(crate) fn watch_expected(&self) -> watch::Receiver<Arc<BTreeSet<NodeName>>> {
        self.expected.subscribe()
    }

    /// Forgets the last disconnect of an agent that has connected here. Like [`Self::ended`], it ignores the proxies of
    /// other clusters, whose [`AgentName`] is no node's name.
    pub(crate) fn connected(&self, agent: &AgentName) {
        if let Some(agent) = agent.node() {
            self.disconnects.lock().remove(&agent);
            self.changes.notify();
        }
    }

    /// Records the end of a connection to this proxy, whose name is `own`.
    pub(crate) fn ended(
        &self,
        own: &NodeName,
        connection: &AgentConnection,
        reason: DisconnectReason,
    ) {
        if let Some(agent) = connection.agent.node() {
            let end = self
                .record(DisconnectCause::Connection(reason), own)
                .after_quiet(connection.quic.quiet_for())
                .with_connection(connection);
            insert(&mut self.disconnects.lock(), agent, end);
            self.changes.notify();
        }
    }

    /// Records that an agent has disconnected from the peer `proxy`, and is now connected to no proxy. `quiet` is
    /// the time for which the agent is known to have been silent.
    pub(crate) fn lost(
        &self,
        agent: NodeName,
        proxy: &NodeName,
        cause: DisconnectCause,
        quiet: Duration,
    ) {
        let mut disconnects = self.disconnects.lock();
        // An agent that stops leaves all its proxies. Peers report that a little later and with less detail, so their
        // report must not replace a recent record of a connection here.
        let is_known = disconnects
            .get(&agent)
            .is_some_and(|end| end.connection.is_some() && end.is_within(LATE_REPORT_WINDOW));
        if !is_known {
            insert(
                &mut disconnects,
                agent,
                self.record(cause, proxy).after_quiet(quiet),
            );
        }
        self.changes.notify();
    }

    /// Records an attempt to connect to this proxy, `own`, with a certificate that expired at `not_after`, in Unix
    /// seconds. Returns `true` if the record is new, and `false` if it repeats the previous one of this process or is
    /// not kept.
    pub(crate) fn expired(&self, agent: &NodeName, own: &NodeName, not_after: i64) -> bool {
        let mut end = self.record(DisconnectCause::Expired, own);
        end.certificate_end = Some(not_after);
        let mut disconnects = self.disconnects.lock();
        // `at`, the time on the monotonic clock, is set only in records that this process has made. The first attempt
        // after a restart therefore counts as new.
        let was_known = disconnects.get(agent).is_some_and(|known| {
            known.at.is_some()
                && (known.cause, known.certificate_end) == (end.cause, end.certificate_end)
        });

        // The details of the last connection are kept: the operator needs the agent's host and its last problems to
        // give it a new certificate.
        end.connection = disconnects
            .get(agent)
            .and_then(|known| known.connection.clone());
        insert(&mut disconnects, agent.clone(), end);

        let is_new = !was_known && disconnects.contains_key(agent);
        if is_new {
            self.changes.notify();
        }
        is_new
    }

    /// The agents whose last record is an attempt with an expired certificate at this process, at most `age` ago.
    pub(crate) fn recently_expired(&self, age: Duration) -> Vec<NodeName> {
        self.names(&|end| end.cause == DisconnectCause::Expired && end.is_within(age))
    }

    /// The agents whose last record is [a loss](Disconnect::is_loss), and that have been unseen for a time in `range`.
    pub(crate) fn lost_between(&self, range: Range<Duration>) -> Vec<NodeName> {
        let now = self.clock.unix_time();
        self.names(&|end| end.is_loss() && range.contains(&end.unseen_for(now)))
    }

    /// Forgets the last disconnect of an agent, for an operator. Returns `false` if none was remembered.
    ///
    /// A marker replaces the record, so that the copy of a peer does not bring it back.
    pub(crate) fn forget(&self, agent: &NodeName) -> bool {
        let mut disconnects = self.disconnects.lock();
        let Some(end) = disconnects.get_mut(agent).filter(|end| !end.is_forgotten()) else {
            return false;
        };
        // The later of two records wins a merge, so the marker must not be older than the record, even if that came
        // from a peer whose clock is ahead.
        let time = self.clock.unix_time().max(end.seen);
        *end = Disconnect::new(DisconnectCause::Forgotten, &end.proxy, time);
        self.changes.notify();
        true
    }

    /// Whether an operator has already dismissed, with [`Self::forget`], a disconnect that a peer saw `ago_seconds`
    /// ago.
    ///
    /// That is so if `forget` was called after the peer's time, or up to [`LATE_REPORT_WINDOW`] before it, because the
    /// peer may have recorded the same disconnect late.
    pub(crate) fn is_forgotten(&self, agent: &NodeName, ago_seconds: f64) -> bool {
        self.disconnects.lock().get(agent).is_some_and(|end| {
            let age = end
                .age(self.clock.unix_time())
                .saturating_sub(LATE_REPORT_WINDOW);
            end.is_forgotten() && age.as_secs_f64() <= ago_seconds
        })
    }

    /// The last disconnect of an agent, if it is remembered.
    pub(crate) fn last_disconnect(&self, agent: &NodeName) -> Option<Disconnect> {
        let end = self.disconnects.lock().get(agent).cloned();
        end.filter(|end| !end.is_forgotten())
    }

    /// The agents whose last disconnect is remembered, ordered by name.
    pub(crate) fn disconnected(&self) -> Vec<NodeName> {
        self.names(&|end| !end.is_forgotten())
    }

    /// Returns at most `count_max` records that follow the name `after`, for the file or for a peer. Omits the
    /// temporary agents of `mesh share`.
    pub(crate) fn export(&self, after: Option<&NodeName>, count_max: usize) -> Disconnects {
        let disconnects = self.disconnects.lock();
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let following = disconnects.range::<NodeName, _>((start, Bound::Unbounded));
        let lasting = following.filter(|(_, end)| !end.is_share).take(count_max);
        lasting
            .map(|(agent, end)| (agent.clone(), end.clone()))
            .collect()
    }

    /// Returns the agents that have left a peer for a reason that only this peer knows, grouped by peer. Each list has
    /// the latest `count_max` disconnects.
    pub(crate) fn unexplained(&self, count_max: usize) -> BTreeMap<NodeName, Vec<NodeName>> {
        let disconnects = self.disconnects.lock();
        let mut unexplained: Vec<_> = disconnects
            .iter()
            .filter(|(_, end)| end.cause == DisconnectCause::AtPeer)
            .collect();
        unexplained.sort_by_key(|(_, end)| std::cmp::Reverse(end.seen));

        let mut by_peer = BTreeMap::<NodeName, Vec<NodeName>>::new();
        for (agent, end) in unexplained {
            let agents = by_peer.entry(end.proxy.clone()).or_default();
            if agents.len() < count_max {
                agents.push(agent.clone());
            }
        }
        by_peer
    }

    /// Completes the records of [`Self::unexplained`] with those that `peer` has made itself.
    pub(crate) fn explain(&self, peer: &NodeName, records: Disconnects) {
        let mut disconnects = self.disconnects.lock();
        for (agent, end) in records {
            if let Some(known) = disconnects.get_mut(&agent)
                && known.cause == DisconnectCause::AtPeer
                && known.proxy == *peer
                && end.proxy == *peer
            {
                // This proxy keeps its own time of the disconnect, because the peer's clock may differ.
                *known = Disconnect {
                    seen: known.seen,
                    at: known.at,
                    ..end
                };
                self.changes.notify();
            }
        }
    }

    /// Adds the records of the file or of a peer. [`Disconnect::merge`] decides between two records of one agent.
    pub(crate) fn import(&self, records: Disconnects) {
        for (agent, end) in records {
            let mut disconnects = self.disconnects.lock();
            match disconnects.get_mut(&agent) {
                Some(known) => *known = known.clone().merge(end),
                None => insert(&mut disconnects, agent, end),
            }
            self.changes.notify();
        }
    }

    /// Creates a record with the current time, and does not store it.
    fn record(&self, cause: DisconnectCause, proxy: &NodeName) -> Disconnect {
        Disconnect::new(cause, proxy, self.clock.unix_time())
    }

    fn names(&self, is_wanted: &dyn Fn(&Disconnect) -> bool) -> Vec<NodeName> {
        let disconnects = self.disconnects.lock();
        let wanted = disconnects.iter().filter(|(_, end)| is_wanted(end));
        wanted.map(|(agent, _)| agent.clone()).collect()
    }
}

/// Stores a record, and drops others if the table is full.
fn insert(disconnects: &mut Disconnects, agent: NodeName, end: Disconnect) {
    // An agent that enrols under a new name at each start never returns, and would displace agents that may.
    if Enrolment::is_temporary(&agent) {
        return;
    }
    disconnects.insert(agent, end);
    if disconnects.len() > DISCONNECTS_MAX {
        for agent in expendable(disconnects, EVICTED_AT_ONCE) {
            disconnects.remove(&agent);
        }
    }
    debug_assert!(disconnects.len() <= DISCONNECTS_MAX);
}

/// Chooses `count` records to drop from a full table.
///
/// The agents of `mesh share` and forgotten agents go first. The others are grouped by the prefix of their name, up to
/// its last `-`, and the largest groups lose their oldest records. Pods that enrol under ever new names thus displace
/// each other, and not a machine that has been away for longer.
fn expendable(disconnects: &Disconnects, count: usize) -> Vec<NodeName> {
    // The key `None` holds the records that go first.
    let mut by_prefix = BTreeMap::<Option<&str>, Vec<(i64, &NodeName)>>::new();
    for (agent, end) in disconnects {
        let prefix = agent
            .as_str()
            .rsplit_once('-')
            .map_or("", |(prefix, _)| prefix);
        let key = (!end.is_share && !end.is_forgotten()).then_some(prefix);
        by_prefix.entry(key).or_default().push((end.seen, agent));
    }

    // The rank of an entry is the number of newer ones with its prefix. The heap returns the highest rank first.
    let mut ranked = BinaryHeap::new();
    for (prefix, mut agents) in by_prefix {
        agents.sort();
        for (rank, (seen, agent)) in agents.into_iter().rev().enumerate() {
            ranked.push((prefix.is_none(), rank, std::cmp::Reverse(seen), agent));
        }
    }

    std::iter::from_fn(|| ranked.pop())
        .take(count)
        .map(|(.., agent)| agent.clone())
        .collect()
}
