//! Lets the admin API report whether the node has read the files that are on the disk now.
//!
//! The number of reloads cannot show that: a reload may read the files just before a change, and end just after it.

use std::fmt;
use std::sync::Arc;

use mesh_app::{ReadFiles, ReloadHandle};

use super::Reloader;
use crate::process::watch::ReadVersions;

impl Reloader {
    /// `is_complete` is false if the node has left out a part of the files, so that another reload must follow.
    pub(super) fn report_read_files(&self, node: &ReloadHandle, is_complete: bool) {
        node.set_read_files(Arc::new(LastFiles {
            versions: self.files.read_versions(),
            is_complete,
        }));
    }
}

struct LastFiles {
    versions: ReadVersions,
    is_complete: bool,
}

impl ReadFiles for LastFiles {
    fn have_changed(&self) -> bool {
        !self.is_complete || self.versions.differ_from_disk()
    }
}

impl fmt::Debug for LastFiles {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("LastFiles").finish_non_exhaustive()
    }
}
