//! A file for redb that offers it no locks.
//!
//! The store holds its own lock while it creates, checks and uses a file. redb's [`FileBackend`] would release that lock
//! when it tests for other users.

use std::fs::File;

use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

#[derive(Debug)]
pub(super) struct Lockless(FileBackend);

impl Lockless {
    pub(super) fn new(file: File) -> Self {
        Self(FileBackend::new(file))
    }
}

impl StorageBackend for Lockless {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.write(offset, data)
    }
}
