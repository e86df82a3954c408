//! Limits the number and the handshake rate of *pending* connections: TCP connections whose client is not authenticated
//! yet.
//!
//! Any host can open such connections, and each costs a file descriptor and a handshake. A plain limit would let a
//! flood block all agents. Both limits therefore affect the *source* with the most connections first. A source is an
//! IPv4 address or an IPv6 /64.
//!
//! - At the limit on the number, a new connection evicts one of the source that has the most.
//! - At the limit on the rate, the sources take turns to start a handshake.
//!
//! The accept loop in [`super`] adds each connection, and the connection's task holds the [`PendingGuard`].

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::throttle::Throttle;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::context::source::source_of;
use crate::listen::admission::HandshakeRate;
use crate::log_target;

/// The least time between two warnings about evictions.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// All pending connections of a proxy.
///
/// [`Self::insert`] adds a connection and never refuses it. The connection then calls [`PendingGuard::take_turn`]
/// before its handshakes, closes if [`PendingGuard::evicted`] is cancelled, and drops the guard once it is
/// authenticated.
#[derive(Debug)]
pub(super) struct PendingConnections {
    connections_max: usize,
    rate: HandshakeRate,
    /// The queue for the rate: a semaphore with one permit, which serves its waiters in order. It has at most one
    /// connection of each source, so that sources take turns.
    queue: Semaphore,
    table: Mutex<Table>,
}

#[derive(Debug)]
struct Table {
    /// Each source has at least one connection.
    sources: BTreeMap<IpAddr, Source>,
    /// The number of connections of all sources.
    connections: usize,
    next_number: u64,
    warnings: Throttle<()>,
}

#[derive(Debug)]
struct Source {
    /// Has one permit, whose holder may enter the queue of [`PendingConnections`].
    queue: Arc<Semaphore>,
    /// The token that evicts each connection.
    connections: BTreeMap<Rank, CancellationToken>,
}

/// The order of eviction, lowest first. Connections that still wait for their handshake go before those that have
/// started it, and older ones before newer ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_started: bool,
    /// Increases with each new connection.
    number: u64,
}

/// A pending connection. Dropping it frees its place.
#[derive(Debug)]
pub(super) struct PendingGuard {
    all: Arc<PendingConnections>,
    source: IpAddr,
    source_queue: Arc<Semaphore>,
    rank: Rank,
    /// Cancelled when the connection must close.
    pub(super) evicted: CancellationToken,
}

impl PendingConnections {
    pub(super) fn new(connections_max: usize, handshakes_per_second: u32) -> Arc<Self> {
        Arc::new(Self {
            connections_max,
            rate: HandshakeRate::new(handshakes_per_second),
            queue: Semaphore::new(1),
            table: Mutex::new(Table {
                sources: BTreeMap::new(),
                connections: 0,
                next_number: 0,
                warnings: Throttle::every(WARNING_INTERVAL),
            }),
        })
    }

    /// Adds a connection. At the limit, evicts another one first.
    pub(super) fn insert(self: &Arc<Self>, address: IpAddr) -> PendingGuard {
        let source = source_of(address);
        let mut table = self.table();
        if table.connections >= self.connections_max {
            table.evict();
        }

        table.connections += 1;
        table.next_number += 1;
        let rank = Rank {
            has_started: false,
            number: table.next_number,
        };
        let entry = table.sources.entry(source).or_insert_with(|| Source {
            queue: Arc::new(Semaphore::new(1)),
            connections: BTreeMap::new(),
        });
        let evicted = CancellationToken::new();
        entry.connections.insert(rank, evicted.clone());
        let source_queue = entry.queue.clone();
        table.assert_invariants();
        debug_assert!(table.connections <= self.connections_max.max(1));

        PendingGuard {
            all: self.clone(),
            source,
            source_queue,
            rank,
            evicted,
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

impl Table {
    /// Evicts the connection with the lowest rank among the sources that have the most connections.
    fn evict(&mut self) {
        // Each source offers its lowest rank. `Reverse` makes `min` choose the source with the most connections, and
        // the rank decides between equal sources.
        let candidates = self.sources.iter().filter_map(|(address, source)| {
            let (rank, _) = source.connections.first_key_value()?;
            Some((Reverse(source.connections.len()), *rank, *address))
        });
        if let Some((_, rank, remote)) = candidates.min()
            && let Some(connection) = self.remove(remote, rank)
        {
            connection.cancel();
            // `unreported` counts the earlier evictions since the last warning.
            if let Some(unreported) = self.warnings.record((), Instant::now()) {
                tracing::warn!(target: log_target::PROXY, closed = unreported + 1, %remote, "too many unauthenticated TCP connections: closed some");
            }
        }
    }

    /// Removes a connection. Returns `None` if it was already evicted.
    fn remove(&mut self, address: IpAddr, rank: Rank) -> Option<CancellationToken> {
        let source = self.sources.get_mut(&address)?;
        let removed = source.connections.remove(&rank)?;
        if source.connections.is_empty() {
            self.sources.remove(&address);
        }
        self.connections -= 1;
        self.assert_invariants();
        Some(removed)
    }

    fn assert_invariants(&self) {
        // Each source has a connection, and each connection has a source.
        debug_assert!(self.sources.len() <= self.connections);
        debug_assert_eq!(self.sources.is_empty(), self.connections == 0);
    }
}

impl PendingGuard {
    /// Waits until the connection may start its handshakes. Later calls complete at once.
    pub(super) async fn take_turn(&mut self) {
        if self.rank.has_started {
            return;
        }
        // Wait to be the first of this source, then the first of all sources, and then for the rate. Both permits are
        // released on return.
        let _first_of_source = self.source_queue.acquire().await;
        let _first = self.all.queue.acquire().await;
        self.all.rate.wait().await;

        // The new rank protects the work of the handshake: waiting connections of the source are evicted first.
        if let Some(source) = self.all.table().sources.get_mut(&self.source)
            && let Some(connection) = source.connections.remove(&self.rank)
        {
            self.rank.has_started = true;
            source.connections.insert(self.rank, connection);
        }
    }
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        self.all.table().remove(self.source, self.rank);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_largest_source_loses_its_oldest_waiting_connection() {
        for flood in [["10.0.0.1", "::ffff:10.0.0.1"], ["fd00::1", "fd00::2"]] {
            let all = PendingConnections::new(4, 100);
            let insert = |address: &str| all.insert(address.parse().unwrap());
            let mut guards = Vec::from(["fd00:0:0:1::1", flood[0], flood[1], flood[0]].map(insert));
            guards[1].take_turn().await;
            guards.push(insert("10.0.0.3"));
            let evicted: Vec<_> = guards
                .iter()
                .map(|guard| guard.evicted.is_cancelled())
                .collect();
            assert_eq!(evicted, [false, false, true, false, false]);
            drop(guards);
            let table = all.table();
            assert_eq!((table.connections, table.sources.len()), (0, 0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sources_take_turns_at_the_rate() {
        let (all, start) = (PendingConnections::new(100, 1), Instant::now());
        let waits = [1, 1, 1, 1, 1, 2].map(|host| {
            let mut guard = all.insert([10, 0, 0, host].into());
            async move {
                guard.take_turn().await;
                start.elapsed().as_secs()
            }
        });
        assert_eq!(join_all(waits).await, [0, 1, 3, 4, 5, 2]);
    }
}
