//! Receives the events of files, and follows which files a writer has open.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_config::is_listed_name;
use mesh_io::disk;
use mesh_io::tasks::Tasks;
use mesh_os::changes::{self, Event, EventKind, EventQueue, Scope, WatchId, Watches};
use mesh_os::fs::{FileId, FileStatus, link_status};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::paths::{Interest, interests};
use super::{Activity, Coverage, QUIET_AFTER_LOSS};
use crate::log_target;

/// The delay before the next read after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The most files that count as open.
const WRITERS_MAX: usize = 65_536;

/// Watches directories and files.
pub(super) struct Watcher {
    watches: Watches,
    state: Arc<Mutex<WatchState>>,
    activity: Arc<Activity>,
    /// The last failure to add a watch was logged.
    has_warned: AtomicBool,
    _listening: Tasks,
}

#[derive(Default)]
struct WatchState {
    /// With one of the paths of each file or directory.
    interests: BTreeMap<WatchId, (PathBuf, Interest)>,
    /// Watched files, and entries of watched directories, that were not closed since they were written.
    writers: BTreeMap<(WatchId, Option<OsString>), Writer>,
}

#[derive(Clone, Copy)]
enum Writer {
    /// It has written, and an event will report when it closes the file.
    Known,
    /// There may be none: a new hard link looks like a created file, and events can be lost.
    PossibleSince(Instant),
}

impl Watcher {
    /// Returns `None` if the system reports no events. `runtime` reads the events.
    pub(super) fn new(runtime: &Handle, activity: Arc<Activity>) -> Option<Self> {
        let (watches, queue) = changes::open().inspect_err(warn_unwatched).ok()??;
        let state = Arc::<Mutex<WatchState>>::default();
        let mut listening = Tasks::new("watch of files");
        listening.spawn_on(listen(queue, state.clone(), activity.clone()), runtime);
        Some(Self {
            watches,
            state,
            activity,
            has_warned: AtomicBool::new(false),
            _listening: listening,
        })
    }

    /// Replaces the watched files. Blocks on the disk.
    pub(super) fn watch(&self, files: &BTreeSet<PathBuf>) -> Coverage {
        let (wanted, mut is_interrupted) = interests(files);
        let mut wanted = Vec::from_iter(wanted);
        // If the watches run out, those of directories cover more.
        wanted.sort_by_key(|(_, interest)| interest.is_read);
        // Watched paths are added again, because they may have been replaced. Replacing their scopes
        // would lose events.
        let results = self.add_watches(&wanted, Watches::widen);
        let mut added = BTreeMap::<WatchId, (PathBuf, Interest)>::new();
        let (mut is_complete, mut failure) = (true, None);
        for ((path, interest), result) in wanted.into_iter().zip(results) {
            let Some(result) = result else {
                is_interrupted = true;
                continue;
            };
            match result {
                Ok(watch) => {
                    let (_, merged) = added.entry(watch).or_insert((path, Interest::default()));
                    merged.merge(interest);
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.activity.notify(),
                // A directory can be passed without the right to list it, but not watched.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    is_complete = false;
                }
                Err(error) => (is_complete, failure) = (false, Some(error)),
            }
        }
        let has_warned = self.has_warned.swap(failure.is_some(), Ordering::Relaxed);
        if let Some(error) = failure.filter(|_| !has_warned) {
            warn_unwatched(&error);
        }
        let before = self.state.lock().replace_interests(added.clone());
        if before != added {
            // A directory may have changed between its examination and the start of its watch.
            self.activity.notify();
        }
        let mut narrowed = Vec::new();
        for (watch, (_, old)) in before {
            // Both fail if the path was removed, which also removes its watch.
            match added.remove(&watch) {
                None => self.watches.clone().remove(watch),
                Some((path, new)) if scope(&new) < scope(&old) => narrowed.push((path, new)),
                Some(_) => {}
            }
        }
        self.add_watches(&narrowed, Watches::replace);
        match (is_interrupted, is_complete) {
            (true, _) => Coverage::Interrupted,
            (false, false) => Coverage::Partial,
            (false, true) => Coverage::All,
        }
    }

    /// The result is `None` for a path that does not respond.
    fn add_watches(
        &self,
        wanted: &[(PathBuf, Interest)],
        add: fn(&mut Watches, &Path, Scope) -> io::Result<WatchId>,
    ) -> Vec<Option<io::Result<WatchId>>> {
        let paths = Vec::from_iter(wanted.iter().map(|(path, _)| path.clone()));
        let scopes = wanted
            .iter()
            .map(|(path, interest)| (path.clone(), scope(interest)));
        let scopes = Arc::new(scopes.collect::<HashMap<_, _>>());
        let mut watches = self.watches.clone();
        disk::try_each(&paths, move |path| add(&mut watches, path, scopes[path]))
    }

    /// Returns the files that a writer has open now. Blocks on the disk.
    pub(super) fn open_files(&self) -> BTreeSet<FileId> {
        let (paths, writers): (Vec<PathBuf>, Vec<Writer>) = {
            let state = self.state.lock();
            let with_path = |((watch, name), writer): (&(_, Option<OsString>), &Writer)| {
                let mut path = state.interests.get(watch)?.0.clone();
                path.extend(name);
                Some((path, *writer))
            };
            state.writers.iter().filter_map(with_path).unzip()
        };
        let id_if_open = |(status, writer): (Option<Option<FileStatus>>, Writer)| {
            let status = status.flatten()?;
            let is_open = match writer {
                Writer::Known => true,
                Writer::PossibleSince(at) => status.size == 0 || at.elapsed() < QUIET_AFTER_LOSS,
            };
            (is_open && status.is_file).then_some(status.id)
        };
        let found = disk::try_each(&paths, |path| link_status(path).ok());
        found
            .into_iter()
            .zip(writers)
            .filter_map(id_if_open)
            .collect()
    }
}

impl WatchState {
    /// Returns the previous interests.
    fn replace_interests(
        &mut self,
        new: BTreeMap<WatchId, (PathBuf, Interest)>,
    ) -> BTreeMap<WatchId, (PathBuf, Interest)> {
        self.writers.retain(|(watch, name), _| {
            new.get(watch)
                .is_some_and(|(_, interest)| concerns(interest, name.as_deref()))
        });
        std::mem::replace(&mut self.interests, new)
    }

    /// Returns whether one of the files may have changed. Events of other files in the same directory must not
    /// wake a thread that serves connections.
    fn record(&mut self, event: Event) -> bool {
        // A watch without an interest was just added, or just removed.
        let is_relevant = match self.interests.get(&event.watch) {
            Some((_, interest)) => concerns(interest, event.name.as_deref()),
            None => event.kind != EventKind::Unwatched,
        };
        let file = (event.watch, event.name);
        if event.kind == EventKind::Finished {
            self.writers.remove(&file);
        } else if is_relevant && self.writers.len() < WRITERS_MAX {
            if event.kind == EventKind::Written {
                self.writers.insert(file, Writer::Known);
            } else if event.kind == EventKind::Created {
                self.writers
                    .insert(file, Writer::PossibleSince(Instant::now()));
            }
        }
        is_relevant
    }

    /// Any writer may have closed its file unnoticed.
    fn record_lost_events(&mut self) {
        for writer in self.writers.values_mut() {
            *writer = Writer::PossibleSince(Instant::now());
        }
    }
}

/// Whether an event of the entry `name` matters; `None` is the watched file or directory itself.
fn concerns(interest: &Interest, name: Option<&OsStr>) -> bool {
    name.is_none_or(|name| {
        interest.names.contains(name) || (interest.is_read && is_listed_name(name))
    })
}

fn scope(interest: &Interest) -> Scope {
    // Writes are not watched in other directories, where an open log would cause an event with each line.
    if interest.is_read {
        Scope::Writes
    } else if interest.names.is_empty() {
        Scope::Itself
    } else {
        Scope::Entries
    }
}

/// Notifies `activity` of events that may concern the files.
async fn listen(queue: EventQueue, state: Arc<Mutex<WatchState>>, activity: Arc<Activity>) {
    let mut events = match queue.listen() {
        Ok(events) => events,
        Err(error) => {
            tracing::warn!(target: log_target::CLI, %error, "cannot watch files: send SIGHUP after a change");
            return;
        }
    };
    while let Some(event) = events.next().await {
        match event {
            Ok(event) if event.kind != EventKind::Lost => {
                if state.lock().record(event) {
                    activity.notify();
                }
            }
            Ok(_) | Err(_) => {
                state.lock().record_lost_events();
                activity.notify_lost_events();
                if event.is_err() {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        // The stream does not yield while events are waiting, and this thread also answers health checks.
        tokio::task::coop::consume_budget().await;
    }
}

fn warn_unwatched(error: &io::Error) {
    tracing::warn!(
        target: log_target::CLI,
        %error,
        "cannot watch all files: polling them, without noticing open writers; raise the limits of sysctl fs.inotify"
    );
}
