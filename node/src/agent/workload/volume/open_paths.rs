//! Remembers the path of each handle of a mount.
//!
//! The developer's kernel has one size for a path, and ends each read there. So while a file is open, its path must keep
//! the size of that file, also after the workload has replaced it.

use std::path::{Path, PathBuf};

/// The longest path that is remembered, in bytes. Renaming can lengthen one without end.
const PATH_BYTES_MAX: usize = 4096;

/// Handles and their paths, in the order of opening.
#[derive(Default)]
pub(super) struct OpenPaths(Vec<(String, PathBuf)>);

impl OpenPaths {
    pub(super) fn add(&mut self, handle: String, path: &Path) {
        if path.as_os_str().len() <= PATH_BYTES_MAX {
            self.0.push((handle, path.into()));
        }
    }

    pub(super) fn close(&mut self, handle: &str) {
        self.0.retain(|(other, _)| other != handle);
    }

    /// Follows a change by the developer, of which their kernel knows.
    pub(super) fn rename(&mut self, old: &Path, new: &Path) {
        for (handle, path) in std::mem::take(&mut self.0) {
            match path.strip_prefix(old) {
                Ok(rest) => self.add(handle, &new.iter().chain(rest).collect::<PathBuf>()),
                Err(_) if path.starts_with(new) => {}
                Err(_) => self.0.push((handle, path)),
            }
        }
    }

    pub(super) fn path(&self, handle: &str) -> Option<&Path> {
        let (_, path) = self.0.iter().find(|(other, _)| other == handle)?;
        Some(path)
    }

    /// Returns the handle that was opened last at `path`.
    pub(super) fn handle(&self, path: &Path) -> Option<&str> {
        let (handle, _) = self.0.iter().rfind(|(_, other)| other == path)?;
        Some(handle)
    }
}
