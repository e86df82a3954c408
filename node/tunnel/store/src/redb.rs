//! The engine `redb:`: a file, used by one process at a time.
//!
//! redb blocks, so all operations run on tokio's blocking threads, one after the other: each takes
//! the lock of the file along to its thread. An operation completes there even if its future is dropped.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mesh_io::changes::{Changes, Watcher};
use mesh_io::disk::{FileOperation, OVERDUE};
use mesh_io::net::BoxFuture;
use mesh_io::tasks::Tasks;
use tokio::sync::Mutex;

use super::{
    Clock, Entry, Event, Listing, Revision, Store, StoreError, Watch, check_key, check_put,
    whole_seconds,
};
use crate::log_target;

mod data;
mod file;
mod lockless;
mod overlay;

pub use data::RedbLimits;
use data::Tables;
use file::StoreFile;

/// The longest interval between readings of the clock while an entry may expire. The clock may be set meanwhile.
const CLOCK_POLL_MAX: Duration = Duration::from_secs(30);

/// The delay before expired entries are removed again after a failure.
const EXPIRY_RETRY: Duration = Duration::from_secs(5);

/// A store in a file.
///
/// Acknowledged changes are on the disk. The file is locked against other processes. Opening it
/// checks all of it; a damaged or foreign file is not changed.
pub struct RedbStore {
    engine: Arc<RedbEngine>,
    _tasks: Tasks,
}

struct RedbEngine {
    path: PathBuf,
    clock: Clock,
    /// The lock is held while the file is in use. `None` after closing.
    file: Arc<Mutex<Option<StoreFile>>>,
    /// Notified when the store has changed or was closed.
    changes: Changes,
    /// Notified when `next_expiry_ms` has changed.
    deadlines: Changes,
    /// When the next entry expires, in the clock's milliseconds; `u64::MAX` if none does.
    next_expiry_ms: AtomicU64,
}

impl fmt::Debug for RedbStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RedbStore").field(&self.engine.path).finish()
    }
}

impl RedbStore {
    /// Opens the file, or creates it.
    ///
    /// # Errors
    /// [`StoreError::Foreign`], [`StoreError::Corrupt`] or [`StoreError::InUse`];
    /// [`StoreError::Unreachable`] if it cannot be read or created.
    pub async fn open(path: &Path, clock: Clock) -> Result<Self, StoreError> {
        Self::open_with(path, clock, RedbLimits::default()).await
    }

    /// Opens the file, or creates it, with other limits.
    ///
    /// # Errors
    /// As [`RedbStore::open`].
    pub async fn open_with(
        path: &Path,
        clock: Clock,
        limits: RedbLimits,
    ) -> Result<Self, StoreError> {
        let opened = path.to_owned();
        let (file, next_expiry_ms) = blocking(path, move || {
            let mut file = StoreFile::open(&opened, limits)?;
            let next_expiry_ms = file.data()?.next_expiry_ms()?;
            Ok((file, next_expiry_ms))
        })
        .await?;
        let engine = Arc::new(RedbEngine {
            path: path.to_owned(),
            clock,
            file: Arc::new(Mutex::new(Some(file))),
            changes: Changes::default(),
            deadlines: Changes::default(),
            next_expiry_ms: AtomicU64::new(next_expiry_ms),
        });
        let mut tasks = Tasks::new("expiry of the store");
        tasks.spawn(expire_entries(engine.clone()));
        Ok(Self {
            engine,
            _tasks: tasks,
        })
    }
}

/// Runs `work` on a blocking thread. A panic there is caused by unexpected data in the file.
async fn blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let file = path.to_owned();
    let work = move || {
        let _operation = FileOperation::begin(&file);
        work()
    };
    #[expect(
        clippy::disallowed_methods,
        reason = "the edge where files are read and written"
    )]
    let joined = mesh_io::tasks::spawn_blocking(work).await;
    match joined {
        Ok(result) => result,
        Err(error) if error.is_panic() => {
            Err(StoreError::corrupt(path, "reading it caused a panic"))
        }
        Err(_) => Err(StoreError::unreachable("the node is shutting down")),
    }
}

impl RedbEngine {
    /// Removes expired entries, and runs `work` on the file. The blocking thread sends the
    /// notifications, because the caller may have been dropped meanwhile.
    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Tables<'_>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let now_ms = self.clock.now_ms();
        let engine = self.clone();
        let mut guard = self.file.clone().lock_owned().await;
        blocking(&self.path, move || {
            let Some(file) = guard.as_mut() else {
                return Err(StoreError::unreachable(format!(
                    "{} was closed",
                    engine.path.display()
                )));
            };
            let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| {
                let data = file.data()?;
                let before = data.revision()?;
                let expired = data.expire_entries(now_ms);
                let done = expired.and_then(|()| work(&data));
                Ok((done, before != data.revision()?, data.next_expiry_ms()?))
            }));
            let result = match outcome {
                Ok(result) => result,
                Err(panic) => {
                    file.close_database();
                    std::panic::resume_unwind(panic)
                }
            };
            let error = match &result {
                Ok((done, ..)) => done.as_ref().err(),
                Err(error) => Some(error),
            };
            // After a failed write, redb works again only if the file is reopened.
            if matches!(
                error,
                Some(StoreError::Unreachable { .. } | StoreError::Corrupt { .. })
            ) {
                file.close_database();
            }
            let (done, changed, next_expiry_ms) = result?;
            if engine.next_expiry_ms.swap(next_expiry_ms, Ordering::AcqRel) != next_expiry_ms {
                engine.deadlines.notify();
            }
            if changed {
                engine.changes.notify();
            }
            done
        })
        .await
    }
}

/// Removes entries when they expire.
async fn expire_entries(engine: Arc<RedbEngine>) {
    let mut deadlines = engine.deadlines.watch();
    loop {
        deadlines.mark_unchanged();
        let next_expiry_ms = engine.next_expiry_ms.load(Ordering::Acquire);
        if next_expiry_ms == u64::MAX {
            deadlines.changed().await;
            continue;
        }
        let left = Duration::from_millis(next_expiry_ms.saturating_sub(engine.clock.now_ms()));
        if left.is_zero() {
            if let Err(error) = engine.run(|_| Ok(())).await {
                tracing::warn!(target: log_target::STORE, path = %engine.path.display(), %error, "could not remove expired entries from the store; retrying");
                tokio::time::sleep(EXPIRY_RETRY).await;
            }
            continue;
        }
        tokio::select! {
            biased;
            () = deadlines.changed() => {}
            () = tokio::time::sleep(left.min(CLOCK_POLL_MAX)) => {}
        }
    }
}

impl Store for RedbStore {
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Entry>, StoreError>> {
        Box::pin(async move {
            check_key(key)?;
            let key = key.to_owned();
            self.engine.run(move |data| data.get(&key)).await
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
            check_put(key, &value, ttl)?;
            let key = key.to_owned();
            let now_ms = self.engine.clock.now_ms();
            let expires_ms =
                ttl.map(|ttl| now_ms.saturating_add(whole_seconds(ttl).saturating_mul(1000)));
            self.engine
                .run(move |data| data.put(&key, &value, expected, expires_ms))
                .await
        })
    }

    fn delete<'a>(
        &'a self,
        key: &'a str,
        expected: Option<Revision>,
    ) -> BoxFuture<'a, Result<Option<Revision>, StoreError>> {
        Box::pin(async move {
            check_key(key)?;
            let key = key.to_owned();
            self.engine
                .run(move |data| data.delete(&key, expected))
                .await
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Listing, StoreError>> {
        Box::pin(async move {
            let prefix = prefix.to_owned();
            self.engine.run(move |data| data.list(&prefix)).await
        })
    }

    fn watch<'a>(
        &'a self,
        prefix: &'a str,
        after: Revision,
    ) -> BoxFuture<'a, Result<Box<dyn Watch>, StoreError>> {
        Box::pin(async move {
            self.engine
                .run(move |data| data.check_history(after))
                .await?;
            let watch: Box<dyn Watch> = Box::new(RedbWatch {
                prefix: prefix.to_owned(),
                after,
                watcher: self.engine.changes.watch(),
                engine: self.engine.clone(),
            });
            Ok(watch)
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        let close = async move {
            let engine = self.engine.clone();
            let mut guard = engine.file.clone().lock_owned().await;
            // Closing writes data that makes the next start faster. If it fails, nothing is lost.
            let _ = blocking(&self.engine.path, move || {
                *guard = None;
                engine.next_expiry_ms.store(u64::MAX, Ordering::Release);
                engine.changes.notify();
                Ok(())
            })
            .await;
        };
        // A disk that hangs must not keep the node from ending.
        Box::pin(async move {
            let _ = tokio::time::timeout(OVERDUE, close).await;
        })
    }
}

struct RedbWatch {
    engine: Arc<RedbEngine>,
    prefix: String,
    /// All changes up to this revision were returned.
    after: Revision,
    watcher: Watcher,
}

impl fmt::Debug for RedbWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedbWatch")
            .field("prefix", &self.prefix)
            .field("after", &self.after)
            .finish_non_exhaustive()
    }
}

impl Watch for RedbWatch {
    fn next(&mut self) -> BoxFuture<'_, Result<Vec<Event>, StoreError>> {
        Box::pin(async move {
            loop {
                // Before the read, so that no change between the read and the wait is missed.
                self.watcher.mark_unchanged();
                let (prefix, after) = (self.prefix.clone(), self.after);
                let batch = self
                    .engine
                    .run(move |data| data.changes_after(&prefix, after))
                    .await?;
                self.after = batch.up_to;
                if !batch.events.is_empty() {
                    return Ok(batch.events);
                }
                if batch.is_last {
                    self.watcher.changed().await;
                }
            }
        })
    }
}
