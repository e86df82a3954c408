//! The entries that `mesh certs deny` adds to a running node. They apply at once, whatever the disk does. The node
//! keeps each in memory until it is saved, and a loaded list includes it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use mesh_config::api::admin_api::{KnownKind, Problem};
use mesh_config::{DenyEntry, DenyList, InvalidDenyEntry};
use mesh_io::changes::Changes;
use mesh_io::disk::write_in_time;
use mesh_proto::name::Cluster;
use parking_lot::Mutex;

use super::file::{self, NewLine, Repetition};
use crate::observe::problems::listed;

const LOG_TARGET: &str = "node::denied";

/// How long a request waits for the write and the reload; less than a request to the signer.
const SAVE_TIMEOUT: Duration = Duration::from_secs(8);

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The most entries that are only in memory.
const PENDING_MAX: usize = 16_384;

/// An entry is not in force, or a restart would lose it.
#[derive(Debug, thiserror::Error)]
pub enum AddEntryError {
    #[error("invalid entry: {0}")]
    Invalid(#[from] InvalidDenyEntry),
    #[error("tls.deny is not set: set it to a file that the node may write")]
    NoFile,
    #[error(
        "{PENDING_MAX} entries are only in memory: correct the problems that `mesh status` shows"
    )]
    TooMany,
    #[error(
        "the entry is in force, but a restart would lose it, because it cannot be added to {0}: {1}; the node keeps trying, so repair the disk, or edit the file by hand"
    )]
    Unsaved(PathBuf, String),
}

impl AddEntryError {
    /// The status of [`Self::Unsaved`].
    pub const UNSAVED_STATUS: StatusCode = StatusCode::INSUFFICIENT_STORAGE;

    pub fn status(&self) -> StatusCode {
        match self {
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::NoFile => StatusCode::CONFLICT,
            Self::TooMany => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Unsaved(..) => Self::UNSAVED_STATUS,
        }
    }
}

/// Combines the loaded deny list of a node with the added entries.
///
/// Its methods pass the result to a function that puts it into the node's config. They hold a lock meanwhile, so that a
/// concurrent reload cannot drop an entry.
#[derive(Debug)]
pub struct DenyAdditions {
    cluster: Cluster,
    lists: Mutex<Lists>,
    added: Changes,
    progress: Changes,
}

#[derive(Debug)]
struct Lists {
    loaded: Arc<DenyList>,
    pending: BTreeMap<DenyEntry, PendingEntry>,
    /// The list of the proxy that this one follows.
    inherited: DenyList,
}

#[derive(Debug)]
struct PendingEntry {
    line: NewLine,
    /// The result of the last attempt to write it.
    written: Option<Result<(), String>>,
}

impl Lists {
    /// A loaded list alone is no evidence: a reload can read a line that a failing write then removes again.
    fn drop_loaded(&mut self) {
        self.pending
            .retain(|entry, it| it.written != Some(Ok(())) || !self.loaded.includes(entry));
    }

    fn is_saved(&self, entry: &DenyEntry) -> bool {
        self.loaded.includes(entry) && !self.pending.contains_key(entry)
    }

    fn in_force(&self) -> Arc<DenyList> {
        self.with_additions(&self.loaded)
    }

    fn with_additions(&self, loaded: &Arc<DenyList>) -> Arc<DenyList> {
        let mut list = loaded.clone();
        let added = self.pending.keys().chain(&self.inherited.entries);
        for entry in added.filter(|it| !loaded.includes(it)) {
            Arc::make_mut(&mut list).entries.insert(entry.clone());
        }
        list
    }
}

impl DenyAdditions {
    pub fn new(cluster: Cluster, loaded: Arc<DenyList>) -> Self {
        let pending = BTreeMap::new();
        Self {
            cluster,
            lists: Mutex::new(Lists {
                loaded,
                pending,
                inherited: DenyList::default(),
            }),
            added: Changes::default(),
            progress: Changes::default(),
        }
    }

    /// Passes the list in force to `enforce`. `loaded` is that of the config, if it was read again.
    pub fn apply(&self, loaded: Option<Arc<DenyList>>, enforce: impl FnOnce(Arc<DenyList>)) {
        let mut lists = self.lists.lock();
        if let Some(loaded) = loaded {
            lists.loaded = loaded;
            lists.drop_loaded();
        }
        enforce(lists.in_force());
        self.progress.notify();
    }

    /// Returns the list that would be in force with `loaded`.
    pub fn with_additions(&self, loaded: &Arc<DenyList>) -> Arc<DenyList> {
        self.lists.lock().with_additions(loaded)
    }

    /// Replaces the entries that a follower enforces for its source.
    pub fn inherit(&self, list: DenyList, enforce: impl FnOnce(Arc<DenyList>)) {
        let mut lists = self.lists.lock();
        if lists.inherited.entries != list.entries {
            lists.inherited = list;
            enforce(lists.in_force());
        }
    }

    /// Returns the entries in force that a follower does not have from its source.
    pub fn without_inherited(&self) -> DenyList {
        let lists = self.lists.lock();
        let own = lists.loaded.entries.iter().chain(lists.pending.keys());
        let further = own.filter(|entry| !lists.inherited.includes(entry));
        DenyList {
            file: None,
            entries: further.cloned().collect(),
        }
    }

    /// Adds the entries of another proxy's list to the own one, for [`Self::save`] to write.
    pub fn merge(&self, list: &DenyList, enforce: impl FnOnce(Arc<DenyList>)) {
        let mut lists = self.lists.lock();
        for entry in &list.entries {
            if !lists.loaded.includes(entry) {
                let line = NewLine {
                    entry: entry.clone(),
                    text: entry.to_string(),
                    repetition: Repetition::AddsLine,
                };
                lists.pending.insert(
                    entry.clone(),
                    PendingEntry {
                        line,
                        written: None,
                    },
                );
            }
        }
        enforce(lists.in_force());
        self.added.notify();
    }

    /// Enforces an entry on behalf of `who`, and waits until [`Self::save`] has written it.
    pub async fn add(
        &self,
        text: &str,
        who: &str,
        repetition: Repetition,
        enforce: impl FnOnce(Arc<DenyList>),
    ) -> Result<(), AddEntryError> {
        let entry = DenyEntry::parse(text, &self.cluster)?;
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let mut progress = self.progress.watch();
        let path = self.insert(NewLine {
            entry: entry.clone(),
            text: text.clone(),
            repetition,
        })?;
        tracing::info!(target: "audit", %who, action = "deny", entry = text, "adding an entry to tls.deny");
        self.apply(None, enforce);
        self.added.notify();
        // After the reload, deleting the line removes the entry.
        let reloaded = async {
            while self
                .lists
                .lock()
                .pending
                .get(&entry)
                .is_some_and(|it| !matches!(it.written, Some(Err(_))))
            {
                progress.changed().await;
            }
        };
        let _ = tokio::time::timeout(SAVE_TIMEOUT, reloaded).await;
        let mut lists = self.lists.lock();
        let Some(pending) = lists.pending.get_mut(&entry) else {
            return Ok(());
        };
        let hung = || Err(format!("its disk has not responded for {SAVE_TIMEOUT:?}"));
        let written = pending.written.get_or_insert_with(hung).clone();
        written.map_err(|why| AddEntryError::Unsaved(path, why))
    }

    /// Returns the file for the line.
    fn insert(&self, line: NewLine) -> Result<PathBuf, AddEntryError> {
        let mut lists = self.lists.lock();
        let path = lists.loaded.file.clone().ok_or(AddEntryError::NoFile)?;
        if lists.pending.len() >= PENDING_MAX {
            return Err(AddEntryError::TooMany);
        }
        lists.pending.insert(
            line.entry.clone(),
            PendingEntry {
                line,
                written: None,
            },
        );
        Ok(path)
    }

    /// Writes the added entries to the file, and retries after a failure. Never completes.
    pub async fn save(self: Arc<Self>) {
        let (mut added, mut has_failed) = (self.added.watch(), false);
        loop {
            let result = Box::pin(self.write_unsaved()).await;
            match (&result, has_failed) {
                (Err(error), false) => {
                    tracing::error!(target: LOG_TARGET, error, "cannot save new entries of tls.deny: they apply, but a restart would lose them");
                }
                (Ok(()), true) => {
                    tracing::info!(target: LOG_TARGET, "the new entries of tls.deny are saved");
                }
                (Err(_), true) | (Ok(()), false) => {}
            }
            has_failed = result.is_err();
            tokio::select! {
                biased;
                () = added.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if has_failed => {}
            }
        }
    }

    async fn write_unsaved(&self) -> Result<(), String> {
        let (path, lines) = {
            let lists = self.lists.lock();
            let unsaved = lists
                .pending
                .values()
                .filter(|it| it.written != Some(Ok(())));
            (
                lists.loaded.file.clone(),
                Vec::from_iter(unsaved.map(|it| it.line.clone())),
            )
        };
        let attempt = match path {
            _ if lines.is_empty() => return Ok(()),
            Some(path) => {
                let (file, lines, cluster) = (path.clone(), lines.clone(), self.cluster.clone());
                let written = write_in_time(&path, move || {
                    let saved =
                        file::save(&file, &lines, &cluster).map_err(|error| error.to_string());
                    // After a failure, the file can have some of the lines, such as those that were added by hand.
                    Ok((saved, file::read(&file, &cluster).unwrap_or_default()))
                });
                written.await.map_err(|error| error.to_string())
            }
            None => Err("tls.deny is no longer set".to_owned()),
        };
        let (result, in_file) = attempt.unwrap_or_else(|why| (Err(why), DenyList::default()));
        let mut lists = self.lists.lock();
        for line in lines {
            if let Some(pending) = lists.pending.get_mut(&line.entry) {
                let is_saved = in_file.includes(&line.entry);
                pending.written = Some(if is_saved { Ok(()) } else { result.clone() });
            }
        }
        lists.drop_loaded();
        self.progress.notify();
        result
    }

    /// Whether the entry would outlast a restart.
    pub fn is_stored(&self, text: &str) -> bool {
        DenyEntry::parse(text, &self.cluster).is_ok_and(|entry| {
            let lists = self.lists.lock();
            lists.is_saved(&entry) || lists.inherited.includes(&entry)
        })
    }

    /// Like [`Self::is_stored`], for each entry of a list.
    pub fn are_stored(&self, list: &DenyList) -> bool {
        let lists = self.lists.lock();
        list.entries.iter().all(|entry| lists.is_saved(entry))
    }

    pub fn problem(&self) -> Option<Problem> {
        let lists = self.lists.lock();
        let failed = lists
            .pending
            .values()
            .filter_map(|it| Some((&it.line.text, it.written.as_ref()?.as_ref().err()?)));
        let (lines, errors): (Vec<_>, Vec<_>) = failed.unzip();
        Some(Problem::new(
            KnownKind::DenialsUnsaved,
            format!(
                "new entries cannot be saved in the file of tls.deny ({}), so a restart would lose them: {}",
                errors.first()?,
                listed(&lines)?
            ),
            "repair its disk or its permissions, or add the lines by hand; until then, restart this node only to withdraw them".into(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use mesh_io::tasks::Tasks;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_entry_applies_until_a_loaded_list_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let (path, cluster) = (
            dir.path().join("denied"),
            "example.com".parse::<Cluster>().unwrap(),
        );
        let list = |lines: &str| {
            let entries = lines
                .lines()
                .map(|it| DenyEntry::parse(it, &cluster).unwrap());
            Arc::new(DenyList {
                file: Some(path.clone()),
                entries: entries.collect(),
            })
        };
        let additions = Arc::new(DenyAdditions::new(cluster.clone(), list("")));
        let reload = |lines, expected| {
            additions.apply(Some(list(lines)), |it| {
                assert_eq!(it.entries, list(expected).entries);
            });
        };
        let mut tasks = Tasks::new("test");
        tasks.spawn(additions.clone().save());
        let invalid = additions
            .add("alice", "test", Repetition::MovesTime, drop)
            .await;
        assert!(matches!(invalid, Err(AddEntryError::Invalid(_))));

        let mut count = 0;
        let added = additions.add(" serial\n4f", "test", Repetition::MovesTime, |it| {
            count = it.entries.len();
        });
        assert!(matches!(added.await, Err(AddEntryError::Unsaved(..))));
        assert_eq!(count, 1);
        reload("user:al", "user:al\nserial 4f");
        assert!(additions.problem().unwrap().what.ends_with(": serial 4f"));

        fs::write(&path, "").unwrap();
        tokio::time::sleep(2 * RETRY_INTERVAL).await;
        assert_eq!(fs::read_to_string(&path).unwrap(), "serial 4f\n");
        assert_eq!(additions.problem(), None);
        // This reload has read the file before the write.
        reload("", "serial 4f");
        reload("serial 4f", "serial 4f");
        reload("", "");
    }

    #[tokio::test]
    async fn after_a_failed_write_only_the_file_shows_what_is_saved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let too_full = format!("user:al\n{}", "#".repeat(1_000_000));
        fs::write(&file, too_full).unwrap();
        let cluster = "example.com".parse::<Cluster>().unwrap();
        let list = |lines: &str| {
            let entries = lines
                .lines()
                .map(|it| DenyEntry::parse(it, &cluster).unwrap());
            Arc::new(DenyList {
                file: Some(file.path().to_owned()),
                entries: entries.collect(),
            })
        };
        let additions = DenyAdditions::new(cluster.clone(), list(""));
        additions.merge(&list("user:al\nuser:bo"), drop);
        // This reload has read the second line before the write removed it again.
        additions.apply(Some(list("user:al\nuser:bo")), drop);
        additions.write_unsaved().await.unwrap_err();
        assert!(additions.problem().unwrap().what.ends_with("bo"));
        assert!(additions.is_stored("user:al") && !additions.is_stored("user:bo"));
        assert!(!additions.are_stored(&list("user:bo")));
        additions.apply(Some(list("")), |it| {
            assert_eq!(it.entries, list("user:bo").entries);
        });
    }
}
