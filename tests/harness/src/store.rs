//! Stores of tunnels for tests: in memory, and with outages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use node::net::BoxFuture;
use node::store::{Clock, Entry, Event, Listing, Revision, Store, StoreError, Watch};
use tokio::sync::watch;
use tokio::time::Instant;

mod memory;

pub use memory::Memory;

/// Forwards to another store, and can simulate its outage. All operations then fail as unreachable, including open
/// watches. The other store itself continues to work.
#[derive(Debug)]
pub struct Outages {
    store: Arc<dyn Store>,
    is_down: watch::Sender<bool>,
    asked: AtomicU64,
}

impl Outages {
    /// Forwards to `store`, without an outage.
    #[must_use]
    pub fn new(store: Arc<dyn Store>) -> Arc<Self> {
        Arc::new(Self {
            store,
            is_down: watch::Sender::new(false),
            asked: AtomicU64::new(0),
        })
    }

    /// Starts or ends the outage.
    pub fn set_down(&self, is_down: bool) {
        self.is_down.send_replace(is_down);
    }

    /// Returns the number of operations so far, including failed ones.
    pub fn asked(&self) -> u64 {
        self.asked.load(Ordering::Relaxed)
    }

    fn check(&self) -> Result<(), StoreError> {
        self.asked.fetch_add(1, Ordering::Relaxed);
        if *self.is_down.borrow() {
            return Err(outage());
        }
        Ok(())
    }
}

fn outage() -> StoreError {
    StoreError::Unreachable {
        what: "it is cut off".to_owned(),
        maybe_done: false,
    }
}

impl Store for Outages {
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Entry>, StoreError>> {
        Box::pin(async move {
            self.check()?;
            self.store.get(key).await
        })
    }

    fn put<'a>(
        &'a self,
        key: &'a str,
        value: Bytes,
        expected: Revision,
        ttl: Option<Duration>,
    ) -> BoxFuture<'a, Result<Revision, StoreError>> {
        Box::pin(async move {
            self.check()?;
            self.store.put(key, value, expected, ttl).await
        })
    }

    fn delete<'a>(
        &'a self,
        key: &'a str,
        expected: Option<Revision>,
    ) -> BoxFuture<'a, Result<Option<Revision>, StoreError>> {
        Box::pin(async move {
            self.check()?;
            self.store.delete(key, expected).await
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Listing, StoreError>> {
        Box::pin(async move {
            self.check()?;
            self.store.list(prefix).await
        })
    }

    fn watch<'a>(
        &'a self,
        prefix: &'a str,
        after: Revision,
    ) -> BoxFuture<'a, Result<Box<dyn Watch>, StoreError>> {
        Box::pin(async move {
            self.check()?;
            let watch: Box<dyn Watch> = Box::new(OutageWatch {
                watch: self.store.watch(prefix, after).await?,
                is_down: self.is_down.subscribe(),
            });
            Ok(watch)
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.store.close()
    }
}

#[derive(Debug)]
struct OutageWatch {
    watch: Box<dyn Watch>,
    is_down: watch::Receiver<bool>,
}

impl Watch for OutageWatch {
    fn next(&mut self) -> BoxFuture<'_, Result<Vec<Event>, StoreError>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                // The sender is dropped only with the store, after which no watch is used.
                _ = self.is_down.wait_for(|is_down| *is_down) => Err(outage()),
                events = self.watch.next() => events,
            }
        })
    }
}

/// Returns a wall clock that advances with tokio's clock, also in virtual time.
#[must_use]
pub fn virtual_clock() -> Clock {
    let start = Instant::now();
    Clock::new(move || {
        let passed = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
        1_763_700_000_000 + passed
    })
}
