//! `proxy.state_dir`: state that a proxy keeps across restarts. Version 1 has three files: `epoch`, a decimal number;
//! `quic.key`, the [`EndpointKeys`]; `lock`, which the running process holds.
//!
//! A proxy also starts if the directory cannot be written. Its epoch is then derived from the time, and agents take
//! longer to notice its next restart.
//!
//! A default directory also has `owner`, because another proxy or another cluster of the same name may have used it.

use std::fs::{self, File, Metadata, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use certs::Credentials;
use mesh_config::{RenewalSettings, StateOwner};
use mesh_files::atomic::{self, Durability, FileAccess};
use mesh_files::read::FileKinds;
use mesh_io::disk::run_blocking;
use mesh_io::live::Live;
use mesh_os::fs::{is_elevated, is_own, other_readers};
use mesh_quic::keys::EndpointKeys;
use rand::Rng;

use crate::log_target;

/// The state directory could not be used.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// A file or the directory could not be read or written.
    #[error("cannot use {path} in proxy.state_dir: {error}")]
    Io {
        /// The path.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// Another process uses the directory.
    #[error("another process uses {path}, which is proxy.state_dir")]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// A file has content that this program did not write.
    #[error("{path} is damaged ({why})")]
    Damaged {
        /// The path.
        path: PathBuf,
        /// What is wrong with it.
        why: &'static str,
    },
}

impl StateError {
    /// Returns what to do about the error.
    #[doc(hidden)]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Io { error, .. } => {
                let kind = error.kind();
                if matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
                    "free some space"
                } else if kind == ErrorKind::ReadOnlyFilesystem {
                    "mount it writable"
                } else if kind == ErrorKind::PermissionDenied {
                    "let the user of this process own the directory"
                } else {
                    "check the path and its file system"
                }
            }
            Self::InUse { .. } => "stop that process, or give each proxy its own directory",
            Self::Damaged { .. } => "remove the file",
        }
    }

    /// Returns whether the configuration is wrong, so that the proxy must not start.
    fn is_fatal(&self) -> bool {
        match self {
            Self::Io { error, .. } => error.kind() == ErrorKind::NotADirectory,
            Self::InUse { .. } => true,
            Self::Damaged { .. } => false,
        }
    }

    fn io(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |error| Self::Io { path, error }
    }
}

/// The state directory of a running proxy, locked while this value exists.
#[derive(Debug)]
pub struct StateDir {
    path: PathBuf,
    locks: Locks,
    keys: EndpointKeys,
    last_epoch: Option<u64>,
}

impl StateDir {
    /// Locks the directory and reads it. State that cannot be read is replaced in memory, and [`Self::store`] reports
    /// the reason.
    ///
    /// # Errors
    /// Returns an error if another process uses the directory, or if the path leads through a file.
    pub fn open(path: &Path, rng: &mut dyn Rng) -> Result<Self, StateError> {
        let mut locks = Locks::default();
        match locks.acquire(path) {
            Err(error) if error.is_fatal() => return Err(error),
            Ok(()) | Err(_) => {}
        }
        Ok(Self::read(path, locks, rng))
    }

    /// Like [`Self::open`], for the default directory of the proxy that has `credentials`. Removes the files in `records`
    /// if they are those of another proxy, or of a cluster with other authorities.
    ///
    /// # Errors
    /// Returns an error if another process uses the directory, or if this process may not write it. The proxy then runs
    /// without one.
    #[doc(hidden)]
    pub fn open_default(
        path: &Path,
        credentials: &Credentials,
        records: &[PathBuf],
        rng: &mut dyn Rng,
    ) -> Result<Self, StateError> {
        let mut locks = Locks::default();
        let claimed = locks
            .acquire(path)
            .and_then(|()| claim(path, credentials, records));
        match claimed {
            Err(StateError::Io { error, path }) if is_unavailable(&error) => {
                Err(StateError::Io { error, path })
            }
            Err(error) if error.is_fatal() => Err(error),
            // A full disk is reported by `store`, and may be freed later.
            Ok(()) | Err(_) => Ok(Self::read(path, locks, rng)),
        }
    }

    fn read(path: &Path, locks: Locks, rng: &mut dyn Rng) -> Self {
        let keys = read_keys(path).ok().flatten();
        Self {
            locks,
            keys: keys.unwrap_or_else(|| EndpointKeys::random(rng)),
            last_epoch: read_epoch(path).ok().flatten(),
            path: path.to_owned(),
        }
    }

    /// Returns the epoch that the last start stored.
    pub fn last_epoch(&self) -> Option<u64> {
        self.last_epoch
    }

    pub fn keys(&self) -> &EndpointKeys {
        &self.keys
    }

    #[doc(hidden)]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Stores the epoch of this start, and the keys if there are none. Blocks.
    ///
    /// # Errors
    /// Returns a [`StateError`]. A file with unknown content is not overwritten.
    pub fn store(&mut self, epoch: u64) -> Result<(), StateError> {
        // A file that could not be locked before may exist now.
        self.locks.acquire(&self.path)?;
        if read_keys(&self.path)?.is_none() {
            replace(&self.path.join(KEYS), &self.keys.to_bytes())?;
        }
        read_epoch(&self.path)?;
        replace(&self.path.join(EPOCH), format!("{epoch}\n").as_bytes())?;
        self.last_epoch = Some(epoch);
        Ok(())
    }
}

/// Writes the owner of a node's default directory, at the start and after each change of its authorities. A node can pass
/// through a whole rotation of the CA by reloads, and its next start must still find the directory.
///
/// `parts` selects the settings from the config of a proxy or an agent.
#[doc(hidden)]
pub async fn keep_owner<T: Send + Sync>(
    config: Arc<Live<T>>,
    parts: fn(&T) -> (&RenewalSettings, &Arc<Credentials>),
) {
    let mut changes = config.changes();
    let mut written = None;
    loop {
        let Some(wanted) = wanted_owner(&config, parts) else {
            return;
        };
        if written.as_ref() != Some(&wanted) {
            let (directory, owner) = wanted.clone();
            let write = move || write_owner(&directory, &owner);
            let result = run_blocking(&wanted.0, write).await.flatten();
            match result {
                Ok(()) => written = Some(wanted),
                // The same error prevents saving the state itself, which reports it.
                Err(error) => {
                    tracing::debug!(target: log_target::IO, %error, "cannot write the owner of the default state directory");
                }
            }
        }
        changes.changed().await;
    }
}

/// Returns the default directory and its owner, if it needs one.
fn wanted_owner<T>(
    config: &Live<T>,
    parts: fn(&T) -> (&RenewalSettings, &Arc<Credentials>),
) -> Option<(PathBuf, StateOwner)> {
    let config = config.now();
    let (renewal, credentials) = parts(&config);
    let default = renewal.default_state.as_ref()?;
    default
        .needs_owner
        .then(|| (default.path.clone(), StateOwner::of(credentials)))
}

fn write_owner(directory: &Path, owner: &StateOwner) -> io::Result<()> {
    let path = directory.join(StateOwner::FILE_NAME);
    let text = owner.to_text();
    if read_bounded(&path).is_ok_and(|previous| previous == text.as_bytes()) {
        return Ok(());
    }
    if !directory.exists() {
        mesh_os::fs::create_private_dir_all(directory)?;
    }
    write_private(&path, text.as_bytes())
}

const KEYS: &str = "quic.key";
const EPOCH: &str = "epoch";
const LOCK: &str = "lock";

/// Whether an error shows that this process has no such place to write, unlike a full or damaged disk.
pub(crate) fn is_unavailable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ReadOnlyFilesystem
            | ErrorKind::PermissionDenied
            | ErrorKind::NotADirectory
            | ErrorKind::NotFound
    )
}

/// Writes the [`StateOwner`]. First removes `records` if the file names another one.
fn claim(
    directory: &Path,
    credentials: &Credentials,
    records: &[PathBuf],
) -> Result<(), StateError> {
    let path = directory.join(StateOwner::FILE_NAME);
    let owner = StateOwner::of(credentials);
    if let Some(previous) = read(&path)? {
        let is_same = owner.is_named_in(&previous);
        for record in records.iter().filter(|record| !is_same && record.exists()) {
            fs::remove_file(record).map_err(StateError::io(record))?;
        }
    }
    replace(&path, owner.to_text().as_bytes())
}

/// Locks that keep other processes out of the directory.
#[derive(Debug, Default)]
struct Locks {
    /// If the lock file cannot be created, this lock is sufficient among processes of this version.
    directory: Option<File>,
    /// The lock that all versions use.
    file: Option<File>,
}

impl Locks {
    /// Takes the locks that are not held yet. Creates the directory if it is missing.
    fn acquire(&mut self, path: &Path) -> Result<(), StateError> {
        if !path.exists() {
            mesh_os::fs::create_private_dir_all(path).map_err(StateError::io(path))?;
        }
        let in_use = || StateError::InUse {
            path: path.to_owned(),
        };
        if self.directory.is_none() {
            let directory = File::open(path).map_err(StateError::io(path))?;
            match directory.try_lock() {
                Ok(()) => self.directory = Some(directory),
                Err(TryLockError::WouldBlock) => return Err(in_use()),
                // Some network file systems do not support locks on directories.
                Err(TryLockError::Error(_)) => {}
            }
        }
        if self.file.is_none() {
            let path = path.join(LOCK);
            if let Some(owner) = state_owner(&path)
                && let Ok(new) = mesh_os::fs::create_private(&path)
            {
                mesh_os::fs::copy_owner(&new, &owner);
            }
            let file = mesh_os::fs::open_lock_file(&path).map_err(StateError::io(&path))?;
            match file.try_lock() {
                Ok(()) => self.file = Some(file),
                Err(TryLockError::WouldBlock) => return Err(in_use()),
                Err(TryLockError::Error(error)) => return Err(StateError::io(&path)(error)),
            }
        }
        Ok(())
    }
}

fn read_keys(directory: &Path) -> Result<Option<EndpointKeys>, StateError> {
    let path = directory.join(KEYS);
    let Some(bytes) = read(&path)? else {
        return Ok(None);
    };
    match bytes.as_slice().try_into() {
        Ok(bytes) => Ok(Some(EndpointKeys::from_bytes(bytes))),
        Err(_) => Err(StateError::Damaged {
            path,
            why: "not 136 bytes long",
        }),
    }
}

fn read_epoch(directory: &Path) -> Result<Option<u64>, StateError> {
    let path = directory.join(EPOCH);
    let Some(bytes) = read(&path)? else {
        return Ok(None);
    };
    let text = str::from_utf8(&bytes).unwrap_or_default();
    match text.trim().parse() {
        Ok(epoch) => Ok(Some(epoch)),
        Err(_) => Err(StateError::Damaged {
            path,
            why: "not a number",
        }),
    }
}

/// Reads a file. Returns `None` if it is missing, empty or all zeros, as after a power failure or with a full disk:
/// keys of zeros would be publicly known.
fn read(path: &Path) -> Result<Option<Vec<u8>>, StateError> {
    match read_bounded(path) {
        Ok(bytes) => Ok(Some(bytes).filter(|bytes| bytes.iter().any(|byte| *byte != 0))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StateError::io(path)(error)),
    }
}

/// Reads a file of the state directory.
pub fn read_bounded(path: &Path) -> std::io::Result<Vec<u8>> {
    const FILE_BYTES_MAX: u64 = 1 << 20;
    Ok(mesh_files::read::read_file(
        path,
        FILE_BYTES_MAX,
        FileKinds::Regular,
    )?)
}

/// Replaces a file atomically: after a crash or an error, it has its previous content.
pub fn replace(path: &Path, content: &[u8]) -> Result<(), StateError> {
    // The temporary file of versions up to 0.2.0.
    if let Err(error) = fs::remove_file(path.with_extension("new"))
        && error.kind() != ErrorKind::NotFound
    {
        return Err(StateError::io(path)(error));
    }
    write_private(path, content).map_err(StateError::io(path))
}

/// Writes a file in the state directory of a proxy or an agent atomically.
pub(crate) fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    atomic::remove_unfinished(path);
    let owner = state_owner(path);
    let access = owner
        .as_ref()
        .map_or(FileAccess::Private, FileAccess::PrivateToOwnerOf);
    atomic::write(path, content, access, Durability::Full)
}

/// Returns the metadata with the owner for a state file: that of the previous file, or else that of a private directory.
/// A run as root would otherwise leave a file that the account of the service cannot read.
fn state_owner(path: &Path) -> Option<Metadata> {
    // A filter of system calls may end a service that tries to change an owner.
    if !is_elevated() {
        return None;
    }
    let previous = path.symlink_metadata().ok().filter(Metadata::is_file);
    previous
        .or_else(|| {
            let directory = path.with_file_name(".");
            let is_private = matches!(other_readers(&directory), Ok(None));
            directory.metadata().ok().filter(|_| is_private)
        })
        .filter(|it| !is_own(it))
}

#[cfg(test)]
mod tests {
    use mesh_quic::random::Random;

    use super::*;

    fn open(path: &Path) -> StateDir {
        StateDir::open(path, &mut Random::system().generator()).unwrap()
    }

    fn fail(path: &Path) -> String {
        let opened = StateDir::open(path, &mut Random::system().generator());
        opened.unwrap_err().to_string()
    }

    #[test]
    fn epoch_and_keys_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new").join("state");
        let mut first = open(&path);
        assert_eq!(first.last_epoch(), None);
        first.store(41).unwrap();
        first.store(42).unwrap();
        assert!(fail(&path).contains("another process uses"));
        let keys = first.keys().to_bytes();
        drop(first);
        let second = open(&path);
        assert_eq!(second.last_epoch(), Some(42));
        assert_eq!(second.keys().to_bytes(), keys);
        // The format that the first release reads.
        assert_eq!(fs::read_to_string(path.join("epoch")).unwrap(), "42\n");
        assert_eq!(fs::read(path.join("quic.key")).unwrap(), keys);
        let names = fs::read_dir(&path).unwrap();
        assert_eq!(names.count(), 3, "and `lock`");
    }

    #[test]
    fn temporary_files_of_all_versions_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let left = ["quic.new", ".tmp.quic.key.Abc123"].map(|name| dir.path().join(name));
        for path in &left {
            fs::write(path, "a key").unwrap();
        }
        open(dir.path()).store(1).unwrap();
        assert!(!left.iter().any(|path| path.exists()));
    }

    #[test]
    fn a_directory_of_another_version_is_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let lock = File::create(dir.path().join("lock")).unwrap();
        lock.try_lock().unwrap();
        assert!(fail(dir.path()).contains("another process uses"));
    }

    #[test]
    fn a_path_through_a_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        for path in [file.clone(), file.join("state")] {
            let error = fail(&path);
            assert!(
                error.contains("proxy.state_dir: Not a directory"),
                "{error}"
            );
        }
    }

    #[test]
    fn empty_and_zeroed_files_are_replaced() {
        for length in [0, 136] {
            let dir = tempfile::tempdir().unwrap();
            for name in ["epoch", "quic.key"] {
                fs::write(dir.path().join(name), vec![0; length]).unwrap();
            }
            let mut state = open(dir.path());
            assert_eq!(state.last_epoch(), None);
            assert_ne!(state.keys().to_bytes(), [0; 136]);
            state.store(7).unwrap();
            let keys = state.keys().to_bytes();
            drop(state);
            let state = open(dir.path());
            assert_eq!(state.last_epoch(), Some(7));
            assert_eq!(state.keys().to_bytes(), keys);
        }
    }

    #[test]
    fn unknown_contents_are_reported_and_left_alone() {
        for (name, content, problem) in [
            ("epoch", "seven", "epoch is damaged (not a number)"),
            (
                "quic.key",
                "short",
                "quic.key is damaged (not 136 bytes long)",
            ),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join(name);
            fs::write(&path, content).unwrap();
            let mut state = open(dir.path());
            let error = state.store(7).unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
            fs::remove_file(&path).unwrap();
            state.store(7).unwrap();
        }
    }

    #[test]
    fn keys_are_used_when_nothing_can_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let mut state = open(dir.path());
        state.store(7).unwrap();
        let keys = state.keys().to_bytes();
        drop(state);
        // Makes the write fail, even for root.
        let obstacle = dir.path().join("epoch.new");
        fs::create_dir(&obstacle).unwrap();
        let mut state = open(dir.path());
        assert_eq!(state.last_epoch(), Some(7));
        assert_eq!(state.keys().to_bytes(), keys);
        let error = state.store(8).unwrap_err().to_string();
        assert!(error.contains("/epoch in proxy.state_dir"), "{error}");
        assert_eq!(state.last_epoch(), Some(7));
        fs::remove_dir(&obstacle).unwrap();
        state.store(8).unwrap();
        assert_eq!(state.last_epoch(), Some(8));
    }
}
