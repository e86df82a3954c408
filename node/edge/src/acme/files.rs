//! Reads and writes the files of ACME. Contents that cannot be written stay in memory.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use mesh_io::disk::run_blocking;
use mesh_link::quic::state_dir;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::log_target;

/// The most entries that are read from a directory.
const LISTED_MAX: usize = 100_000;

#[derive(Default)]
pub(super) struct StateFiles {
    /// The files that must still be written, or removed if they have no content.
    unsaved: BTreeMap<PathBuf, Option<Vec<u8>>>,
    /// The cause, if the last [`Self::save`] failed.
    pub(super) error: Option<String>,
}

impl StateFiles {
    /// Returns the queued content, or else the stored one.
    pub(super) async fn read<T: DeserializeOwned>(&self, path: &Path) -> Option<T> {
        match self.unsaved.get(path) {
            Some(content) => serde_json::from_slice(content.as_ref()?).ok(),
            None => read(path).await,
        }
    }

    pub(super) fn queue(&mut self, path: PathBuf, content: Option<&impl Serialize>) {
        // Strings and numbers can always be serialized.
        if let Ok(json) = content.map(serde_json::to_vec_pretty).transpose() {
            self.unsaved.insert(path, json);
        }
    }

    /// Writes the queued files in the order of their paths. After a failure, it removes no file of that directory:
    /// with a full disk, `order.json` must outlast the attempts to write `certificate.json`.
    pub(super) async fn save(&mut self) {
        let (mut failure, mut failed_directory) = (None, None);
        for (path, content) in std::mem::take(&mut self.unsaved) {
            if content.is_some() || path.parent() != failed_directory.as_deref() {
                let Err(error) = write(path.clone(), content.clone()).await else {
                    continue;
                };
                failure = Some(format!("{error:#}"));
                failed_directory = path.parent().map(Path::to_owned);
            }
            self.unsaved.insert(path, content);
        }
        if let (Some(error), None) = (&failure, &self.error) {
            tracing::warn!(target: log_target::ACME, %error, "cannot store the state of ACME: a restart would order the certificates again");
        }
        self.error = failure;
    }
}

/// Returns `None` if the file is missing or cannot be used.
async fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let file = path.to_owned();
    let read = run_blocking(path, move || state_dir::read_bounded(&file)).await;
    let error = match read
        .unwrap_or_else(Err)
        .map(|json| serde_json::from_slice(&json))
    {
        Ok(Ok(value)) => return Some(value),
        // The parser's message could quote a key.
        Ok(Err(_)) => "it is damaged".to_owned(),
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        Err(error) => error.to_string(),
    };
    tracing::warn!(target: log_target::ACME, path = %path.display(), %error, "ignoring a file of ACME");
    None
}

/// Returns the names in a directory, or `None` if it exists and cannot be read.
pub(super) async fn list(path: &Path) -> Option<Vec<String>> {
    let directory = path.to_owned();
    let listed = run_blocking(path, move || -> io::Result<Vec<String>> {
        let entries = fs::read_dir(directory)?.take(LISTED_MAX);
        let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
        entries.map(|entry| entry.map(name)).collect()
    });
    match listed.await.unwrap_or_else(Err) {
        Ok(names) => Some(names),
        Err(error) if error.kind() == ErrorKind::NotFound => Some(Vec::new()),
        Err(error) => {
            tracing::warn!(target: log_target::ACME, path = %path.display(), %error, "ignoring a file of ACME");
            None
        }
    }
}

/// Replaces a file atomically. If there is no content, removes it, and its directory if that is then empty.
async fn write(path: PathBuf, content: Option<Vec<u8>>) -> Result<()> {
    let subject = path.clone();
    let written = run_blocking(&subject, move || -> Result<()> {
        let place = || path.display().to_string();
        if let (Some(content), Some(parent)) = (content, path.parent()) {
            mesh_os::fs::create_private_dir_all(parent).with_context(place)?;
            state_dir::replace(&path, &content)?;
        } else if path.exists() {
            fs::remove_file(&path).with_context(place)?;
            let _ = path.parent().map(fs::remove_dir);
        }
        Ok(())
    });
    written.await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_order_is_removed_only_after_its_certificate_is_stored() {
        let dir = tempfile::tempdir().unwrap();
        let [certificate, order, obstacle] =
            ["certificate.json", "order.json", "certificate.new"].map(|name| dir.path().join(name));
        fs::write(&order, "1").unwrap();
        fs::create_dir(&obstacle).unwrap();
        let mut files = StateFiles::default();
        files.queue(order.clone(), None::<&u8>);
        files.queue(certificate.clone(), Some(&2));
        files.save().await;
        assert!(files.error.is_some() && order.exists());
        assert_eq!(files.read(&certificate).await, Some(2));
        assert_eq!(files.read::<u8>(&order).await, None);

        fs::remove_dir(&obstacle).unwrap();
        files.save().await;
        assert!(files.error.is_none() && !order.exists());
        assert_eq!(fs::read_to_string(&certificate).unwrap(), "2");
    }
}
