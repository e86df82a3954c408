//! The file of a store: creating, locking and checking it.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Seek as _};
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};

use redb::{Builder, Database, DatabaseError, StorageError};

use super::data::{RedbLimits, Tables, convert_error};
use super::lockless::Lockless;
use super::overlay::Overlay;
use crate::StoreError;

/// The first bytes of each redb file.
const MAGIC: [u8; 9] = [b'r', b'e', b'd', b'b', 0x1a, 0x0a, 0xa9, 0x0d, 0x0a];

/// The size of redb's cache, in bytes.
const CACHE_BYTES: usize = 4 << 20;

/// The suffix of a new file until it is complete.
const NEW_SUFFIX: &str = ".new";

/// A file that is locked by this process.
pub(super) struct StoreFile {
    path: PathBuf,
    file: File,
    limits: RedbLimits,
    database: Option<Database>,
}

impl StoreFile {
    /// Opens the file at `path`, or creates it.
    pub(super) fn open(path: &Path, limits: RedbLimits) -> Result<Self, StoreError> {
        for _ in 0..3 {
            match OpenOptions::new().read(true).write(true).open(path) {
                Ok(file) => return Self::open_existing(path, file, limits),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(unusable(path, &error)),
            }
            if let Some(created) = Self::create(path, limits)? {
                return Ok(created);
            }
            // Another process has created it meanwhile, or a leftover link was removed.
        }
        Err(StoreError::InUse {
            path: path.to_owned(),
        })
    }

    /// Returns the database. If it is closed, as after a failure, checks the file first.
    pub(super) fn data(&mut self) -> Result<Tables<'_>, StoreError> {
        let database = match &mut self.database {
            Some(database) => database,
            closed @ None => {
                inspect(&self.path, &self.file)?;
                closed.insert(open_database(&self.path, &self.file)?)
            }
        };
        Ok(Tables {
            database,
            path: &self.path,
            limits: self.limits,
        })
    }

    /// Closes the database, but not the file.
    pub(super) fn close_database(&mut self) {
        self.database = None;
    }

    fn new(path: &Path, file: File, limits: RedbLimits) -> Self {
        Self {
            path: path.to_owned(),
            file,
            limits,
            database: None,
        }
    }

    fn open_existing(path: &Path, file: File, limits: RedbLimits) -> Result<Self, StoreError> {
        let mut store = Self::new(path, file, limits);
        lock(path, &store.file)?;
        store.data()?;
        Ok(store)
    }

    /// Creates a store beside `path`, and links it to `path` when it is complete, so that `path`
    /// never is an incomplete store. Returns `None` if the caller must try again.
    fn create(path: &Path, limits: RedbLimits) -> Result<Option<Self>, StoreError> {
        let mut new_path = path.as_os_str().to_owned();
        new_path.push(NEW_SUFFIX);
        let new_path = PathBuf::from(new_path);
        let failed = |error: io::Error| unusable(path, &error);
        let file = mesh_os::fs::open_private(&new_path).map_err(failed)?;
        // The lock is held by the process that creates the store. An incomplete file without a lock
        // can be overwritten.
        let mut store = Self::new(path, file, limits);
        lock(path, &store.file)?;
        // The file may be a complete store: another process has just finished it, or a crash left
        // this link to a store that was then moved away.
        if path.exists() || mesh_os::fs::link_count(&store.file).map_err(failed)? > 1 {
            return match std::fs::remove_file(&new_path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(error)),
                _ => Ok(None),
            };
        }
        store.file.set_len(0).map_err(failed)?;
        store.database = Some(open_database(path, &store.file)?);
        store.data()?.initialise()?;
        store.file.sync_all().map_err(failed)?;
        match std::fs::hard_link(&new_path, path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                store.close_database();
                std::fs::remove_file(&new_path).map_err(failed)?;
                return Ok(None);
            }
            Err(error) => return Err(failed(error)),
        }
        std::fs::remove_file(&new_path).map_err(failed)?;
        let dir = match path.parent() {
            Some(dir) if !dir.as_os_str().is_empty() => dir,
            _ => Path::new("."),
        };
        mesh_os::fs::sync_dir(dir).map_err(failed)?;
        Ok(Some(store))
    }
}

impl Drop for StoreFile {
    fn drop(&mut self) {
        self.close_database();
        // Closing the file is not enough: a child process that another thread spawns shares the lock
        // until its `exec`.
        let _ = self.file.unlock();
    }
}

/// Locks the file against other processes.
fn lock(path: &Path, file: &File) -> Result<(), StoreError> {
    match file.try_lock() {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => Err(StoreError::InUse {
            path: path.to_owned(),
        }),
        Err(TryLockError::Error(error)) => Err(unusable(path, &error)),
    }
}

/// Opens the database for writing. From now on redb may change the file.
fn open_database(path: &Path, file: &File) -> Result<Database, StoreError> {
    let file = file.try_clone().map_err(|error| unusable(path, &error))?;
    Builder::new()
        .set_cache_size(CACHE_BYTES)
        .create_with_backend(Lockless::new(file))
        .map_err(|error| convert_open_error(path, error))
}

/// Checks that the file is an undamaged store, without changing it.
fn inspect(path: &Path, file: &File) -> Result<(), StoreError> {
    let corrupt = |what: &str| StoreError::corrupt(path, what);
    let failed = |error: io::Error| unusable(path, &error);
    if !file.metadata().map_err(failed)?.is_file() {
        return Err(StoreError::foreign(path, "it is not a regular file"));
    }
    let mut start = Vec::new();
    let mut reader = file.try_clone().map_err(failed)?;
    reader.rewind().map_err(failed)?;
    reader
        .take(MAGIC.len() as u64)
        .read_to_end(&mut start)
        .map_err(failed)?;
    if start.is_empty() {
        return Err(corrupt("it is empty"));
    }
    if start != MAGIC {
        return Err(StoreError::foreign(path, "it has no redb header"));
    }
    let overlay = Overlay::new(file.try_clone().map_err(failed)?).map_err(failed)?;
    // redb may panic on bytes that it has not written itself.
    std::panic::catch_unwind(AssertUnwindSafe(|| {
        let mut database = Builder::new()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(overlay)
            .map_err(|error| convert_open_error(path, error))?;
        let is_intact = database
            .check_integrity()
            .map_err(|error| convert_open_error(path, error))?;
        if !is_intact {
            return Err(corrupt("its checksums do not match"));
        }
        Tables {
            database: &database,
            path,
            limits: RedbLimits::default(),
        }
        .check()
    }))
    .unwrap_or_else(|_| Err(corrupt("its pages are inconsistent")))
}

fn convert_open_error(path: &Path, error: DatabaseError) -> StoreError {
    match error {
        DatabaseError::UpgradeRequired(version) => {
            StoreError::foreign(path, format!("it has redb format {version}"))
        }
        // The file is shorter than its header states.
        DatabaseError::Storage(StorageError::Io(error))
            if error.kind() == io::ErrorKind::UnexpectedEof =>
        {
            StoreError::corrupt(path, "it is truncated")
        }
        error @ (DatabaseError::DatabaseAlreadyOpen
        | DatabaseError::RepairAborted
        | DatabaseError::TransactionInProgress
        | DatabaseError::Storage(_)
        | _) => convert_error(path, &error.into()),
    }
}

fn unusable(path: &Path, error: &io::Error) -> StoreError {
    StoreError::unreachable(format!("cannot open {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejected_file_is_unlocked_although_its_descriptor_is_shared() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store.redb");
        std::fs::write(&path, "not a store").unwrap();
        let file = File::open(&path).unwrap();
        // As in a child process between `fork` and `exec`.
        let _inherited = file.try_clone().unwrap();
        let first = StoreFile::open_existing(&path, file, RedbLimits::default()).err();
        assert!(
            matches!(first, Some(StoreError::Foreign { .. })),
            "{first:?}"
        );
        assert_eq!(StoreFile::open(&path, RedbLimits::default()).err(), first);
    }
}
