//! An up-to-date view of a prefix of a store.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::net::BoxFuture;
use mesh_proto::backoff::Backoff;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::{Entry, Event, Listing, Store, StoreError, Watch};

/// The maximum of the first delay after a failure. It doubles with each further failure.
const WAIT_FIRST: Duration = Duration::from_millis(200);
/// The longest delay between two attempts.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The entries below a prefix, as of now or as of the last contact with the store.
///
/// The view has no task: it makes progress while its owner awaits [`WatchedPrefix::next`], which is
/// cancel safe. While the store cannot be reached, the last known entries stay, without a time
/// limit, and [`WatchedPrefix::freshness`] reports since when they are stale. The view lists the prefix
/// again, with exponential backoff and full jitter, and reports the differences as changes.
pub struct WatchedPrefix {
    store: Arc<dyn Store>,
    prefix: Arc<str>,
    randomness: StdRng,
    entries: BTreeMap<String, Entry>,
    freshness: Freshness,
    backoff: Backoff,
    failure_hook: Option<FailureHook>,
    /// When the current watch began.
    watching_since: Option<Instant>,
    step: Step,
}

/// Whether a view is up to date.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Freshness {
    /// All changes that the store has sent are included.
    UpToDate,
    /// The entries are those of the last contact with the store.
    Stale {
        /// When the view was last up to date, or when it was created.
        since: Instant,
        /// The cause; `None` until the first response of the store.
        error: Option<StoreError>,
    },
}

/// A change of a view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update {
    /// The changed entries, in order. Empty if only the freshness changed.
    pub changes: Vec<Change>,
    /// The new freshness.
    pub freshness: Freshness,
}

/// An entry that was added, changed or removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The key, with the prefix of the view but without that of the store.
    pub key: String,
    /// The entry before the change.
    pub before: Option<Entry>,
    /// The entry after the change.
    pub after: Option<Entry>,
}

/// Called with each error of the store.
type FailureHook = Box<dyn Fn(&StoreError) + Send + Sync>;

/// The entries, and a watch that continues from them.
type ListResult = Result<(Listing, Box<dyn Watch>), StoreError>;

/// A watch, and its latest result. It is returned because the future owns it.
type WatchResult = (Box<dyn Watch>, Result<Vec<Event>, StoreError>);

/// The pending operation. Each future owns its data, so that dropping [`WatchedPrefix::next`] loses nothing.
enum Step {
    Wait(Instant),
    List(BoxFuture<'static, ListResult>),
    Watch(BoxFuture<'static, WatchResult>),
}

impl fmt::Debug for WatchedPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchedPrefix")
            .field("store", &self.store)
            .field("prefix", &self.prefix)
            .field("entries", &self.entries.len())
            .field("freshness", &self.freshness)
            .finish_non_exhaustive()
    }
}

impl WatchedPrefix {
    /// Creates a view of the keys that begin with `prefix`. It is empty until the store has responded.
    #[must_use]
    pub fn new(store: Arc<dyn Store>, prefix: &str, randomness: StdRng) -> Self {
        let prefix: Arc<str> = prefix.into();
        Self {
            step: list(store.clone(), prefix.clone()),
            store,
            prefix,
            randomness,
            entries: BTreeMap::new(),
            freshness: Freshness::Stale {
                since: Instant::now(),
                error: None,
            },
            backoff: Backoff::new(WAIT_FIRST, WAIT_MAX),
            failure_hook: None,
            watching_since: None,
        }
    }

    /// Returns the last known entries by key.
    #[must_use]
    pub fn entries(&self) -> &BTreeMap<String, Entry> {
        &self.entries
    }

    /// Returns whether the entries are up to date.
    #[must_use]
    pub fn freshness(&self) -> &Freshness {
        &self.freshness
    }

    /// Calls `hook` for each failure. Updates report only the first of consecutive equal failures.
    #[must_use]
    pub fn on_failure(mut self, hook: impl Fn(&StoreError) + Send + Sync + 'static) -> Self {
        self.failure_hook = Some(Box::new(hook));
        self
    }

    /// Waits until entries or the freshness change. [`WatchedPrefix::entries`] and [`WatchedPrefix::freshness`]
    /// then include the returned update. Cancel safe.
    pub async fn next(&mut self) -> Update {
        loop {
            if let Some(update) = self.advance().await {
                return update;
            }
        }
    }

    async fn advance(&mut self) -> Option<Update> {
        match &mut self.step {
            Step::Wait(until) => {
                tokio::time::sleep_until(*until).await;
                self.step = list(self.store.clone(), self.prefix.clone());
                None
            }
            Step::List(listing) => match listing.await {
                Ok((listing, watch)) => {
                    self.step = poll_watch(watch);
                    self.watching_since = Some(Instant::now());
                    let changes = self.replace(listing);
                    let was_stale = self.freshness != Freshness::UpToDate;
                    self.freshness = Freshness::UpToDate;
                    (was_stale || !changes.is_empty()).then(|| self.update(changes))
                }
                Err(error) => self.fail(error),
            },
            Step::Watch(next) => {
                let (watch, result) = next.await;
                match result {
                    Ok(events) => {
                        self.step = poll_watch(watch);
                        let changes = self.apply(events);
                        (!changes.is_empty()).then(|| self.update(changes))
                    }
                    Err(error) => self.fail(error),
                }
            }
        }
    }

    /// Schedules the next attempt. Returns an update, unless the same error was reported before.
    fn fail(&mut self, error: StoreError) -> Option<Update> {
        let now = Instant::now();
        // A watch that breaks soon after it began counts as one more failure in a row.
        let watched_for = self.watching_since.take().map(|since| now - since);
        if watched_for.is_some_and(|duration| duration >= WAIT_MAX) {
            self.backoff.reset();
        }
        if let Some(hook) = &self.failure_hook {
            hook(&error);
        }
        let bound = self.backoff.next_delay();
        let wait = bound.mul_f64(self.randomness.random::<f64>());
        self.step = Step::Wait(now + wait);
        let since = match &self.freshness {
            Freshness::UpToDate => now,
            Freshness::Stale {
                since,
                error: previous,
            } => {
                if previous.as_ref() == Some(&error) {
                    return None;
                }
                *since
            }
        };
        self.freshness = Freshness::Stale {
            since,
            error: Some(error),
        };
        Some(self.update(Vec::new()))
    }

    fn update(&self, changes: Vec<Change>) -> Update {
        Update {
            changes,
            freshness: self.freshness.clone(),
        }
    }

    /// Replaces all entries, and returns the differences.
    fn replace(&mut self, listing: Listing) -> Vec<Change> {
        let mut before = std::mem::take(&mut self.entries);
        let mut changes = Vec::new();
        for entry in listing.entries {
            let old = before.remove(&entry.key);
            // A store that was restored from a backup may have another value with the same revision.
            if old.as_ref() != Some(&entry) {
                changes.push(Change {
                    key: entry.key.clone(),
                    before: old,
                    after: Some(entry.clone()),
                });
            }
            self.entries.insert(entry.key.clone(), entry);
        }
        // Removals come first, because the caller may limit the number of entries.
        let removed = before.into_iter().map(|(key, entry)| Change {
            key,
            before: Some(entry),
            after: None,
        });
        removed.chain(changes).collect()
    }

    fn apply(&mut self, events: Vec<Event>) -> Vec<Change> {
        let mut changes = Vec::new();
        for event in events {
            let (key, after) = match event {
                Event::Put(entry) => (entry.key.clone(), Some(entry)),
                Event::Delete { key, .. } => (key, None),
            };
            let before = match &after {
                Some(entry) => self.entries.insert(key.clone(), entry.clone()),
                None => self.entries.remove(&key),
            };
            if before != after {
                changes.push(Change { key, before, after });
            }
        }
        changes
    }
}

/// Lists the prefix, and begins a watch at the revision of the list.
fn list(store: Arc<dyn Store>, prefix: Arc<str>) -> Step {
    Step::List(Box::pin(async move {
        let listing = store.list(&prefix).await?;
        let watch = store.watch(&prefix, listing.revision).await?;
        Ok((listing, watch))
    }))
}

fn poll_watch(mut watch: Box<dyn Watch>) -> Step {
    Step::Watch(Box::pin(async move {
        let result = watch.next().await;
        (watch, result)
    }))
}
