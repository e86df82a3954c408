//! The stores in which proxies keep their tunnel resources: two engines for the trait [`Store`].
//!
//! A store maps keys to bytes. It must not know what a tunnel is, nor any role. Only proxies use it. [`open`] chooses
//! the engine by a [`StoreUrl`], which `mesh-config` parses in `store_url.rs` and checks in `sections/store.rs`.
//!
//! | module | contents |
//! |---|---|
//! | [`interface`](Store), [`error`](StoreError) | the trait and its errors |
//! | [`redb`](RedbStore) | a file, used by one process |
//! | `etcd` | an etcd cluster; cargo feature `etcd` |
//! | [`watched`](WatchedPrefix) | an up-to-date view of a prefix |
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

use std::sync::Arc;
use std::time::Duration;

use mesh_proto::text::truncated;

mod error;
#[cfg(feature = "etcd")]
mod etcd;
mod interface;
mod log_target;
mod redb;
mod watched;

pub use error::StoreError;
#[cfg(feature = "etcd")]
pub use etcd::EtcdStore;
pub use interface::{Entry, Event, Listing, Revision, Store, Watch};
pub use mesh_config::store_url::{EtcdUrl, Password, StoreUrl, TlsFiles};
pub use mesh_io::clock::millis::Clock;
pub use redb::{RedbLimits, RedbStore};
pub use watched::{Change, Freshness, Update, WatchedPrefix};

/// The maximum length of a key, in bytes, without the prefix that a store adds.
pub const KEY_BYTES_MAX: usize = 512;
/// The maximum size of a value, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 << 10;
/// The maximum number of entries in a list.
pub const ENTRIES_MAX: usize = 10_000;
/// The maximum time to live.
pub const TTL_MAX: Duration = Duration::from_secs(366 * 24 * 60 * 60);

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
            key: truncated(key, 80),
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
