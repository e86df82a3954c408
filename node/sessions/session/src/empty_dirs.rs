//! Gives a session a private, writable directory for each `emptyDir` of a pod.
//!
//! In a network namespace it is in memory, and only the session sees it. In a container it is an ordinary directory
//! with the mode 0700.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Result, bail, ensure};
use mesh_api::workload::{Workload, is_file_path};
use nix::libc::O_DIRECTORY;
use serde::{Deserialize, Serialize};

use super::isolation::{Isolation, Mode, sudo_user};
use super::undo_journal::{Change, SessionDir};
use super::{files, volume};

/// The most directories of a session.
const DIRECTORIES_MAX: usize = 64;

/// Removes the notices that are meant for sessions without such directories.
pub(super) fn accept(workload: &mut Workload) {
    for path in workload.empty_dirs.keys() {
        workload.withheld.remove(&path.display().to_string());
    }
}

/// Distinguishes a directory from a later one with the same path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DirectoryId {
    inode: u64,
    created: Option<SystemTime>,
}

impl DirectoryId {
    fn of(path: &Path) -> io::Result<Self> {
        let metadata = path.symlink_metadata()?;
        Ok(Self {
            inode: metadata.ino(),
            created: metadata.created().ok(),
        })
    }
}

#[derive(Default)]
pub(super) struct EmptyDirs {
    /// They stay until the session ends, because commands may use them.
    created: Vec<PathBuf>,
    /// Shared locks on the directories outside the namespaces, which keep other sessions from removing them.
    locks: Vec<File>,
    /// Each with the reason.
    pub(super) withheld: BTreeMap<PathBuf, String>,
}

impl EmptyDirs {
    /// Creates the missing directories. Call it before files and volumes are created, which may lie in them.
    pub(super) async fn update(
        &mut self,
        workload: &Workload,
        isolation: &mut Isolation,
        session: &SessionDir,
    ) {
        self.withheld
            .retain(|path, _| workload.empty_dirs.contains_key(path));
        for (path, source) in &workload.empty_dirs {
            if self.created.contains(path) || self.withheld.contains_key(path) {
                continue;
            }
            if let Err(error) = self.create(path, source, isolation, session).await {
                self.withheld.insert(path.clone(), format!("{error:#}"));
            }
        }
    }

    async fn create(
        &mut self,
        path: &Path,
        source: &Path,
        isolation: &mut Isolation,
        session: &SessionDir,
    ) -> Result<()> {
        ensure!(
            self.created.len() < DIRECTORIES_MAX,
            "a session has at most {DIRECTORIES_MAX} mounts of an emptyDir"
        );
        ensure!(is_file_path(source), "has a subPath that is not valid");
        let mode = isolation.mode();
        let place = match files::place_of_pod(path, mode) {
            Ok(place) if mode == Mode::Namespace => place,
            Err(why) if mode == Mode::Host => bail!(why),
            Err(_) if mode == Mode::Namespace && self.contains(path) => path.into(),
            // A namespace does not replace a directory such as /tmp, so it needs a real mount point there.
            Ok(_) | Err(_) => self.create_on_host(path, mode, session)?,
        };
        if let Some(namespaces) = isolation.namespaces() {
            namespaces
                .add_empty_dir(&place, source.strip_prefix("/")?)
                .await?;
        }
        self.created.push(path.into());
        Ok(())
    }

    fn contains(&self, path: &Path) -> bool {
        is_file_path(path) && self.created.iter().any(|outer| path.starts_with(outer))
    }

    /// Sessions share such a directory, and the last one removes it. A namespace only mounts on it, so any content
    /// belongs to the developer.
    fn create_on_host(&mut self, path: &Path, mode: Mode, session: &SessionDir) -> Result<PathBuf> {
        let of_others = path
            .canonicalize()
            .map(|place| session.directory_changes_of_others(&place))
            .unwrap_or_default();
        let is_shared = if mode == Mode::Namespace {
            !of_others.is_empty() && fs::read_dir(path)?.next().is_none()
        } else {
            // Other directories of a session may be the mount points of its volumes.
            (of_others.iter()).any(|change| matches!(change, Change::EmptyDir(..)))
        };
        if !is_shared {
            let place = files::place_of_pod(path, Mode::Container).map_err(anyhow::Error::msg)?;
            volume::create_directory(&place, session)?;
            fs::set_permissions(&place, Permissions::from_mode(0o700))?;
            lchown(&place, sudo_user(), None)?;
            if mode == Mode::Container {
                session.record(&Change::EmptyDir(place.clone(), DirectoryId::of(&place)?))?;
            }
        }
        let lock = open(path)?;
        lock.try_lock_shared()?;
        self.locks.push(lock);
        for change in &of_others {
            session.record(change)?;
        }
        Ok(path.canonicalize()?)
    }
}

/// Returns whether a session uses `path` as an `emptyDir`. Removing it would also detach that session's mount.
pub(super) fn is_in_use(path: &Path) -> bool {
    open(path).is_ok_and(|it| matches!(it.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Removes a directory of a container with its content, but never the files of a volume in it. It stays if it has
/// been replaced, or if another session uses it.
pub(super) fn remove(path: &Path, id: &DirectoryId) -> io::Result<()> {
    if DirectoryId::of(path)? != *id || is_in_use(path) {
        return Ok(());
    }
    // The table escapes these characters.
    let escaped = ['\\', ' ', '\t', '\n']
        .into_iter()
        .fold(path.display().to_string(), |text, character| {
            text.replace(character, &format!("\\{:03o}", u32::from(character)))
        });
    let table = fs::read("/proc/self/mounts")?;
    let table = String::from_utf8_lossy(&table);
    let mut points = table.lines().filter_map(|line| line.split(' ').nth(1));
    if let Some(point) = points.find(|point| Path::new(point).starts_with(&escaped)) {
        return Err(io::Error::other(format!("unmount {point} first")));
    }
    fs::remove_dir_all(path)
}

fn open(directory: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .custom_flags(O_DIRECTORY)
        .open(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_and_shared_directories_stay() {
        let root = tempfile::tempdir().unwrap();
        let [path, moved] = ["data", "moved"].map(|name| root.path().join(name));
        fs::create_dir_all(path.join("upload")).unwrap();
        let id = DirectoryId::of(&path).unwrap();
        fs::rename(&path, &moved).unwrap();
        fs::create_dir(&path).unwrap();
        let other_session = open(&moved).unwrap();
        other_session.lock_shared().unwrap();
        for path in [&path, &moved] {
            remove(path, &id).unwrap();
            assert!(path.exists());
        }
        other_session.unlock().unwrap();
        remove(&moved, &id).unwrap();
        assert!(!moved.exists());
    }
}
