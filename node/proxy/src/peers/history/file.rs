//! `history.json` in `proxy.state_dir`: the peers and the entrances that a proxy has had. Gossip forgets a stopped
//! proxy after minutes, and the config does not show a removed site, but either can bring removed access back.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use certs::FileKinds;
use mesh_proto::name::NodeName;
use mesh_proto::wire::MEMBERS_MAX;
use serde::{Deserialize, Serialize};

/// The most entrances that are kept besides the current ones.
const FORMER_ENTRANCES_MAX: usize = 16_384;

const FILE_BYTES_MAX: u64 = 64 << 20;

/// Both lists begin with the current entries, and end with those that have been gone for the longest time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyHistory {
    pub peers: Vec<PastPeer>,
    /// See [`mesh_config::AccessSummary`].
    pub entrances: Vec<String>,
}

/// A proxy that is or was a member of the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastPeer {
    pub name: NodeName,
    /// Those for other proxies.
    pub addresses: Vec<String>,
    /// Its version adds a line to its deny list for each time of `issued-before`, and expects the same of its peers.
    pub appends_denials: bool,
}

impl ProxyHistory {
    pub fn path(state_dir: &Path) -> PathBuf {
        state_dir.join("history.json")
    }

    /// A missing file is an empty history. Blocks.
    pub fn read(state_dir: &Path) -> io::Result<Self> {
        let read = certs::read_file(&Self::path(state_dir), FILE_BYTES_MAX, FileKinds::Regular);
        match read.map_err(io::Error::from) {
            Ok(bytes) => {
                let text = certs::decode_text(&bytes).map_err(io::Error::other)?;
                Ok(serde_json::from_str(&text)?)
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    pub fn record_entrances(&mut self, current: &BTreeSet<&str>) {
        self.entrances.retain(|it| !current.contains(it.as_str()));
        self.entrances.truncate(FORMER_ENTRANCES_MAX);
        self.entrances
            .splice(..0, current.iter().map(|it| (*it).to_owned()));
    }

    pub fn record_peers(&mut self, current: Vec<PastPeer>) {
        let names = BTreeSet::from_iter(current.iter().map(|it| &it.name));
        self.peers.retain(|it| !names.contains(&it.name));
        self.peers.splice(..0, current);
        self.peers.truncate(MEMBERS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entrances_that_went_first_are_forgotten_first() {
        let mut history = ProxyHistory::default();
        let many = Vec::from_iter((0..FORMER_ENTRANCES_MAX).map(|it| it.to_string()));
        history.record_entrances(&BTreeSet::from_iter(["first"]));
        history.record_entrances(&many.iter().map(String::as_str).collect());
        assert_eq!(history.entrances.last().unwrap(), "first");
        history.record_entrances(&BTreeSet::from_iter(["last"]));
        assert_eq!(history.entrances.len(), FORMER_ENTRANCES_MAX + 1);
        assert!(!history.entrances.contains(&"first".to_owned()));
    }

    #[test]
    fn the_format_is_pinned() {
        let dir = tempfile::tempdir().unwrap();
        let text = r#"{"peers":[{"name":"p2","addresses":["a:1"],"appends_denials":true}],"entrances":["a.test"]}"#;
        std::fs::write(ProxyHistory::path(dir.path()), text).unwrap();
        let history = ProxyHistory::read(dir.path()).unwrap();
        assert_eq!(serde_json::to_string(&history).unwrap(), text);
    }
}
