//! Detects changes of files.
//!
//! Directories are watched in addition to the files, because editors, `mv` and mounted secrets of
//! Kubernetes replace a file or a link. An event only triggers a check; the metadata decides whether a
//! file has changed.

#[cfg_attr(not(target_os = "linux"), path = "watch/polling.rs")]
mod events;

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::events::Watcher;
use crate::clock::WallClock;

/// The time without events after which a change counts as complete: a certificate and its key are
/// written one after the other.
const QUIET: Duration = Duration::from_millis(300);

/// The longest wait for a time without events.
const SETTLE_MAX: Duration = Duration::from_secs(5);

/// The most links that are followed from one path.
const LINKS_MAX: usize = 40;

/// The most by which the timestamps of files lag behind the clock.
const TIME_LAG_NANOS: i128 = 20_000_000;

/// The metadata that identifies a version of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    device: u64,
    inode: u64,
    size: u64,
    /// Nanoseconds since 1970, like `changed`.
    modified: i128,
    /// Unlike `modified`, programs cannot set this time.
    changed: i128,
}

/// Watches files.
pub(super) struct FileWatch {
    /// `None` if inotify is not available.
    watcher: Option<Watcher>,
    /// The names of the files after all links are resolved, for the task that reads events.
    names: Arc<Mutex<BTreeSet<OsString>>>,
    /// The last known version of each file; `None` if it did not exist.
    files: Vec<(PathBuf, Option<FileVersion>)>,
    activity: Arc<Notify>,
    /// An event arrived, and the files were not checked since.
    has_activity: bool,
}

impl FileWatch {
    /// A watch that never reports a change.
    pub(super) fn idle() -> Self {
        Self {
            watcher: None,
            names: Arc::default(),
            files: Vec::new(),
            activity: Arc::default(),
            has_activity: false,
        }
    }

    /// Creates a watch without files. `runtime` reads the events.
    pub(super) fn new(runtime: &Handle) -> Self {
        let this = Self::idle();
        let watcher = match Watcher::new(runtime, this.names.clone(), this.activity.clone()) {
            Ok(watcher) => Some(watcher),
            Err(error) => {
                warn_unwatched(&error);
                None
            }
        };
        Self { watcher, ..this }
    }

    /// Replaces the watched files. They were read at `read_at`, in nanoseconds since 1970: later
    /// changes are reported. Blocks on the disk.
    pub(super) fn watch(&mut self, files: &[PathBuf], read_at: i128) {
        // Watch the files too: one that is bind-mounted alone is written through a directory elsewhere.
        let watched_paths: BTreeSet<PathBuf> = files
            .iter()
            .flat_map(|file| {
                watched_paths(file)
                    .into_iter()
                    .chain(fs::canonicalize(file).ok())
            })
            .collect();
        *self.names.lock().unwrap_or_else(PoisonError::into_inner) = files
            .iter()
            .filter_map(|file| fs::canonicalize(file).ok())
            .filter_map(|file| file.file_name().map(OsString::from))
            .collect();
        if let Some(watcher) = &mut self.watcher {
            watcher.watch(&watched_paths);
        }
        // Read the metadata after the watch has started, so that no change is lost in between.
        self.files = files
            .iter()
            .map(|file| (file.clone(), version(file)))
            .collect();
        // Ignore files with a time in the future, which were written while the clock was ahead.
        let now = i128::from(WallClock::system().unix_millis() + 1) * 1_000_000;
        let is_later = |version: &FileVersion| {
            version.changed + TIME_LAG_NANOS >= read_at && version.changed <= now
        };
        self.has_activity = self
            .files
            .iter()
            .any(|(_, version)| version.as_ref().is_some_and(is_later));
        if self.has_activity {
            for (_, version) in &mut self.files {
                *version = None;
            }
        }
    }

    /// Waits until files have changed and no event has arrived for [`QUIET`]. Cancel safe.
    pub(super) async fn changed(&mut self) {
        loop {
            if !self.has_activity {
                self.activity.notified().await;
                self.has_activity = true;
            }
            let until = Instant::now() + SETTLE_MAX;
            while Instant::now() < until
                && tokio::time::timeout(QUIET, self.activity.notified())
                    .await
                    .is_ok()
            {}
            let files = self.files.clone();
            #[expect(
                clippy::disallowed_methods,
                reason = "files may be on a slow disk, and this thread serves connections"
            )]
            let comparison = tokio::task::spawn_blocking(move || {
                files.iter().any(|(file, before)| version(file) != *before)
            });
            let has_changed = comparison.await.unwrap_or(true);
            self.has_activity = false;
            if has_changed {
                return;
            }
        }
    }
}

fn warn_unwatched(error: &io::Error) {
    tracing::warn!(
        %error,
        "cannot watch files: send SIGHUP after a change; is a limit of the system reached (sysctl fs.inotify)?"
    );
}

fn version(file: &Path) -> Option<FileVersion> {
    let metadata = fs::metadata(file).ok()?;
    let nanos = |seconds: i64, nanos: i64| i128::from(seconds) * 1_000_000_000 + i128::from(nanos);
    Some(FileVersion {
        device: metadata.dev(),
        inode: metadata.ino(),
        size: metadata.size(),
        modified: nanos(metadata.mtime(), metadata.mtime_nsec()),
        changed: nanos(metadata.ctime(), metadata.ctime_nsec()),
    })
}

/// The directories in which a change can make `path` refer to another file: its own, and those of all
/// links in the path.
fn watched_paths(path: &Path) -> BTreeSet<PathBuf> {
    let mut watched_paths = BTreeSet::new();
    let Ok(path) = std::path::absolute(path) else {
        return watched_paths;
    };
    let mut at = PathBuf::from("/");
    let mut ahead = steps(&path);
    let mut links = 0;
    while let Some(step) = ahead.pop_front() {
        if step == ".." {
            at.pop();
            continue;
        }
        let next = at.join(&step);
        match fs::read_link(&next) {
            Ok(target) if links < LINKS_MAX => {
                links += 1;
                watched_paths.insert(at.clone());
                if target.is_absolute() {
                    at = PathBuf::from("/");
                }
                let mut expanded = steps(&target);
                expanded.append(&mut ahead);
                ahead = expanded;
            }
            // The file itself, or its first missing parent.
            Ok(_) | Err(_) if ahead.is_empty() || !next.exists() => {
                watched_paths.insert(at);
                // A directory changes when a file is added or removed.
                if next.is_dir() {
                    watched_paths.insert(next);
                }
                break;
            }
            Ok(_) | Err(_) => at = next,
        }
    }
    watched_paths
}

fn steps(path: &Path) -> VecDeque<OsString> {
    path.components()
        .filter_map(|component| match component {
            Component::Normal(name) => Some(name.to_owned()),
            Component::ParentDir => Some("..".into()),
            Component::Prefix(_) | Component::RootDir | Component::CurDir => None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::Write as _;
    use std::os::unix::fs::symlink;

    use super::*;

    const SHORT_WAIT: Duration = Duration::from_millis(100);
    const LONG_WAIT: Duration = Duration::from_secs(30);

    async fn changes_within(files: &FileWatch, within: Duration) -> bool {
        tokio::time::timeout(within, files.activity.notified())
            .await
            .is_ok()
    }

    #[tokio::test]
    async fn writes_to_other_files_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("proxy.toml");
        fs::write(&config, "a").unwrap();
        let mut log = fs::File::create(dir.path().join("proxy.log")).unwrap();
        let mut files = FileWatch::new(&Handle::current());
        files.watch(std::slice::from_ref(&config), i128::MAX);
        for _ in 0..10 {
            log.write_all(b"a line\n").unwrap();
            fs::read(&config).unwrap();
        }
        assert!(!changes_within(&files, SHORT_WAIT).await);
        drop(log);
        assert!(!changes_within(&files, SHORT_WAIT).await, "another file");
        fs::write(&config, "b").unwrap();
        assert!(changes_within(&files, LONG_WAIT).await, "in place");
        while changes_within(&files, SHORT_WAIT).await {}
        let fresh = dir.path().join("fresh");
        fs::write(&fresh, "c").unwrap();
        fs::rename(&fresh, &config).unwrap();
        assert!(changes_within(&files, LONG_WAIT).await, "replaced");
    }

    /// Kubernetes mounts a secret in this way: `tls.crt` is a link through `..data`, which is replaced.
    #[test]
    fn directories_of_links_are_watched() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("secret/..1")).unwrap();
        fs::write(root.join("secret/..1/tls.crt"), "").unwrap();
        symlink("..1", root.join("secret/..data")).unwrap();
        symlink("..data/tls.crt", root.join("secret/tls.crt")).unwrap();
        symlink(root.join("secret"), root.join("current")).unwrap();
        let expected = |names: &[&str]| -> BTreeSet<PathBuf> {
            names.iter().map(|name| root.join(name)).collect()
        };
        assert_eq!(
            watched_paths(&root.join("secret/tls.crt")),
            expected(&["secret", "secret/..1"])
        );
        let mut through = expected(&["secret", "secret/..1"]);
        through.insert(root.clone());
        assert_eq!(watched_paths(&root.join("current/tls.crt")), through);
        // A missing file is detected when it is created.
        assert_eq!(
            watched_paths(&root.join("secret/new/tls.crt")),
            expected(&["secret"])
        );
        assert_eq!(
            watched_paths(&root.join("secret/../other.txt")),
            BTreeSet::from([root.clone()])
        );
        assert_eq!(
            watched_paths(&root.join("secret")),
            expected(&["", "secret"])
        );
        symlink("loop", root.join("loop")).unwrap();
        assert_eq!(watched_paths(&root.join("loop")), BTreeSet::from([root]));
    }
}
