//! The directory of a session, with a journal of its changes outside the namespaces.
//!
//! A session records each change before it makes it, and locks the directory while it runs. A directory whose lock is
//! free belongs to a killed session, and the next verb undoes its changes.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use mesh_api::workload::{FILE_BYTES_MAX, sha256};
use mesh_config::input::read_bounded;
use mesh_quic::random::Random;
use nix::unistd::{Uid, User};
use serde::{Deserialize, Serialize};

use super::host_names::changes::{self, HostChanges};
use super::hosts::{self, HostsFile};
use super::isolation::{Mode, home, sudo_user};
use super::{empty_dirs, export, processes, volume};

const JOURNAL: &str = "undo-journal";

/// A change outside the namespaces. Undoing it twice, or before it was made, does no harm.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Change {
    HostsBlock,
    /// The root process of the session undoes it.
    HostNames,
    VariablesFile(PathBuf),
    Directory(PathBuf),
    /// It is removed with its content.
    EmptyDir(PathBuf, empty_dirs::DirectoryId),
    /// A volume. `source` identifies it in the table of mounts.
    Mount {
        path: PathBuf,
        source: String,
    },
    /// A file of the workload. It stays if the developer has changed it.
    File {
        path: PathBuf,
        sha256: String,
    },
}

/// The locked directory of a session.
pub(super) struct SessionDir {
    pub(super) id: String,
    pub(super) path: PathBuf,
    _lock: File,
}

impl SessionDir {
    /// The caller holds [`lock_starts`].
    pub(super) fn create() -> Result<Self> {
        let root = root()?;
        let id = data_encoding::HEXLOWER.encode(&Random::system().bytes::<4>());
        let create = || -> io::Result<Self> {
            // Keeps `recover` from seeing the directory before it is locked.
            let _creating = locked(&root)?;
            let path = root.join(&id);
            DirBuilder::new().mode(0o700).create(&path)?;
            Ok(Self {
                _lock: locked(&path)?,
                path,
                id,
            })
        };
        create().with_context(|| format!("cannot create a directory in {}", root.display()))
    }

    pub(super) fn record(&self, change: &Change) -> Result<()> {
        let path = self.path.join(JOURNAL);
        let line = serde_json::to_string(change)? + "\n";
        let file = File::options().create(true).append(true).open(&path);
        file.and_then(|mut file| {
            file.write_all(line.as_bytes())
                .and_then(|()| file.sync_data())
        })
        .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the changes by which another session has created `directory`, in their order. There are none if no
    /// session has.
    pub(super) fn directory_changes_of_others(&self, directory: &Path) -> Vec<Change> {
        let sessions = fs::read_dir(self.path.join("..")).into_iter().flatten();
        for other in sessions.flatten().filter(|it| it.file_name() != *self.id) {
            let mut changes = read_changes(&other.path());
            changes.retain(|change| {
                matches!(change, Change::Directory(path) | Change::EmptyDir(path, _) if path == directory)
            });
            if !changes.is_empty() {
                changes.reverse();
                return changes;
            }
        }
        Vec::new()
    }

    /// Ends the session's commands, undoes its changes and removes the directory. Returns the files that stay. After
    /// an error, the next verb tries again.
    pub(super) async fn undo(self) -> Result<Vec<PathBuf>> {
        let changes = read_changes(&self.path);
        let shares_network = changes
            .iter()
            .any(|change| matches!(change, Change::HostsBlock | Change::HostNames));
        processes::end_commands(
            &self.id,
            if shares_network {
                Mode::Container
            } else {
                Mode::Namespace
            },
        )
        .await;
        let (mut kept, mut outcome) = (Vec::<PathBuf>::new(), Ok(()));
        for change in changes {
            let (result, path) = match change {
                Change::HostsBlock => (
                    HostsFile::lock()
                        .await
                        .and_then(|file| file.set_block(&self.id, "")),
                    hosts::PATH.into(),
                ),
                Change::HostNames => {
                    HostChanges::of(&self.id)?.wait_for_release().await;
                    continue;
                }
                Change::VariablesFile(path) => (export::remove(&path), path),
                Change::Mount { path, source } => (volume::unmount(&path, &source).await, path),
                Change::EmptyDir(path, _) if kept.iter().any(|file| file.starts_with(&path)) => {
                    continue;
                }
                Change::EmptyDir(path, id) => (empty_dirs::remove(&path, &id), path),
                Change::Directory(path) if empty_dirs::is_in_use(&path) => continue,
                Change::Directory(path) => (fs::remove_dir(&path), path),
                Change::File { path, sha256 } if is_changed(&path, &sha256) => {
                    // A file has one entry for each of its versions.
                    if !kept.contains(&path) {
                        kept.push(path);
                    }
                    continue;
                }
                Change::File { path, .. } => (fs::remove_file(&path), path),
            };
            outcome = outcome.and(cleaned(result, &path));
        }
        outcome?;
        cleaned(fs::remove_dir_all(&self.path), &self.path)?;
        Ok(kept)
    }
}

/// Undoes the changes of killed sessions, and passes errors to `warn`. Returns the directories of the running ones.
pub async fn recover(warn: impl Fn(&str)) -> Result<Vec<PathBuf>> {
    let root = root()?;
    let list = |_listing: File| fs::read_dir(&root)?.collect::<io::Result<Vec<_>>>();
    let entries = match locked(&root).and_then(list) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        other => other.with_context(|| format!("cannot read {}", root.display()))?,
    };
    let mut running = Vec::new();
    for entry in entries {
        let (id, path) = (
            entry.file_name().to_string_lossy().into_owned(),
            entry.path(),
        );
        let is_own = entry
            .metadata()
            .is_ok_and(|found| found.is_dir() && found.uid() == Uid::effective().as_raw());
        let Some(Ok(lock)) = is_own.then(|| File::open(&path)) else {
            continue;
        };
        match lock.try_lock() {
            Ok(()) => {
                if let Err(error) = (SessionDir {
                    id,
                    path,
                    _lock: lock,
                })
                .undo()
                .await
                {
                    warn(&format!("{error:#}"));
                }
            }
            Err(TryLockError::WouldBlock) => running.push(path),
            Err(TryLockError::Error(error)) => {
                warn(&format!("cannot lock {}: {error}", path.display()));
            }
        }
    }
    changes::recover(&warn).await;
    running.sort();
    Ok(running)
}

/// Locks out other starts, so that concurrent commands for one workload share a session.
pub fn lock_starts() -> Result<File> {
    let root = root()?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&root);
    created
        .and_then(|()| locked(&root.join("..")))
        .with_context(|| {
            format!(
                "cannot create {} (XDG_STATE_HOME selects another place)",
                root.display()
            )
        })
}

/// Returns the changes of a session, the latest first. An incomplete last line describes one that was not made.
fn read_changes(session: &Path) -> Vec<Change> {
    let journal = fs::read(session.join(JOURNAL)).unwrap_or_default();
    journal
        .rsplit(|byte| *byte == b'\n')
        .filter_map(|line| serde_json::from_slice(line).ok())
        .collect()
}

pub(super) fn is_changed(path: &Path, original: &str) -> bool {
    let content = read_bounded(path, FILE_BYTES_MAX as u64);
    path.exists()
        && !content.is_ok_and(|content| content.is_empty() || sha256(&content) == original)
}

fn cleaned(result: io::Result<()>, path: &Path) -> Result<()> {
    match result {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty
            ) =>
        {
            Ok(())
        }
        other => other.with_context(|| format!("cannot clean up {}", path.display())),
    }
}

fn locked(directory: &Path) -> io::Result<File> {
    let file = File::open(directory)?;
    file.lock()?;
    Ok(file)
}

fn root() -> Result<PathBuf> {
    Ok(state_directory()?.join("sessions"))
}

pub fn state_directory() -> Result<PathBuf> {
    let uid = Uid::effective();
    // `sudo -E` keeps the variables, and root must not create directories in the caller's home.
    let state = if sudo_user().is_some() {
        User::from_uid(uid)?.map(|root| root.dir.join(".local/state"))
    } else {
        let configured = std::env::var_os("XDG_STATE_HOME")
            .map(PathBuf::from)
            .filter(|path| path.is_absolute());
        configured.or_else(|| Some(home()?.join(".local/state")))
    };
    Ok(state
        .context("no directory for the state of sessions: set HOME or XDG_STATE_HOME")?
        .join("mesh"))
}
