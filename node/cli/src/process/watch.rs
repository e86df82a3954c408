//! Detects changes of files, and whether they are complete.
//!
//! An event only triggers a scan; the metadata decides whether a file has changed. A change is *settled* when no
//! writer has the file open, and scans have found the same metadata for a while.

mod events;
mod paths;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_config::{is_listed_name, list_included};
use mesh_io::clock::WallClock;
use mesh_io::disk;
use mesh_io::tasks::Blocking;
use mesh_io::tasks::sleep_until;
use mesh_os::fs::FileStatus;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::events::Watcher;
use crate::log_target;

/// The time without a change after which a file is settled: a certificate and its key are written one after the
/// other. Also the shortest time between two scans.
const QUIET: Duration = Duration::from_millis(300);

/// The same after a file has appeared, because more may follow, and for files that are polled.
const QUIET_AFTER_ADDITION: Duration = Duration::from_secs(1);

/// The same after a file was removed or emptied, because it may be about to return, and after lost events.
const QUIET_AFTER_LOSS: Duration = Duration::from_secs(5);

/// How long a loss or an addition extends that time. A file that is rewritten every few seconds would otherwise never settle.
const EXTENSION_MAX: Duration = Duration::from_secs(10);

/// The time between scans if events do not report every change.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The most by which the timestamps of files lag behind the clock.
const TIME_LAG_NANOS: i128 = 20_000_000;

/// The metadata that identifies a version of a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct FileVersion {
    status: FileStatus,
    /// A writer has the file open.
    is_open: bool,
}

/// The watched files that exist, with the config files of watched directories.
type Versions = BTreeMap<PathBuf, FileVersion>;

/// Notifies the [`FileWatch`] of new events.
#[derive(Default)]
struct Activity {
    wake: Notify,
    has_events: AtomicBool,
    has_lost_events: AtomicBool,
}

impl Activity {
    fn notify(&self) {
        self.has_events.store(true, Ordering::SeqCst);
        self.wake.notify_one();
    }

    fn notify_lost_events(&self) {
        self.has_lost_events.store(true, Ordering::SeqCst);
        self.notify();
    }
}

/// Reads the metadata of the files. Its methods block on the disk, but a file that hangs counts as unchanged.
#[derive(Clone)]
pub(crate) struct Scanner {
    /// `None` if the system reports no events.
    watcher: Option<Arc<Watcher>>,
    activity: Arc<Activity>,
    files: Arc<BTreeSet<PathBuf>>,
    /// The result of the last scan.
    versions: Arc<Versions>,
    coverage: Coverage,
    poll_interval: Duration,
}

/// Which changes of the files cause events.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    All,
    /// Not all, so the files are polled.
    Partial,
    /// The same because a disk hangs, so each scan also tries to add the missing watches.
    Interrupted,
}

/// The state of the files at one time.
pub(crate) struct Scan {
    scanner: Scanner,
    versions: Versions,
    started: Instant,
}

impl Scanner {
    /// Creates a scanner without files. `runtime` reads the events.
    pub(crate) fn new(runtime: &Handle) -> Self {
        let polling = Self::polling(POLL_INTERVAL);
        Self {
            watcher: Watcher::new(runtime, polling.activity.clone()).map(Arc::new),
            ..polling
        }
    }

    /// Creates a scanner that uses no events.
    pub(crate) fn polling(poll_interval: Duration) -> Self {
        Self {
            watcher: None,
            activity: Arc::default(),
            files: Arc::default(),
            versions: Arc::default(),
            coverage: Coverage::Partial,
            poll_interval,
        }
    }

    /// Replaces the watched files, and scans them.
    pub(crate) fn watch(mut self, files: &[PathBuf]) -> Scan {
        self.files = Arc::new(files.iter().cloned().collect());
        self.activity.has_events.store(true, Ordering::SeqCst);
        self.scan()
    }

    /// Adds to the watched files, and scans them.
    pub(crate) fn watch_also(self, files: &[PathBuf]) -> Scan {
        let all: Vec<PathBuf> = self.files.iter().chain(files).cloned().collect();
        self.watch(&all)
    }

    fn is_polled(&self) -> bool {
        self.coverage != Coverage::All
    }

    /// Whether a scan finds `file` if it exists.
    fn covers(&self, file: &Path) -> bool {
        let is_watched = |path: &Path| self.files.contains(path);
        is_watched(file)
            || (file.parent().is_some_and(is_watched)
                && file.file_name().is_some_and(is_listed_name))
    }

    fn scan(mut self) -> Scan {
        let started = Instant::now();
        // The watches come first, so that no change is lost in between.
        let has_events = self.activity.has_events.swap(false, Ordering::SeqCst);
        if (has_events || self.coverage == Coverage::Interrupted)
            && let Some(watcher) = &self.watcher
        {
            self.coverage = watcher.watch(&self.files);
        }
        let mut versions = Versions::new();
        let mut listed =
            self.add_versions(&Vec::from_iter(self.files.iter().cloned()), &mut versions);
        listed.retain(|file| !self.files.contains(file));
        self.add_versions(&listed, &mut versions);
        if let Some(watcher) = &self.watcher {
            let open = watcher.open_files();
            for version in versions.values_mut() {
                version.is_open = open.contains(&version.status.id);
            }
        }
        self.versions = Arc::new(versions.clone());
        Scan {
            scanner: self,
            versions,
            started,
        }
    }

    /// Adds the versions of `paths`, and returns the config files of those that are directories.
    fn add_versions(&mut self, paths: &[PathBuf], versions: &mut Versions) -> Vec<PathBuf> {
        let mut listed = Vec::new();
        let mut hung = BTreeSet::new();
        for (path, examined) in paths.iter().zip(disk::try_each(paths, examine)) {
            let (version, files) = examined.unwrap_or_else(|| {
                hung.insert(path.as_path());
                (self.versions.get(path).copied(), Vec::new())
            });
            // Only a watched directory counts, not one inside it.
            if self.files.contains(path)
                || version.is_some_and(|version| !version.status.is_directory)
            {
                versions.extend(version.map(|version| (path.clone(), version)));
                listed.extend(files);
            }
        }
        if !hung.is_empty() {
            // The event of a change may have been used up by this scan.
            self.coverage = Coverage::Interrupted;
        }
        let was_listed =
            |file: &&PathBuf| file.parent().is_some_and(|parent| hung.contains(parent));
        listed.extend(self.versions.keys().filter(was_listed).cloned());
        listed
    }
}

/// The versions of the files at a read. Any thread can compare them with the disk, without disturbing the [`FileWatch`].
pub(crate) struct Baseline {
    scanner: Scanner,
    versions: Versions,
}

impl Baseline {
    /// Scans the files, so that it also finds a change whose event has not arrived yet. It blocks on the disk. A file that
    /// hangs may have changed, so it counts as different.
    pub(crate) fn differs_from_disk(&self) -> bool {
        let scan = self.scanner.clone().scan();
        if scan.scanner.coverage == Coverage::Interrupted {
            return true;
        }
        let on_disk = scan.versions;
        // Only a scanner with events knows which files are open.
        let status = |versions: &Versions, file| versions.get(file).map(|version| version.status);
        differing(&self.versions, &on_disk)
            .any(|file| status(&self.versions, file) != status(&on_disk, file))
    }
}

/// Compares scans with each other, and with the files as they were last read.
pub(crate) struct FileWatch {
    latest: Scan,
    scanning: Option<Blocking<Scan>>,
    /// The versions at the last read.
    read: Versions,
    /// The versions at the last read that found all files settled.
    settled: Versions,
    /// When a scan last found each file changed, since that read.
    changes: BTreeMap<PathBuf, Instant>,
    /// When events were last lost, since that read.
    events_lost_at: Option<Instant>,
}

impl FileWatch {
    /// Starts with files that were read at `read_at`, in nanoseconds since 1970, before they were watched.
    pub(crate) fn new(scan: Scan, read_at: i128) -> Self {
        let mut this = Self {
            latest: Scan {
                scanner: Scanner {
                    files: Arc::default(),
                    ..scan.scanner.clone()
                },
                versions: Versions::new(),
                started: scan.started,
            },
            scanning: None,
            read: Versions::new(),
            settled: Versions::new(),
            changes: BTreeMap::new(),
            events_lost_at: None,
        };
        let changed = this.changed_during_read(&scan, read_at);
        this.record_read(scan, &changed, true);
        this
    }

    pub(crate) fn scanner(&self) -> Scanner {
        self.latest.scanner.clone()
    }

    pub(crate) fn baseline(&self) -> Baseline {
        Baseline {
            scanner: Scanner {
                watcher: None,
                activity: Arc::default(),
                coverage: Coverage::Partial,
                ..self.scanner()
            },
            versions: self.read.clone(),
        }
    }

    /// Waits until another scan is useful; `is_waiting` means that the caller waits for files to settle. Cancel safe.
    pub(crate) async fn scan_due(&self, is_waiting: bool) {
        if self.scanning.is_some() {
            return;
        }
        let Scan {
            scanner, started, ..
        } = &self.latest;
        tokio::time::sleep_until(*started + QUIET).await;
        let is_recent = |at: &Instant| *started < *at + QUIET_AFTER_LOSS;
        if is_waiting || self.changes.values().any(is_recent) {
            return;
        }
        // A file also stops counting as open without an event.
        let polls = scanner.is_polled() || self.open_files().next().is_some();
        while !scanner.activity.has_events.load(Ordering::SeqCst) {
            tokio::select! {
                biased;
                () = scanner.activity.wake.notified() => {}
                () = sleep_until(polls.then_some(*started + scanner.poll_interval)) => return,
            }
        }
    }

    /// Scans the files, or continues a cancelled scan.
    pub(crate) async fn scan(&mut self) {
        let scanner = self.scanner();
        #[expect(
            clippy::disallowed_methods,
            reason = "files may be on a slow disk, and this thread serves connections"
        )]
        let scanning = self
            .scanning
            .get_or_insert_with(|| mesh_io::tasks::spawn_blocking(|| scanner.scan()));
        let scan = scanning.await;
        self.scanning = None;
        match scan {
            Ok(scan) => self.record_scan(scan),
            Err(error) => {
                tracing::error!(target: log_target::CLI, %error, "examining the files of the config failed");
                self.latest.started = Instant::now();
            }
        }
    }

    /// Waits until files have changed and are settled. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        while !self.has_changed() || !self.unsettled(false).is_empty() {
            self.scan_due(false).await;
            self.scan().await;
        }
    }

    /// Whether the latest scan differs from the last read.
    pub(crate) fn has_changed(&self) -> bool {
        self.latest.versions != self.read
    }

    /// Whether `file` is different in the latest scan and the last read.
    pub(crate) fn has_file_changed(&self, file: &Path) -> bool {
        self.latest.versions.get(file) != self.read.get(file)
    }

    pub(crate) fn version(&self, file: &Path) -> Option<FileVersion> {
        self.latest.versions.get(file).copied()
    }

    /// The files that a writer has open.
    pub(crate) fn open_files(&self) -> impl Iterator<Item = &PathBuf> {
        let versions = self.latest.versions.iter();
        versions.filter_map(|(file, version)| version.is_open.then_some(file))
    }

    /// The files that may be incomplete, sorted. If `is_requested`, an operator has declared the set of files complete.
    pub(crate) fn unsettled(&self, is_requested: bool) -> Vec<PathBuf> {
        let quiet = if is_requested { QUIET } else { self.quiet() };
        let changes = self.changes.iter();
        let recent = changes.filter(|(_, at)| self.latest.started < **at + quiet);
        let recent = recent.map(|(file, _)| file);
        let mut files: Vec<PathBuf> = recent.chain(self.open_files()).cloned().collect();
        files.sort();
        files.dedup();
        files
    }

    fn quiet(&self) -> Duration {
        let size =
            |versions: &Versions, file| versions.get(file).map_or(0, |version| version.status.size);
        let is_lost =
            |file| size(&self.settled, file) > 0 && size(&self.latest.versions, file) == 0;
        let is_added = |file| !self.settled.contains_key(file);
        let is_recent = |at: &Instant| self.latest.started < *at + EXTENSION_MAX;
        let recent = || {
            let changes = self.changes.iter();
            changes.filter_map(|(file, at)| is_recent(at).then_some(file))
        };
        if self.events_lost_at.as_ref().is_some_and(is_recent) || recent().any(is_lost) {
            QUIET_AFTER_LOSS
        } else if self.latest.scanner.is_polled() || recent().any(is_added) {
            QUIET_AFTER_ADDITION
        } else {
            QUIET
        }
    }

    /// Returns the files that have changed between the latest scan and `after`, which followed a read that started at
    /// `read_at`. The read may have seen them incomplete.
    pub(crate) fn changed_during_read(&self, after: &Scan, read_at: i128) -> Vec<PathBuf> {
        // Ignore times in the future, of files that were written while the clock was ahead.
        let now = i128::from(WallClock::system().unix_millis() + 1) * 1_000_000;
        let has_changed = |file: &&PathBuf| match (self.version(file), after.versions.get(*file)) {
            // The config names this file for the first time.
            (None, Some(new)) if !self.latest.scanner.covers(file) => {
                new.is_open
                    || (new.status.changed + TIME_LAG_NANOS >= read_at && new.status.changed <= now)
            }
            // It was removed, unless the config no longer names it.
            (Some(_), None) => after.scanner.covers(file),
            (old, new) => old.as_ref() != new,
        };
        differing(&self.latest.versions, &after.versions)
            .filter(has_changed)
            .cloned()
            .collect()
    }

    /// Records a read that was used, and the scan after it. The files in `changed` are due to be read again.
    pub(crate) fn record_read(&mut self, after: Scan, changed: &[PathBuf], was_settled: bool) {
        self.read.clone_from(&after.versions);
        if was_settled {
            self.settled.clone_from(&after.versions);
            self.changes.clear();
            self.events_lost_at = None;
        }
        for file in changed {
            self.read.insert(file.clone(), FileVersion::default());
            self.changes.insert(file.clone(), Instant::now());
        }
        self.latest = after;
    }

    /// Records a scan, also that after a read which was discarded.
    pub(crate) fn record_scan(&mut self, scan: Scan) {
        let activity = &scan.scanner.activity;
        let has_lost_events = activity.has_lost_events.swap(false, Ordering::SeqCst);
        let now = Instant::now();
        for file in differing(&self.latest.versions, &scan.versions) {
            self.changes.insert(file.clone(), now);
            // Without events, the watches do not follow a replaced file.
            if scan.scanner.is_polled() {
                activity.has_events.store(true, Ordering::SeqCst);
            }
        }
        // Files that came and went would otherwise accumulate while no read happens.
        self.changes.retain(|file, at| {
            now < *at + QUIET_AFTER_LOSS
                || scan.versions.contains_key(file)
                || self.settled.contains_key(file)
        });
        if has_lost_events && !self.changes.is_empty() {
            self.events_lost_at = Some(now);
        }
        self.latest = scan;
    }
}

/// The files that have different versions, or only one.
fn differing<'v>(old: &'v Versions, new: &'v Versions) -> impl Iterator<Item = &'v PathBuf> {
    let changed = old
        .iter()
        .filter(|(file, version)| new.get(*file) != Some(version));
    let added = new.keys().filter(|file| !old.contains_key(*file));
    changed.map(|(file, _)| file).chain(added)
}

/// Returns the version of `path` if it exists, and its config files if it is a directory.
fn examine(path: &Path) -> (Option<FileVersion>, Vec<PathBuf>) {
    let Ok(mut status) = mesh_os::fs::status(path) else {
        return (None, Vec::new());
    };
    let mut files = Vec::new();
    if status.is_directory {
        // The times of a directory also change with temporary files.
        (status.size, status.modified, status.changed) = (0, 0, 0);
        let listing = list_included(path).unwrap_or_default();
        files = [listing.included, listing.unread].concat();
    }
    let version = FileVersion {
        status,
        is_open: false,
    };
    (Some(version), files)
}
