//! Lets the admin API report whether the node has read the files that are on the disk now.
//!
//! The number of reloads cannot show that: a reload may read the files just before a change, and end just after it.

use std::fmt;
use std::sync::Arc;

use mesh_app::{ChangeCheck, ReloadHandle};

use super::Reloader;
use crate::process::watch::Baseline;

impl Reloader {
    /// `is_complete` is false if the node has left out a part of the files, so that another reload must follow.
    pub(super) fn update_change_check(&self, node: &ReloadHandle, is_complete: bool) {
        node.set_change_check(Arc::new(FileComparison {
            baseline: self.files.baseline(),
            is_complete,
        }));
    }
}

struct FileComparison {
    baseline: Baseline,
    is_complete: bool,
}

impl ChangeCheck for FileComparison {
    fn has_unread_changes(&self) -> bool {
        !self.is_complete || self.baseline.differs_from_disk()
    }
}

impl fmt::Debug for FileComparison {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("FileComparison")
            .finish_non_exhaustive()
    }
}
