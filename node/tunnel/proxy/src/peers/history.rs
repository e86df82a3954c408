//! Remembers the peers and the entrances that this proxy has had, also across restarts.
//!
//! An *entrance* is a way into the mesh that need not exist at every proxy, such as a host name or a published port.
//! Proxies compare their access rules to find a peer with outdated files. Suppose that a peer serves `old.example.com`
//! and this proxy does not. Only the former entrances show whether this proxy has removed that name, or never had it.
//!
//! Gossip forgets a stopped proxy after minutes, but that proxy may return with old files, and bring removed access
//! back. With the former peers, the admin API can name the proxies that are missing from a report, and
//! [`super::source_connect`] knows their addresses.
//!
//! This file keeps the [`ProxyHistory`] current and stores it.

mod file;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_config::AccessSummary;
use mesh_io::changes::Changes;
use mesh_link::state_file::{StateFileWriter, write_json};
use mesh_proto::name::NodeName;
use parking_lot::Mutex;

pub use self::file::{PastPeer, ProxyHistory};
use super::peer_addresses;
use crate::context::member_state::is_active;
use crate::context::settings::ProxySettings;
use crate::directory::members::SharedMembership;
use crate::log_target;

/// The wait before a write, in which a starting proxy meets most of its peers.
const WRITE_DELAY: Duration = Duration::from_millis(500);

const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The [`ProxyHistory`] of the running proxy.
///
/// Create it with [`Self::open`]. `start/tasks.rs` then spawns [`Self::record`], and [`Self::store`] if the proxy has a
/// state directory.
#[derive(Debug)]
pub(crate) struct History {
    known: Mutex<ProxyHistory>,
    /// Notified when the history changes, so that it is stored.
    pub(crate) changes: Changes,
}

impl History {
    /// Reads the stored history, or begins an empty one if that fails. Blocks on the disk.
    pub(crate) fn open(state_dir: Option<&Path>) -> Self {
        let stored = state_dir.and_then(|dir| {
            let warn = |error: &io::Error| {
                let file = ProxyHistory::path(dir);
                tracing::warn!(target: log_target::PEERS, file = %file.display(), %error, "cannot read the former peers and sites of this proxy; beginning a new history");
            };
            ProxyHistory::read(dir).inspect_err(warn).ok()
        });
        Self {
            known: Mutex::new(stored.unwrap_or_default()),
            changes: Changes::default(),
        }
    }

    /// The current and the former peers.
    pub(crate) fn peers(&self) -> Vec<PastPeer> {
        self.known.lock().peers.clone()
    }

    /// Removes a peer that the operator has retired. Returns whether the peer was known.
    pub(crate) fn forget(&self, name: &NodeName) -> bool {
        let mut known = self.known.lock();
        let count = known.peers.len();
        known.peers.retain(|peer| peer.name != *name);
        self.changes.notify();
        known.peers.len() < count
    }

    /// Records each change of the config and of the mesh. Never completes.
    pub(crate) async fn record(
        self: Arc<Self>,
        settings: Arc<ProxySettings>,
        membership: Arc<SharedMembership>,
    ) {
        let mut config = settings.changes();
        let mut members = membership.changes();
        self.record_entrances(&settings);
        loop {
            self.record_peers(&settings, &membership);
            tokio::select! {
                biased;
                () = config.changed() => self.record_entrances(&settings),
                () = members.changed() => {}
            }
        }
    }

    /// Records the entrances of the current config, and updates the summary of the access rules that peers receive,
    /// which includes the former entrances.
    fn record_entrances(&self, settings: &ProxySettings) {
        let rules = settings.access_rules.now();
        let mut known = self.known.lock();
        let before = known.entrances.clone();
        known.record_entrances(&rules.entrances());
        if known.entrances != before {
            self.changes.notify();
        }

        // With `proxy.compare_access = false`, peers receive an empty summary.
        let summary = match settings.config().compare_access {
            true => rules.summary(&known.entrances),
            false => AccessSummary::default(),
        };
        if *settings.access_summary.now() != summary {
            settings.access_summary.replace(summary);
        }
    }

    /// Records the active members of the mesh, and removes the peers that the deny list names.
    fn record_peers(&self, settings: &ProxySettings, membership: &SharedMembership) {
        let before = self.peers();
        let members = membership
            .members()
            .into_iter()
            .filter(|member| is_active(member.state))
            .map(|member| member.profile);
        let current: Vec<_> = members
            .map(|profile| PastPeer {
                appends_denials: false,
                addresses: peer_addresses(&profile).to_vec(),
                name: profile.name.clone(),
            })
            .collect();

        let mut known = self.known.lock();
        known.record_peers(current);
        known
            .peers
            .retain(|peer| !settings.denies_proxy(&peer.name));
        if known.peers != before {
            self.changes.notify();
        }
    }

    /// Writes the file after each change, and retries after a failure. Never completes.
    pub(crate) async fn store(self: Arc<Self>, state_dir: PathBuf) {
        let file = StateFileWriter {
            write_delay: WRITE_DELAY,
            ..StateFileWriter::new(ProxyHistory::path(&state_dir), RETRY_INTERVAL)
        };
        let report = |error: Option<&io::Error>| {
            if let Some(error) = error {
                tracing::warn!(target: log_target::PEERS, %error, "cannot store the former peers and sites of this proxy; retrying every minute");
            }
        };
        let owner = self.clone();
        let write = move |path: &Path| {
            let value = owner.known.lock().clone();
            write_json(path, &value)
        };
        file.maintain(&self.changes, write, report).await;
    }
}
