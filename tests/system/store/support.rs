//! The engines under test, behind one trait.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use mesh_harness::Result;
use mesh_harness::probe::PATIENCE;
use mesh_harness::store::Memory;
use node::store::{
    Clock, Event, Listing, RedbLimits, RedbStore, Revision, Store, StoreError, Watch,
};
use tempfile::TempDir;

/// The result of a store operation.
pub(crate) type Answer<T> = std::result::Result<T, StoreError>;

/// A store, and the controls that a test has over it.
pub(crate) trait Engine: Sized + Send + Sync {
    /// Starts an empty store.
    fn start() -> impl Future<Output = Result<Self>> + Send;

    /// The store.
    fn store(&self) -> &Arc<dyn Store>;

    /// Lets wall time pass, if the test controls the engine's clock.
    fn pass(&self, time: Duration) -> impl Future<Output = Result> + Send;

    /// Discards all changes up to now from the history.
    fn compact(&self) -> impl Future<Output = Result> + Send;
}

/// Runs each test with each engine.
#[macro_export]
macro_rules! over_engines {
    ($($(#[$doc:meta])* $name:ident;)*) => {
        mod redb {
            $($(#[$doc])* #[tokio::test]
            async fn $name() -> mesh_harness::Result {
                super::$name::<$crate::store::support::Redb>().await
            })*
        }

        mod memory {
            $($(#[$doc])* #[tokio::test]
            async fn $name() -> mesh_harness::Result {
                super::$name::<$crate::store::support::InMemory>().await
            })*
        }

        #[cfg(feature = "etcd")]
        mod etcd {
            $($(#[$doc])* #[tokio::test]
            async fn $name() -> mesh_harness::Result {
                super::$name::<$crate::store::etcd::support::OneEtcd>().await
            })*
        }
    };
}

/// A store in a file. The test controls its clock.
pub(crate) struct Redb {
    store: Arc<dyn Store>,
    now_ms: Arc<AtomicU64>,
    _dir: TempDir,
}

/// The number of past changes that the store keeps.
const HISTORY_EVENTS_MAX: u64 = 2000;

impl Engine for Redb {
    async fn start() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let now_ms = Arc::new(AtomicU64::new(1_763_700_000_000));
        let clock = now_ms.clone();
        let clock = Clock::new(move || clock.load(Ordering::SeqCst));
        let limits = RedbLimits {
            history_events_max: HISTORY_EVENTS_MAX,
            // Each change counts at least the bytes of its key, so `compact` reaches this limit first.
            history_bytes_max: 1 << 20,
            ..RedbLimits::default()
        };
        let path = dir.path().join("store.redb");
        Ok(Self {
            store: Arc::new(RedbStore::open_with(&path, clock, limits).await?),
            now_ms,
            _dir: dir,
        })
    }

    fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    async fn pass(&self, time: Duration) -> Result {
        self.now_ms
            .fetch_add(u64::try_from(time.as_millis())?, Ordering::SeqCst);
        // Entries expire on access or by a timer, and the timer does not use this clock.
        self.store.get("nothing").await?;
        Ok(())
    }

    async fn compact(&self) -> Result {
        // Twenty values of 64 KiB exceed the history's limit in bytes.
        let mut revision = Revision::NONE;
        for _ in 0..20 {
            let value = Bytes::from(vec![b'x'; 64 << 10]);
            revision = self.store.put("zz/filler", value, revision, None).await?;
        }
        self.store.delete("zz/filler", Some(revision)).await?;
        Ok(())
    }
}

/// The store for simulations, which must behave like the others.
pub(crate) struct InMemory {
    memory: Memory,
    store: Arc<dyn Store>,
    now_ms: Arc<AtomicU64>,
}

impl Engine for InMemory {
    async fn start() -> Result<Self> {
        let now_ms = Arc::new(AtomicU64::new(1_763_700_000_000));
        let clock = now_ms.clone();
        let memory = Memory::new(Clock::new(move || clock.load(Ordering::SeqCst)));
        Ok(Self {
            store: Arc::new(memory.clone()),
            memory,
            now_ms,
        })
    }

    fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    async fn pass(&self, time: Duration) -> Result {
        self.now_ms
            .fetch_add(u64::try_from(time.as_millis())?, Ordering::SeqCst);
        self.store.get("nothing").await?;
        Ok(())
    }

    async fn compact(&self) -> Result {
        self.memory.compact();
        Ok(())
    }
}

/// Returns the next changes. The timeout only ends a test that hangs.
pub(crate) async fn next(watch: &mut dyn Watch) -> Result<Vec<Event>> {
    let events = tokio::time::timeout(PATIENCE, watch.next())
        .await
        .context("no change came")??;
    anyhow::ensure!(!events.is_empty(), "an empty batch");
    Ok(events)
}

/// Returns the next `count` changes.
pub(crate) async fn next_many(watch: &mut dyn Watch, count: usize) -> Result<Vec<Event>> {
    let mut events = Vec::new();
    while events.len() < count {
        events.extend(next(watch).await?);
    }
    anyhow::ensure!(events.len() == count, "more than {count}: {events:?}");
    Ok(events)
}

/// Returns the first result of a watch, whether it comes from `watch` or from `next`.
pub(crate) async fn first_answer(
    store: &dyn Store,
    prefix: &str,
    after: Revision,
) -> Result<Answer<Vec<Event>>> {
    let mut watch = match store.watch(prefix, after).await {
        Ok(watch) => watch,
        Err(error) => return Ok(Err(error)),
    };
    tokio::time::timeout(PATIENCE, watch.next())
        .await
        .context("no answer came")
}

/// Returns the keys and values of a list.
pub(crate) fn pairs(listing: &Listing) -> Vec<(&str, &[u8])> {
    listing
        .entries
        .iter()
        .map(|entry| (entry.key.as_str(), entry.value.as_ref()))
        .collect()
}

/// Returns the key of each event, and its value unless the event is a deletion.
pub(crate) fn event_pairs(events: &[Event]) -> Vec<(&str, Option<&[u8]>)> {
    events
        .iter()
        .map(|event| match event {
            Event::Put(entry) => (entry.key.as_str(), Some(entry.value.as_ref())),
            Event::Delete { key, .. } => (key.as_str(), None),
        })
        .collect()
}
