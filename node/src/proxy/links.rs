//! The connections to peers: one per pair, and which one is kept if there are two.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use mesh_proto::name::NodeName;
use prometheus::IntGauge;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::silence::Silence;
use crate::changes::{Changes, Watcher};
use crate::metrics::{Packets, gauge_value};
use crate::quic::{Connection, SendDatagramError};
use crate::report::PeerFailure;

const LOG_TARGET: &str = "node::proxy::peers::links";

/// The most peers and addresses whose last failure is remembered.
const FAILURES_MAX: usize = 256;

/// A connection to a peer that has sent its hello.
#[derive(Debug)]
pub(super) struct Link {
    /// The peer, as its certificate names it.
    pub(super) name: NodeName,
    /// The epoch of the peer at the other end.
    pub(super) epoch: u64,
    pub(super) connection: Connection,
    /// The runtime of the shard that owns the connection.
    pub(super) runtime: Handle,
    pub(super) since: Instant,
    /// Whether the proxy with the lower name has dialled it. Of two connections between the same two starts, both
    /// sides keep that one without further messages.
    by_lower_name: bool,
    /// A sequence number. Of connections of the same rank otherwise, the newest is kept.
    number: u64,
    /// Open streams in both directions.
    in_use: AtomicUsize,
    silence: Silence,
    pub(super) packets: Packets,
}

impl Link {
    fn rank(&self) -> (u64, bool, u64) {
        (self.epoch, self.by_lower_name, self.number)
    }

    /// Counts a stream until the guard is dropped.
    pub(super) fn hold(self: &Arc<Self>) -> InUse {
        self.in_use.fetch_add(1, Ordering::AcqRel);
        InUse(self.clone())
    }

    /// Marks the connection silent, because a dial got no sign of life.
    pub(super) fn set_silent(&self) {
        self.silence.mark(&self.connection);
    }

    /// Whether no packet has arrived since the connection was marked silent.
    pub(super) fn is_silent(&self) -> bool {
        self.silence.is_silent(&self.connection)
    }

    /// Open streams in both directions.
    pub(super) fn streams(&self) -> usize {
        self.in_use.load(Ordering::Acquire)
    }
}

/// Counts a stream of a link until dropped.
#[derive(Debug)]
pub(super) struct InUse(Arc<Link>);

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.in_use.fetch_sub(1, Ordering::AcqRel);
    }
}

/// All connections to peers.
#[derive(Debug)]
pub(super) struct Links {
    own: NodeName,
    by_name: Mutex<BTreeMap<NodeName, Vec<Arc<Link>>>>,
    next_number: AtomicU64,
    /// The last failure by peer name or by configured address.
    failures: Mutex<BTreeMap<String, (String, Instant)>>,
    /// Changes when a connection joins or ends.
    version: Changes,
    /// Peers with a connection.
    connected: IntGauge,
}

impl Links {
    /// Creates an empty registry. `connected` is the gauge of peers with a connection.
    pub(super) fn new(own: NodeName, connected: IntGauge) -> Self {
        Self {
            own,
            by_name: Mutex::default(),
            next_number: AtomicU64::new(1),
            failures: Mutex::default(),
            version: Changes::default(),
            connected,
        }
    }

    /// Notifies of each connection that joins or ends.
    pub(super) fn changes(&self) -> Watcher {
        self.version.watch()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeName, Vec<Arc<Link>>>> {
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a connection until the guard is dropped. `dialled`: whether this proxy has dialled it.
    pub(super) fn join<'a>(
        &'a self,
        name: NodeName,
        epoch: u64,
        connection: Connection,
        dialled: bool,
    ) -> LinkGuard<'a> {
        let link = Arc::new(Link {
            by_lower_name: dialled == (self.own < name),
            name,
            epoch,
            connection,
            runtime: Handle::current(),
            since: Instant::now(),
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
            in_use: AtomicUsize::new(0),
            silence: Silence::new(),
            packets: Packets::default(),
        });
        let mut by_name = self.lock();
        by_name
            .entry(link.name.clone())
            .or_default()
            .push(link.clone());
        self.connected.set(gauge_value(by_name.len()));
        drop(by_name);
        self.changed();
        LinkGuard { links: self, link }
    }

    /// Records that a peer could not be reached, by its name or configured address.
    pub(super) fn failed(&self, peer_or_address: &str, why: String) {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        if failures.len() >= FAILURES_MAX && !failures.contains_key(peer_or_address) {
            failures.pop_first();
        }
        failures.insert(peer_or_address.to_owned(), (why, Instant::now()));
    }

    /// Removes the failure of a peer, because it has been reached.
    pub(super) fn succeeded(&self, peer_or_address: &str) {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.remove(peer_or_address);
    }

    /// The last failure of a peer or configured address.
    pub(super) fn failure(&self, peer_or_address: &str) -> Option<PeerFailure> {
        let failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.get(peer_or_address).map(failure)
    }

    /// All recorded failures.
    pub(super) fn failures(&self) -> Vec<(String, PeerFailure)> {
        let failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures
            .iter()
            .map(|(peer_or_address, last)| (peer_or_address.clone(), failure(last)))
            .collect()
    }

    fn changed(&self) {
        self.version.notify();
    }

    /// The connection to use for a peer.
    pub(super) fn best(&self, name: &NodeName) -> Option<Arc<Link>> {
        best(self.lock().get(name)?)
    }

    /// The connection to use for each peer, in the order of their names.
    pub(super) fn all(&self) -> Vec<Arc<Link>> {
        self.lock()
            .values()
            .filter_map(|links| best(links))
            .collect()
    }

    /// All connections, including superfluous ones.
    pub(super) fn every(&self) -> Vec<Arc<Link>> {
        self.lock().values().flatten().cloned().collect()
    }

    /// Whether another connection to the peer is used instead of this one.
    pub(super) fn is_superfluous(&self, link: &Link) -> bool {
        self.best(&link.name)
            .is_some_and(|best| best.number != link.number)
    }

    /// Whether this proxy, and not the peer, closes a superfluous connection between the same two starts.
    pub(super) fn closes(&self, link: &Link) -> bool {
        self.own < link.name
    }

    /// Sends a gossip packet. Drops it if there is no connection, because gossip tolerates loss.
    pub(super) fn send_datagram(&self, to: &NodeName, datagram: Vec<u8>) {
        let Some(link) = self.best(to) else {
            return;
        };
        match link.connection.send_datagram(Bytes::from(datagram)) {
            Ok(()) => {}
            // The task that serves the connection handles its end.
            Err(SendDatagramError::ConnectionLost(_)) => {}
            Err(
                error @ (SendDatagramError::TooLarge
                | SendDatagramError::UnsupportedByPeer
                | SendDatagramError::Disabled),
            ) => {
                tracing::debug!(target: LOG_TARGET, peer = %to, %error, "could not send a gossip packet");
            }
        }
    }
}

fn failure((what, at): &(String, Instant)) -> PeerFailure {
    PeerFailure {
        what: what.clone(),
        ago_seconds: at.elapsed().as_secs_f64(),
    }
}

fn best(links: &[Arc<Link>]) -> Option<Arc<Link>> {
    links
        .iter()
        .filter(|link| link.connection.close_reason().is_none())
        .max_by_key(|link| link.rank())
        .cloned()
}

/// Keeps a connection in [`Links`] until dropped.
#[derive(Debug)]
pub(super) struct LinkGuard<'a> {
    links: &'a Links,
    pub(super) link: Arc<Link>,
}

impl LinkGuard<'_> {
    /// Removes the connection. Returns `true` if it was the last one to the peer.
    pub(super) fn part(self) -> bool {
        let links = self.links;
        let name = self.link.name.clone();
        drop(self);
        !links.lock().contains_key(&name)
    }
}

impl Drop for LinkGuard<'_> {
    fn drop(&mut self) {
        let mut by_name = self.links.lock();
        if let Some(links) = by_name.get_mut(&self.link.name) {
            links.retain(|link| link.number != self.link.number);
            if links.is_empty() {
                by_name.remove(&self.link.name);
            }
        }
        self.links.connected.set(gauge_value(by_name.len()));
        drop(by_name);
        self.links.changed();
    }
}
