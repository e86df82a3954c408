//! The interface of a store for tunnel resources: one trait with etcd's semantics.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use mesh_io::net::BoxFuture;

use crate::StoreError;

/// The number of changes of a store. 0 is before the first change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub u64);

impl Revision {
    /// Before the first change. As the expected revision of [`Store::put`]: the key does not exist.
    pub const NONE: Self = Self(0);
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A key and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The value.
    pub value: Bytes,
    /// The revision of the change that created the key.
    pub created: Revision,
    /// The revision of the change that wrote this value.
    pub modified: Revision,
}

/// The result of [`Store::list`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// The entries, by key.
    pub entries: Vec<Entry>,
    /// The revision of the store at which the list was read. A watch can continue from here.
    pub revision: Revision,
}

/// One change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A value was written.
    Put(Entry),
    /// A key was deleted, or has expired.
    Delete {
        /// The key.
        key: String,
        /// The revision of the deletion.
        revision: Revision,
    },
}

impl Event {
    /// Returns the key that changed.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            Self::Put(entry) => &entry.key,
            Self::Delete { key, .. } => key,
        }
    }

    /// Returns the revision of the change.
    #[must_use]
    pub fn revision(&self) -> Revision {
        match self {
            Self::Put(entry) => entry.modified,
            Self::Delete { revision, .. } => *revision,
        }
    }
}

/// A map of keys to values that other clients change too.
///
/// Each method returns within a timeout of the engine; if the store does not answer, it returns
/// [`StoreError::Unreachable`]. Futures can be dropped at any time; the operation may then happen
/// or not.
///
/// # Semantics
///
/// A store maps keys to values. Its **revision** counts the changes: each change has one, and the
/// revision of a value is that of the change that wrote it. A write names the revision that it
/// replaces ([`Store::put`]), so no client overwrites a value that it has not read. A watch returns
/// every change after a revision, in order and exactly once, or fails with
/// [`StoreError::Compacted`]; the caller then lists again.
///
/// A value with a time to live expires, which is a change like a deletion. It never expires early,
/// but may expire late: stores count whole seconds, and etcd has a minimum of two.
pub trait Store: Send + Sync + fmt::Debug + 'static {
    /// Returns the entry of a key. It includes all changes that were acknowledged before the call.
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Entry>, StoreError>>;

    /// Writes a value if the revision of the key is `expected` ([`Revision::NONE`]: if the key does
    /// not exist). Without `ttl` the value does not expire, even if the replaced one did. Returns
    /// the new revision.
    ///
    /// Otherwise returns [`StoreError::Conflict`] with the current revision.
    fn put<'a>(
        &'a self,
        key: &'a str,
        value: Bytes,
        expected: Revision,
        ttl: Option<Duration>,
    ) -> BoxFuture<'a, Result<Revision, StoreError>>;

    /// Deletes a key, if its revision is `expected` or `expected` is `None`. Returns the revision
    /// of the change, or `None` if the key did not exist. If it did not exist but a revision was
    /// expected, that is a conflict.
    fn delete<'a>(
        &'a self,
        key: &'a str,
        expected: Option<Revision>,
    ) -> BoxFuture<'a, Result<Option<Revision>, StoreError>>;

    /// Returns all entries whose key begins with `prefix`, at one revision.
    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Listing, StoreError>>;

    /// Watches the keys that begin with `prefix`, for changes after the revision `after`.
    ///
    /// [`StoreError::Compacted`] is returned here or by [`Watch::next`], also if the revision of
    /// the store is lower than `after`, as after a restore from a backup.
    fn watch<'a>(
        &'a self,
        prefix: &'a str,
        after: Revision,
    ) -> BoxFuture<'a, Result<Box<dyn Watch>, StoreError>>;

    /// Closes files and connections, and waits until they are closed. All later operations, also on
    /// watches, return [`StoreError::Unreachable`].
    fn close(&self) -> BoxFuture<'_, ()>;
}

/// A stream of changes.
pub trait Watch: Send + fmt::Debug {
    /// Returns the next changes, in order and at least one. All changes of one revision are
    /// returned together.
    ///
    /// The future is cancel safe. After [`StoreError::Unreachable`] the watch can be polled again
    /// and continues where it stopped; after any other error it has ended.
    fn next(&mut self) -> BoxFuture<'_, Result<Vec<Event>, StoreError>>;
}
