//! The format of `history.json` in `proxy.state_dir`: the peers and the entrances that a proxy has had.
//!
//! An *entrance* is a way into the mesh that need not exist at every proxy, such as a host name or a published port.
//! The config does not show a removed entrance, and gossip forgets a stopped proxy after minutes. The file keeps both,
//! because a proxy with old files can bring removed access back. `peers/history.rs` updates and writes the file while
//! the proxy runs.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use mesh_files::read::FileKinds;
use mesh_proto::name::NodeName;
use mesh_proto::wire::MEMBERS_MAX;
use serde::{Deserialize, Serialize};

/// The most entrances that are kept besides the current ones.
const FORMER_ENTRANCES_MAX: usize = 16_384;

const FILE_BYTES_MAX: u64 = 64 << 20;

/// The peers and the entrances that a proxy has or has had.
///
/// Both lists begin with the current entries, and end with those that have been gone for the longest time. A list that
/// is too long loses entries at its end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyHistory {
    pub peers: Vec<PastPeer>,
    /// Host names, published ports and the like: see [`mesh_config::AccessSummary`].
    pub entrances: Vec<String>,
}

/// A proxy that is or was a member of the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastPeer {
    pub name: NodeName,
    /// The addresses at which other proxies connect to it.
    pub addresses: Vec<String>,
    /// Unused. Version 0.6.0 cannot read the file without it.
    pub appends_denials: bool,
}

impl ProxyHistory {
    pub fn path(state_dir: &Path) -> PathBuf {
        state_dir.join("history.json")
    }

    /// Reads the file in `state_dir`. A missing file is an empty history. Blocks on the disk.
    pub fn read(state_dir: &Path) -> io::Result<Self> {
        let read =
            mesh_files::read::read_file(&Self::path(state_dir), FILE_BYTES_MAX, FileKinds::Regular);
        match read.map_err(io::Error::from) {
            Ok(bytes) => {
                let text = mesh_files::text::decode_text(&bytes).map_err(io::Error::other)?;
                Ok(serde_json::from_str(&text)?)
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    /// Puts the `current` entrances first, and keeps a bounded number of former ones after them.
    pub fn record_entrances(&mut self, current: &BTreeSet<&str>) {
        self.entrances
            .retain(|entrance| !current.contains(entrance.as_str()));
        self.entrances.truncate(FORMER_ENTRANCES_MAX);
        self.entrances
            .splice(..0, current.iter().map(|entrance| (*entrance).to_owned()));
    }

    /// Puts the `current` peers first, and keeps former ones after them, up to [`MEMBERS_MAX`] in total.
    pub fn record_peers(&mut self, current: Vec<PastPeer>) {
        let names: BTreeSet<_> = current.iter().map(|peer| &peer.name).collect();
        self.peers.retain(|peer| !names.contains(&peer.name));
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
