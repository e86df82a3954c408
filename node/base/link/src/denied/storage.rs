//! Saves the cluster's deny list in `denials.json`.
//!
//! Several processes can share the file, so each write first merges what it has. A file that cannot be read stays
//! until another node has sent the list, and is then kept under another name.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use mesh_files::read::FileKinds;
use mesh_io::disk::write_in_time;
use mesh_os::fs::create_private_dir_all;
use mesh_proto::denials::{Denial, Record};
use mesh_proto::name::Cluster;
use serde::{Deserialize, Serialize};

use super::Denials;
use super::rules::hash;
use crate::log_target;
use crate::quic::state_dir::{is_unavailable, write_private};

/// The name of the file in a state directory, and its key in a Secret.
pub const FILE_NAME: &str = "denials.json";

const VERSION: u32 = 1;

/// More than a full list takes.
const FILE_BYTES_MAX: u64 = 1 << 30;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct DenialFile {
    version: u32,
    cluster: String,
    /// Of the two lists. Without it, a damaged signature would look like that of a former CA.
    checksum: String,
    unsigned: Vec<Denial>,
    /// In Base64.
    signed: Vec<String>,
}

impl DenialFile {
    fn sum(&self) -> String {
        format!("{:032x}", hash(&to_json(&(&self.unsigned, &self.signed))))
    }
}

/// The types of the file have no map and no float, so they can always be written.
fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

/// Returns the records of a file, or why it is not a list of `cluster`.
fn parse(bytes: &[u8], cluster: &Cluster) -> Result<Vec<Record>, String> {
    let file: DenialFile =
        serde_json::from_slice(bytes).map_err(|error| format!("it is damaged ({error})"))?;
    if file.version != VERSION {
        return Err(format!("it has the unknown version {}", file.version));
    }
    if file.cluster != cluster.as_str() {
        let other = file.cluster.escape_debug();
        return Err(format!("it belongs to the cluster {other}"));
    }
    if file.checksum != file.sum() {
        return Err("it is damaged (its checksum is wrong)".to_owned());
    }
    let signed = file.signed.iter();
    let signed = signed.filter_map(|text| BASE64.decode(text.as_bytes()).ok());
    let unsigned = file.unsigned.into_iter().map(Record::Unsigned);
    Ok(signed.map(Record::Signed).chain(unsigned).collect())
}

impl Denials {
    /// Adds the records of a file, if it exists. Blocks.
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidData`] if the file is not a list of this cluster.
    pub fn merge_file(&self, path: &Path) -> io::Result<()> {
        let bytes = match mesh_files::read::read_file(path, FILE_BYTES_MAX, FileKinds::Regular) {
            Ok(bytes) => bytes,
            // A directory that cannot be searched has never had the file of this node.
            Err(_)
                if path
                    .symlink_metadata()
                    .is_err_and(|error| is_unavailable(&error)) =>
            {
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        };
        let cluster = self.state.lock().rules.cluster.clone();
        let records = parse(&bytes, &cluster);
        for record in records.map_err(|why| io::Error::new(ErrorKind::InvalidData, why))? {
            let state = &mut *self.state.lock();
            state.is_changed |= state.list.restore(record, &state.rules);
        }
        self.commit();
        Ok(())
    }

    /// Returns the content of a file with the most important records that fit into `bytes_max`, and the number of
    /// denials that do not.
    pub fn to_file(&self, bytes_max: usize) -> (Vec<u8>, usize) {
        let state = self.state.lock();
        let records = state.list.records_by_importance();
        let denials = state.list.signed_denials().count() + state.list.unsigned_denials().count();
        let mut file = DenialFile {
            version: VERSION,
            cluster: state.rules.cluster.to_string(),
            checksum: String::new(),
            unsigned: Vec::new(),
            signed: Vec::new(),
        };
        drop(state);

        file.checksum = file.sum();
        let mut bytes = to_json(&file).len();
        for record in records {
            // Each also takes a comma, and Base64 takes two quotes.
            bytes += match &record {
                Record::Unsigned(denial) => to_json(denial).len() + 1,
                Record::Signed(signed) => BASE64.encode_len(signed.len()) + 3,
            };
            match record {
                _ if bytes > bytes_max => break,
                Record::Unsigned(denial) => file.unsigned.push(denial),
                Record::Signed(signed) => file.signed.push(BASE64.encode(&signed)),
            }
        }
        file.checksum = file.sum();
        let omitted = denials.saturating_sub(file.signed.len() + file.unsigned.len());
        (to_json(&file), omitted)
    }

    /// Merges the file, and replaces it. Blocks.
    ///
    /// # Errors
    /// The file then has its previous content.
    pub fn write_file(&self, path: &Path) -> io::Result<()> {
        create_private_dir_all(&path.with_file_name(""))?;
        let lock = path.with_extension("lock");
        if !lock.exists() {
            write_private(&lock, b"")?;
        }
        let lock = File::open(lock)?;
        lock.lock()?;
        match self.merge_file(path) {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                // A copy, so that a crash does not leave the node without a file, which looks like an empty list.
                fs::copy(path, path.with_extension("damaged"))?;
            }
            merged => merged?,
        }
        let (content, _) = self.to_file(usize::MAX);
        write_private(path, &content)
    }

    /// Enforces the saved records, at the start of a node. `path` is `None` if it has no state directory. Blocks.
    pub fn load(&self, path: Option<&Path>) {
        if let Some(path) = path {
            self.finish_loading(path, self.merge_file(path));
        } else {
            self.record_write(0, Err("this node has no state directory".to_owned()));
            self.loaded.cancel();
        }
    }

    /// Like [`Self::load`], but waits only for a limited time for a hung disk.
    pub async fn load_in_time(self: &Arc<Self>, path: &Path) {
        let denials = self.clone();
        let file = path.to_owned();
        let merged = write_in_time(path, move || denials.merge_file(&file)).await;
        self.finish_loading(path, merged);
    }

    fn finish_loading(&self, path: &Path, merged: io::Result<()>) {
        if let Err(error) = merged {
            tracing::error!(target: log_target::REVOCATION, path = %path.display(), %error, "cannot read the saved deny list; waiting for that of another node. To do without it, move the file away and restart");
            self.state.lock().loss = Some(format!("{}: {error}", path.display()));
            self.commit();
        }
        self.loaded.cancel();
    }

    /// Completes when [`Self::load`] has finished.
    pub async fn loaded(&self) {
        self.loaded.cancelled().await;
    }

    /// Writes the file after each change. Never completes.
    pub async fn save_to(self: Arc<Self>, path: PathBuf) {
        let write = || {
            let denials = self.clone();
            let file = path.clone();
            write_in_time(&path, move || denials.write_file(&file))
        };
        self.save_with(&path, write).await;
    }

    /// Calls `write` after each change, and retries after a failure. `path` is only for messages. Never completes.
    pub async fn save_with<F>(&self, path: &Path, write: impl Fn() -> F)
    where
        F: Future<Output = io::Result<()>>,
    {
        let mut changes = self.unsaved.watch();
        loop {
            let version = {
                let state = self.state.lock();
                // A new file would hide the loss from the next start.
                let is_due = state.saved_version < state.version && state.loss.is_none();
                is_due.then_some(state.version)
            };
            let Some(version) = version else {
                changes.changed().await;
                continue;
            };
            let written = Box::pin(write()).await;
            let has_failed = written.is_err();
            let written = written.map_err(|error| format!("{}: {error}", path.display()));
            self.record_write(version, written);
            if has_failed {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    fn record_write(&self, version: u64, result: Result<(), String>) {
        let mut state = self.state.lock();
        let was_reported = state.has_reported;
        if result.is_ok() {
            state.saved_version = version;
        }
        state.save_error = result.err();
        let error = state.obstacle().map(str::to_owned);
        state.has_reported = error.is_some();
        match (error, was_reported) {
            (Some(error), false) => {
                tracing::error!(target: log_target::REVOCATION, error, "cannot save the deny list: it applies, but a restart would lose it");
            }
            (None, true) => {
                tracing::info!(target: log_target::REVOCATION, "the deny list is saved");
            }
            (Some(_), true) | (None, false) => {}
        }
        self.announce(&mut state);
        self.writes.notify();
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    denial_file,
    [
        r#"{"version":1,"cluster":"example.com","checksum":"0","unsigned":[{"entry":"serial 4f","nonce":0,"origin":""}],"signed":["MAA="]}"#
    ],
    |text: &str| {
        let Ok(cluster) = "example.com".parse() else {
            return;
        };
        let Ok(mut file) = serde_json::from_str::<DenialFile>(text) else {
            return;
        };
        // The fuzzer cannot guess the checksum.
        file.checksum = file.sum();
        if let Ok(records) = parse(&to_json(&file), &cluster) {
            assert!(records.len() <= file.signed.len() + file.unsigned.len());
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::denied::{Authorities, DenialRole};

    #[test]
    fn a_limited_file_has_the_oldest_denials() {
        let cluster: Cluster = "example.com".parse().unwrap();
        let authorities = Authorities::Foreign(None);
        let denials = Denials::new(
            DenialRole::Signer,
            cluster.clone(),
            authorities,
            Arc::default(),
        );
        let record = |nonce| Record::Unsigned(Denial::new("serial 4f".into(), nonce, "\"quoted\""));
        let records: Vec<Record> = (0..100).map(record).collect();
        for record in &records {
            assert_eq!(denials.state.lock().insert(record.clone()), Ok(true));
        }
        for (bytes_max, expected) in [(1_000, 16), (usize::MAX, 100)] {
            let (content, omitted) = denials.to_file(bytes_max);
            assert!(content.len() <= bytes_max);
            assert_eq!(parse(&content, &cluster).unwrap(), records[..expected]);
            assert_eq!(omitted, records.len() - expected);
        }
    }
}
