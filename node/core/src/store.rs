//! The store of tunnel resources: one trait with etcd's semantics, and two engines.
//!
//! | module | contents |
//! |---|---|
//! | [`url`](StoreUrl) | the URL of a store, as in `store.url` |
//! | [`redb`](RedbStore) | a file, used by one process |
//! | `etcd` | an etcd cluster; cargo feature `etcd` |
//! | [`watched`](WatchedPrefix) | an up-to-date view of a prefix |

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_io::net::BoxFuture;

mod error;
#[cfg(feature = "etcd")]
mod etcd;
mod redb;
mod url;
mod watched;

pub use error::StoreError;
#[cfg(feature = "etcd")]
pub use etcd::EtcdStore;
pub use mesh_io::clock::millis::Clock;
pub use redb::{RedbLimits, RedbStore};
pub use url::{EtcdUrl, InvalidStoreUrl, Password, StoreUrl, TlsFiles};
pub use watched::{Change, Freshness, Update, WatchedPrefix};

/// The former name of [`WatchedPrefix`].
#[deprecated(note = "use `WatchedPrefix`")]
pub type Watched = WatchedPrefix;

/// The maximum length of a key, in bytes, without the prefix that a store adds.
pub const KEY_BYTES_MAX: usize = 512;
/// The maximum size of a value, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 << 10;
/// The maximum number of entries in a list.
pub const ENTRIES_MAX: usize = 10_000;
/// The maximum time to live.
pub const TTL_MAX: Duration = Duration::from_secs(366 * 24 * 60 * 60);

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

/// Opens the store of a URL. Stores that expire values themselves use `clock`.
///
/// # Errors
/// If a file cannot be opened, is not a store, is damaged or in use; if certificates cannot be
/// read; or if this build does not support the store. An etcd cluster need not be reachable.
pub async fn open(url: &StoreUrl, clock: Clock) -> Result<Arc<dyn Store>, StoreError> {
    match url {
        StoreUrl::Redb(path) => Ok(Arc::new(RedbStore::open(path, clock).await?)),
        #[cfg(feature = "etcd")]
        StoreUrl::Etcd(url) => Ok(Arc::new(EtcdStore::open(url).await?)),
        #[cfg(not(feature = "etcd"))]
        StoreUrl::Etcd(_) => Err(StoreError::Unsupported),
    }
}

/// Checks the limits that all stores have for keys.
fn check_key(key: &str) -> Result<(), StoreError> {
    if key.is_empty() || key.chars().any(char::is_control) {
        return Err(StoreError::BadKey {
            key: key.chars().take(80).collect(),
        });
    }
    check_limit("a key", "bytes", key.len(), KEY_BYTES_MAX)
}

/// Checks the limits that all stores have for writes.
fn check_put(key: &str, value: &[u8], ttl: Option<Duration>) -> Result<(), StoreError> {
    check_key(key)?;
    check_limit("a value", "bytes", value.len(), VALUE_BYTES_MAX)?;
    let seconds = ttl.map_or(0, |ttl| {
        usize::try_from(ttl.as_secs()).unwrap_or(usize::MAX)
    });
    let seconds_max = usize::try_from(TTL_MAX.as_secs()).unwrap_or(usize::MAX);
    check_limit("a time to live", "seconds", seconds, seconds_max)
}

fn check_limit(
    what: &'static str,
    unit: &'static str,
    size: usize,
    max: usize,
) -> Result<(), StoreError> {
    if size > max {
        return Err(StoreError::TooLarge {
            what,
            unit,
            size,
            max,
        });
    }
    Ok(())
}

/// Rounds a time to live up to whole seconds, at least one.
fn whole_seconds(ttl: Duration) -> u64 {
    let up = u64::from(ttl.subsec_nanos() > 0);
    ttl.as_secs().saturating_add(up).max(1)
}
