//! Keeps a JSON file of `proxy.state_dir` equal to a value in memory.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use mesh_core::link::quic::state_dir;
use mesh_io::changes::Changes;
use mesh_io::disk::write_in_time;
use serde::Serialize;

pub(crate) struct StateFile {
    pub(crate) path: PathBuf,
    /// How long changes are collected before a write.
    pub(crate) write_delay: Duration,
    pub(crate) retry_interval: Duration,
}

impl StateFile {
    /// Writes `content` after each change, and retries after a failure. `report` gets the first error of a series, and
    /// `None` at its end. Never completes.
    pub(crate) async fn maintain<T: Serialize + Send + 'static>(
        self,
        changes: &Changes,
        content: impl Fn() -> T,
        report: impl Fn(Option<&io::Error>),
    ) {
        let (mut watcher, mut stored, mut has_failed) = (changes.watch(), 0, false);
        loop {
            while changes.version() == stored {
                watcher.changed().await;
            }
            tokio::time::sleep(if has_failed {
                self.retry_interval
            } else {
                self.write_delay
            })
            .await;
            let version = changes.version();
            let (file, content) = (self.path.clone(), content());
            let write = move || {
                state_dir::replace(&file, &serde_json::to_vec_pretty(&content)?)
                    .map_err(io::Error::other)
            };
            let error = write_in_time(&self.path, write).await.err();
            if std::mem::replace(&mut has_failed, error.is_some()) != error.is_some() {
                report(error.as_ref());
            }
            if !has_failed {
                stored = version;
            }
        }
    }
}
