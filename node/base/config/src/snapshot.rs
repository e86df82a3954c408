//! What a source sends to the proxies that follow it, and what both keep in `proxy.state_dir`. The JSON of these types
//! is part of the protocol and of the stored formats. Later versions may add fields.

mod lineage;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use data_encoding::HEXLOWER;
use mesh_files::read::{FileKinds, ReadError};
use mesh_io::message::has_pem_key;
use mesh_proto::name::{Cluster, NodeName};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use self::lineage::Lineage;
use super::DenyEntry;
use super::secret::digest_of;

/// The largest snapshot as JSON, in bytes.
pub const SNAPSHOT_BYTES_MAX: usize = 64 << 20;

/// The directory in which a follower's messages show the files of its copy. No path in it is read from the disk.
pub(super) const COPY_DIR: &str = "(source)";

/// The files that a source has applied from the directory of `proxy.serve_config`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFiles {
    /// The absolute path at the source.
    pub directory: PathBuf,
    /// The names of the config files, in the order in which they are read.
    pub configs: Vec<String>,
    /// The config files and the files that they name, by their paths within the directory.
    pub texts: BTreeMap<String, String>,
    /// The names of the files that are left out because they have a private key.
    pub withheld: Vec<String>,
    pub dial_needs_grant: bool,
    /// Whether the source has written the key. Only a follower of version 0.6.0 acts on it.
    pub read_needs_grant: bool,
}

/// Only the names, because the texts have tokens and keys.
impl fmt::Debug for SharedFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.texts.keys()).finish()
    }
}

impl SharedFiles {
    /// Identifies the content, wherever its directory is.
    pub fn digest(&self) -> String {
        let defaults = (self.dial_needs_grant, self.read_needs_grant);
        let content = serde_json::to_vec(&(&self.configs, &self.texts, defaults));
        HEXLOWER.encode(&digest_of(&content.unwrap_or_default()))
    }

    /// Identifies a snapshot with these files.
    pub fn digest_with_directory(&self) -> String {
        let content = format!("{} {}\n", self.digest(), self.directory.display());
        HEXLOWER.encode(&digest_of(content.as_bytes()))
    }

    #[must_use]
    pub fn without_keys(mut self) -> Self {
        let keys = self.texts.extract_if(.., |_, text| has_pem_key(text));
        self.withheld.extend(keys.map(|(name, _)| name));
        self
    }

    /// Returns the name of a file of the source, if it is in the directory.
    pub(super) fn name_at_source(&self, path: &Path) -> Option<String> {
        name_within(&self.directory, &std::path::absolute(path).ok()?)
    }

    fn has_valid_names(&self) -> bool {
        let mut names = self.texts.keys().chain(&self.configs).chain(&self.withheld);
        names.all(|name| name_within(Path::new(""), Path::new(name)).as_ref() == Some(name))
    }
}

/// Returns the name of a file of a follower, if it is part of the copy.
pub fn name_in_copy(path: &Path) -> Option<String> {
    name_within(Path::new(COPY_DIR), path)
}

/// Returns `None` for a path that may leave `directory`.
pub(super) fn name_within(directory: &Path, path: &Path) -> Option<String> {
    let parts = path.strip_prefix(directory).ok()?.components();
    let parts = parts.map(|it| {
        it.as_os_str()
            .to_str()
            .filter(|_| matches!(it, Component::Normal(_)))
    });
    Some(parts.collect::<Option<Vec<_>>>()?.join("/")).filter(|name| !name.is_empty())
}

/// The last snapshot that a proxy has published or received.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedSnapshot {
    /// The proxy that has published it.
    pub source: Option<NodeName>,
    /// The version of that proxy's program.
    pub version: String,
    pub lineage: Lineage,
    /// Identifies the files at the source.
    pub digest: String,
    /// The lines of the source's deny list. Only version 0.6.0 needs them, and later ones keep what it has saved.
    pub deny: String,
    /// The files in force. A source does not save its own.
    #[serde(serialize_with = "write_copy", deserialize_with = "read_copy")]
    pub copy: Option<Arc<SharedFiles>>,
    /// Otherwise the follower has rejected the files, and `copy` has earlier ones without the removed tokens.
    pub is_current: bool,
    /// At a follower, the snapshot from which `copy` is.
    pub applied: Lineage,
    /// At a source, the proxies for which it waits when it starts.
    pub followers: Vec<NodeName>,
    /// At a source, the followers with changes that it lacks, and the former source if it lacks those of its copy.
    pub ahead: BTreeMap<NodeName, Lineage>,
}

fn write_copy<S: Serializer>(copy: &Option<Arc<SharedFiles>>, to: S) -> Result<S::Ok, S::Error> {
    copy.as_deref().serialize(to)
}

fn read_copy<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Arc<SharedFiles>>, D::Error> {
    Ok(Option::<SharedFiles>::deserialize(from)?.map(Arc::new))
}

impl SavedSnapshot {
    /// The file of a source that cannot have followers yet, and therefore starts without waiting for any.
    pub const NEW_CLUSTER: &str = "{}\n";

    pub fn path(state_dir: &Path) -> PathBuf {
        state_dir.join("snapshot.json")
    }

    /// Where a source puts the copy of a follower for `mesh config recover`.
    pub fn fetched_path(state_dir: &Path) -> PathBuf {
        state_dir.join("snapshot-fetched.json")
    }

    /// Returns `None` if the file does not exist. Blocks.
    pub fn read(file: &Path) -> io::Result<Option<Self>> {
        match mesh_files::read::read_file(file, SNAPSHOT_BYTES_MAX as u64, FileKinds::Regular) {
            Ok(bytes) => Self::from_json(&bytes).map(Some),
            Err(ReadError::Io(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(ReadError::Io(error)) => Err(error),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    pub fn from_json(bytes: &[u8]) -> io::Result<Self> {
        // The parser's message could quote a token.
        let parsed = serde_json::from_slice::<Self>(bytes).ok();
        let parsed = parsed.filter(|it| it.copy.as_ref().is_none_or(|copy| copy.has_valid_names()));
        parsed.ok_or_else(|| {
            io::Error::new(
                ErrorKind::InvalidData,
                "the snapshot is incomplete or invalid",
            )
        })
    }

    /// Returns the entries of `deny`, without the name of the source, which version 0.6.0 has ignored too.
    pub fn denials(&self, cluster: &Cluster) -> BTreeSet<DenyEntry> {
        let parse = |line: &str| DenyEntry::parse(line, cluster).ok();
        let source = self.source.as_ref();
        let source = source.and_then(|name| parse(&format!("proxy:{name}")));
        let entries = self.deny.lines().filter_map(parse);
        entries
            .filter(|entry| Some(entry) != source.as_ref())
            .collect()
    }
}

/// What a proxy reports to its peers about its last snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotReport {
    /// The proxy that the sender follows, or the sender if it is a source.
    pub source: Option<NodeName>,
    pub lineage: Lineage,
    pub digest: String,
    /// A source offers this snapshot, or a follower has applied it.
    pub is_current: bool,
    /// Why a follower has rejected it.
    pub error: Option<String>,
    pub needs_restart: Vec<String>,
    pub shares_keys: bool,
}

impl SnapshotReport {
    /// Whether its `sender` is a source that offers the snapshot.
    pub fn is_offer_of(&self, sender: &NodeName) -> bool {
        self.is_current && self.source.as_ref() == Some(sender)
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    snapshot_names,
    ["sub/a.tokens", "./a//b/../c", "/etc/a"],
    |text: &str| {
        let name_of = |path: &str| name_in_copy(&Path::new(COPY_DIR).join(path));
        if let Some(name) = name_of(text) {
            assert!(name.split('/').all(|part| !matches!(part, "" | "." | "..")));
            assert_eq!(name_of(&name).as_ref(), Some(&name));
        }
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    saved_snapshot,
    [
        r#"{"source":"p1","deny":"user:bo","ahead":{},"copy":{"directory":"/s","configs":["a.toml"],
        "texts":{"a.toml":""},"withheld":["k"],"dial_needs_grant":true,"read_needs_grant":false}}"#
    ],
    |json: &[u8]| {
        if let Ok(snapshot) = SavedSnapshot::from_json(json) {
            let written = serde_json::to_vec(&snapshot).unwrap_or_default();
            assert_eq!(SavedSnapshot::from_json(&written).ok(), Some(snapshot));
        }
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    snapshot_report,
    [
        r#"{"source":"p1","lineage":[[7,3],[2,18446744073709551615]],"digest":"a","is_current":true,
        "error":"b","needs_restart":["c"],"shares_keys":false}"#
    ],
    |json: &[u8]| {
        let Ok(report) = serde_json::from_slice::<SnapshotReport>(json) else {
            return;
        };
        let mut next = Lineage::default();
        next.merge(&report.lineage);
        next.advance(1);
        assert!(next.number() >= report.lineage.number());
        let written = serde_json::to_vec(&report).unwrap_or_default();
        let again = serde_json::from_slice::<SnapshotReport>(&written);
        assert_eq!(again.ok(), Some(report));
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    fn with_file(name: &str) -> io::Result<SavedSnapshot> {
        let json = format!(
            r#"{{"source":"p1","lineage":[[7,3]],"deny":"user:eve\nlater kind\n","later":1,"copy":{{"directory":"/s",
            "configs":[],"texts":{{"{name}":"secret"}},"withheld":[],"dial_needs_grant":true,"read_needs_grant":false}}}}"#
        );
        SavedSnapshot::from_json(json.as_bytes())
    }

    #[test]
    fn the_first_format_opens_also_with_later_additions() {
        let saved = with_file("sub/a.tokens").unwrap();
        assert_eq!(saved.lineage.number(), 3);
        assert_eq!(saved.denials(&"example.com".parse().unwrap()).len(), 1);
        assert!(!format!("{saved:?}").contains("secret"));
        assert_eq!(saved.copy.unwrap().texts["sub/a.tokens"], "secret");
    }

    #[test]
    fn no_name_leaves_the_copy() {
        for name in [
            "",
            ".",
            "..",
            "../a",
            "a/../../b",
            "/etc/passwd",
            "./a",
            "a//b",
            "a/",
        ] {
            assert!(with_file(name).is_err(), "{name}");
        }
    }
}
