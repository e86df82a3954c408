//! Triggers a check of the files at an interval, on systems without inotify.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::tasks::Tasks;

const INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Watcher {
    _timer: Tasks,
}

impl Watcher {
    pub(super) fn new(
        runtime: &Handle,
        _names: Arc<Mutex<BTreeSet<OsString>>>,
        activity: Arc<Notify>,
    ) -> io::Result<Self> {
        let mut timer = Tasks::new("watch of files");
        let ticks = async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                activity.notify_one();
            }
        };
        timer.spawn_on(ticks, runtime);
        Ok(Self { _timer: timer })
    }

    pub(super) fn watch(&mut self, _paths: &BTreeSet<PathBuf>) {}
}
