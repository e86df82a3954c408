//! Receives the events of files from inotify.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use inotify::{EventMask, EventOwned, Inotify, WatchDescriptor, WatchMask, Watches};
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::warn_unwatched;
use crate::tasks::Tasks;

/// The size of the event buffer, in bytes: a dozen events with the longest names.
const EVENTS_BYTES: usize = 4096;

/// The delay before the next read after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Watches directories and files with inotify.
pub(super) struct Watcher {
    watches: Watches,
    watched_paths: BTreeMap<PathBuf, WatchDescriptor>,
    _listening: Tasks,
}

impl Watcher {
    pub(super) fn new(
        runtime: &Handle,
        names: Arc<Mutex<BTreeSet<OsString>>>,
        activity: Arc<Notify>,
    ) -> io::Result<Self> {
        let inotify = Inotify::init()?;
        let watches = inotify.watches();
        let mut listening = Tasks::new("watch of files");
        listening.spawn_on(listen(inotify, names, activity), runtime);
        Ok(Self {
            watches,
            watched_paths: BTreeMap::new(),
            _listening: listening,
        })
    }

    /// Replaces the watched paths.
    pub(super) fn watch(&mut self, watched_paths: &BTreeSet<PathBuf>) {
        // Not MODIFY, because an open log in the same directory would cause an event with each line.
        // Writers of config files close them.
        let mask = WatchMask::ATTRIB
            | WatchMask::CLOSE_WRITE
            | WatchMask::CREATE
            | WatchMask::DELETE
            | WatchMask::DELETE_SELF
            | WatchMask::MOVE
            | WatchMask::MOVE_SELF;
        let mut before = std::mem::take(&mut self.watched_paths);
        for place in watched_paths {
            // Add watched paths again, because the directory may have been replaced.
            match (self.watches.add(place, mask), before.remove(place)) {
                (Ok(watched), _) => {
                    self.watched_paths.insert(place.clone(), watched);
                }
                (Err(error), Some(_)) => {
                    tracing::debug!(place = %place.display(), %error, "stopped watching a path");
                }
                (Err(error), None) => warn_unwatched(&error),
            }
        }
        for stale in before.into_values() {
            if !self.watched_paths.values().any(|watched| *watched == stale) {
                // This fails if the path was removed, which also removes its watch.
                let _ = self.watches.remove(stale);
            }
        }
    }
}

/// Notifies `activity` of events that may concern the files.
async fn listen(inotify: Inotify, names: Arc<Mutex<BTreeSet<OsString>>>, activity: Arc<Notify>) {
    let mut events = match inotify.into_event_stream([0; EVENTS_BYTES]) {
        Ok(events) => events,
        Err(error) => return warn_unwatched(&error),
    };
    while let Some(event) = events.next().await {
        let is_error = event.is_err();
        // An error may mean lost events.
        let is_relevant = event.map_or(true, |event| {
            is_relevant(
                &event,
                &names.lock().unwrap_or_else(PoisonError::into_inner),
            )
        });
        if is_relevant {
            activity.notify_one();
        }
        if is_error {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Whether one of the files may have changed. Writes to other files in the same directory must not wake
/// a thread that serves connections.
fn is_relevant(event: &EventOwned, names: &BTreeSet<OsString>) -> bool {
    let is_written = event.mask.contains(EventMask::CLOSE_WRITE);
    !is_written || event.name.as_ref().is_none_or(|name| names.contains(name))
}
