//! Reports to a peer the addresses of the *clones* here: processes that share one agent's identity.
//!
//! Clones may be connected to different proxies, so no proxy sees all of them by itself. [`super::AgentReporters`] has
//! one [`CloneReporter`] for each connection to a peer.

use std::collections::BTreeMap;

use mesh_io::changes::Watcher;
use mesh_proto::name::AgentName;
use mesh_proto::wire::peer_update::PeerUpdate;

use crate::directory::clones::{Addresses, OwnClones};

/// The clones that this proxy has reported to one peer.
pub(super) struct CloneReporter<'a> {
    /// The addresses of the processes here, for each agent that has clones.
    clones: &'a OwnClones,
    changes: Watcher,
    reported: BTreeMap<AgentName, Addresses>,
    /// Set until the first report, which does not wait for a change.
    is_due: bool,
}

impl<'a> CloneReporter<'a> {
    pub(super) fn new(clones: &'a OwnClones) -> Self {
        Self {
            clones,
            changes: clones.watch(),
            reported: BTreeMap::new(),
            is_due: true,
        }
    }

    /// Returns an update for each agent whose processes have changed, possibly none. An empty list of processes
    /// withdraws the earlier report. Cancel safe.
    pub(super) async fn next(&mut self) -> Vec<PeerUpdate> {
        if !std::mem::take(&mut self.is_due) {
            self.changes.changed().await;
        }

        let current = self.clones.all();
        let ended = self
            .reported
            .keys()
            .filter(|agent| !current.contains_key(*agent));
        let mut changes: Vec<_> = ended.map(|agent| (agent.clone(), Vec::new())).collect();
        for (agent, addresses) in current.iter() {
            if self.reported.get(agent) != Some(addresses) {
                changes.push((agent.clone(), addresses.clone()));
            }
        }
        self.reported = current;

        let update = |(agent, processes)| PeerUpdate::Clones { agent, processes };
        changes.into_iter().map(update).collect()
    }
}
