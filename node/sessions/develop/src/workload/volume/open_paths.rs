//! Remembers the path of each handle of a mount.
//!
//! With sshfs, which sessions of the last release use, the developer's kernel has one size for a path, also when the
//! workload has replaced a file that is still open. It ends each read at that size, and may pad a shorter file with
//! zeros if the size is queried during the last read.

use std::path::{Path, PathBuf};
use std::time::Duration;

use russh_sftp::protocol::SftpHandle;
use tokio::time::Instant;

/// The longest path that is remembered, in bytes. Renaming can lengthen one without end.
const PATH_BYTES_MAX: usize = 4096;

/// The pause after which a file no longer counts as being read.
pub(super) const READ_PAUSE_MAX: Duration = Duration::from_secs(2);

/// In the order of opening.
#[derive(Default)]
pub(super) struct OpenPaths(Vec<OpenPath>);

pub(super) struct OpenPath {
    pub(super) handle: SftpHandle,
    path: PathBuf,
    /// The time of the last read, unless that has reached the end of the file.
    read_at: Option<Instant>,
}

impl OpenPaths {
    pub(super) fn add(&mut self, handle: SftpHandle, path: &Path) {
        self.push(OpenPath {
            handle,
            path: path.into(),
            read_at: None,
        });
    }

    pub(super) fn record_read(&mut self, handle: &SftpHandle, is_at_end: bool) {
        if let Some(open) = self.0.iter_mut().find(|open| open.handle == *handle) {
            open.read_at = (!is_at_end).then(Instant::now);
        }
    }

    pub(super) fn close(&mut self, handle: &SftpHandle) {
        self.0.retain(|open| open.handle != *handle);
    }

    /// Follows a change by the developer, of which their kernel knows.
    pub(super) fn rename(&mut self, old: &Path, new: &Path) {
        for mut open in std::mem::take(&mut self.0) {
            match open.path.strip_prefix(old) {
                Ok(rest) => open.path = new.iter().chain(rest).collect(),
                Err(_) if open.path.starts_with(new) => continue,
                Err(_) => {}
            }
            self.push(open);
        }
    }

    pub(super) fn path(&self, handle: &SftpHandle) -> Option<&Path> {
        Some(&self.0.iter().find(|open| open.handle == *handle)?.path)
    }

    pub(super) fn last_at(&self, path: &Path) -> Option<&OpenPath> {
        self.0.iter().rfind(|open| open.path == path)
    }

    fn push(&mut self, open: OpenPath) {
        if open.path.as_os_str().len() <= PATH_BYTES_MAX {
            self.0.push(open);
        }
    }
}

impl OpenPath {
    /// Returns the size to report for the path: that of the open file while it is being read, and otherwise one that
    /// cuts neither version.
    pub(super) fn size(&self, open_size: u64, path_size: u64) -> u64 {
        if self
            .read_at
            .is_some_and(|time| time.elapsed() < READ_PAUSE_MAX)
        {
            open_size
        } else {
            open_size.max(path_size)
        }
    }
}
