//! Replaces inotify on other systems: there are no events, so the files are polled.

use std::path::PathBuf;
use std::sync::Arc;

use mesh_proto::sorted::SortedSet;
use tokio::runtime::Handle;

use super::{Activity, Coverage};

pub(super) struct Watcher;

#[expect(clippy::unused_self, reason = "the interface is that of inotify")]
impl Watcher {
    pub(super) fn new(_runtime: &Handle, _activity: Arc<Activity>) -> Option<Self> {
        None
    }

    pub(super) fn watch(&self, _files: &SortedSet<PathBuf>) -> Coverage {
        Coverage::Partial
    }

    pub(super) fn open_inodes(&self) -> SortedSet<(u64, u64)> {
        SortedSet::new()
    }
}
