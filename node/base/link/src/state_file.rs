//! Keeps a file of a node's state directory equal to a value in memory.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_io::changes::Changes;
use mesh_io::disk::write_in_time;
use mesh_io::tasks::sleep_until;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::quic::state_dir;

/// Writes a file after each change of its value, and retries after a failure.
///
/// The value in memory always applies, so a full or hung disk delays nothing but the file.
#[derive(Debug)]
pub struct StateFileWriter {
    pub path: PathBuf,
    /// How long changes are collected before a write.
    pub write_delay: Duration,
    pub retry_interval: Duration,
    /// The time after a write at which the file is written again without a change.
    pub refresh_interval: Option<Duration>,
    /// The version of the changes that the file has at the start.
    pub stored_version: u64,
}

impl StateFileWriter {
    /// Creates one that writes at once, and only after changes.
    pub fn new(path: PathBuf, retry_interval: Duration) -> Self {
        Self {
            path,
            write_delay: Duration::ZERO,
            retry_interval,
            refresh_interval: None,
            stored_version: 0,
        }
    }

    /// Never completes.
    ///
    /// `write` runs on a thread for blocking work. It writes the current value, and returns the pause before the next
    /// write. `report` gets the first error of a series, and `None` at its end.
    pub async fn maintain(
        mut self,
        changes: &Changes,
        write: impl FnOnce(&Path) -> io::Result<Duration> + Clone + Send + 'static,
        report: impl Fn(Option<&io::Error>),
    ) {
        let mut watcher = changes.watch();
        let mut refresh_at = None;
        let mut is_failing = false;
        loop {
            while !is_failing && changes.version() == self.stored_version {
                tokio::select! {
                    biased;
                    () = watcher.changed() => {}
                    () = sleep_until(refresh_at) => break,
                }
            }
            sleep(self.write_delay).await;
            let version = changes.version();
            let path = self.path.clone();
            let write = write.clone();
            let result = write_in_time(&self.path, move || write(&path)).await;
            if std::mem::replace(&mut is_failing, result.is_err()) != result.is_err() {
                report(result.as_ref().err());
            }
            if result.is_ok() {
                self.stored_version = version;
                refresh_at = self
                    .refresh_interval
                    .map(|interval| Instant::now() + interval);
            }
            sleep(result.unwrap_or(self.retry_interval)).await;
        }
    }
}

/// A `write` for [`StateFileWriter::maintain`] that stores `value` as readable JSON, and needs no pause.
///
/// # Errors
/// Returns an error if the file cannot be replaced. It then has its previous content.
pub fn write_json(path: &Path, value: &impl Serialize) -> io::Result<Duration> {
    state_dir::replace(path, &serde_json::to_vec_pretty(value)?).map_err(io::Error::other)?;
    Ok(Duration::ZERO)
}
