//! The state that every role keeps about its open connections.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::ops::{Bound, Deref};
use std::sync::Arc;

use certs::Inspection;
use mesh_io::slots::Slots;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use crate::observe::metrics::{NodeMetrics, Packets};
use crate::quic::{Connection, identity};

/// An established connection that carries dials.
#[derive(Debug)]
pub struct TrackedConnection {
    connection: Connection,
    /// The runtime of the shard that owns the connection.
    pub(crate) runtime: Handle,
    /// Each dial and its stream hold a token. Closing the tracker allows waiting for the last of them.
    pub streams: TaskTracker,
    /// The streams that a proxy has opened, by application.
    pub slots: Slots,
    packets: Packets,
    /// The newest certificate that the remote node has used in a later handshake.
    later_certificate: Mutex<Option<CertificateDer<'static>>>,
}

impl TrackedConnection {
    /// Wraps a connection that belongs to the caller's runtime.
    pub fn new(connection: Connection) -> Self {
        Self {
            connection,
            runtime: Handle::current(),
            streams: TaskTracker::new(),
            slots: Slots::default(),
            packets: Packets::default(),
            later_certificate: Mutex::default(),
        }
    }

    pub fn is_open(&self) -> bool {
        self.close_reason().is_none()
    }

    /// Records the certificate of `successor`, so that its denial also ends this connection.
    ///
    /// Ignores that of another identity, and an older one, with which a thief could disconnect the owner.
    pub fn record_successor(&self, successor: &Connection) {
        let mut later = self.later_certificate.lock();
        let known = match &*later {
            Some(certificate) => Inspection::from_der(certificate).ok(),
            None => identity::inspect(&self.connection),
        };
        if let Some((known, new)) = known.zip(identity::inspect(successor))
            && new.subject == known.subject
            && new.not_before >= known.not_before
        {
            *later = identity::certificate(successor);
        }
    }

    /// The certificate that [`Self::record_successor`] has recorded last.
    pub fn later_certificate(&self) -> Option<CertificateDer<'static>> {
        let later = self.later_certificate.lock();
        later.clone()
    }

    /// The certificates whose denial ends this connection.
    pub fn certificates(&self) -> impl Iterator<Item = CertificateDer<'static>> + use<> {
        identity::certificate(&self.connection)
            .into_iter()
            .chain(self.later_certificate())
    }

    /// Adds the packets since the last call to the metrics.
    pub fn count_packets(&self, metrics: &NodeMetrics) {
        self.packets.count(metrics, &self.connection);
    }
}

impl Deref for TrackedConnection {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

/// Connections by the name of the remote node, which may have several. The owner provides the lock, so that it can
/// update its gauges together with the map.
#[derive(Debug)]
pub struct ConnectionMap<K, T>(BTreeMap<K, Vec<Arc<T>>>);

impl<K, T> Default for ConnectionMap<K, T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord, T> ConnectionMap<K, T> {
    pub fn insert(&mut self, name: K, connection: Arc<T>) {
        self.0.entry(name).or_default().push(connection);
    }

    /// Removes this connection only, so that the end of an old connection cannot remove its replacement.
    pub fn remove(&mut self, name: &K, connection: &Arc<T>) {
        if let Some(connections) = self.0.get_mut(name) {
            connections.retain(|other| !Arc::ptr_eq(other, connection));
            if connections.is_empty() {
                self.0.remove(name);
            }
        }
    }

    /// Returns the connections of one node, oldest first.
    pub fn get(&self, name: &K) -> &[Arc<T>] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the number of names that have a connection.
    pub fn name_count(&self) -> usize {
        self.0.len()
    }

    /// Returns the names that have a connection, in order.
    pub fn names(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    /// Returns the names that begin with `prefix`, in order.
    pub fn names_with_prefix(&self, prefix: &str) -> impl Iterator<Item = &K>
    where
        K: Borrow<str>,
    {
        self.0
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
            .map(|(name, _)| name)
            .take_while(move |name| K::borrow(name).starts_with(prefix))
    }

    /// Returns all connections, by name and then oldest first.
    pub fn all(&self) -> Vec<Arc<T>> {
        self.0.values().flatten().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_removed_with_its_last_connection() {
        let entries = [("b", 0), ("a", 1), ("b", 2)].map(|(name, id)| (name, Arc::new(id)));
        let mut map = ConnectionMap::default();
        for (name, connection) in entries.clone() {
            map.insert(name, connection);
        }
        assert_eq!(map.all(), [1, 0, 2].map(Arc::new));
        for (removed, names, of_b) in [(0, "ab", 1), (0, "ab", 1), (2, "a", 0), (1, "", 0)] {
            let (name, connection) = &entries[removed];
            map.remove(name, connection);
            assert_eq!(map.names().copied().collect::<String>(), names);
            assert_eq!(map.get(&"b").len(), of_b);
        }
    }
}
