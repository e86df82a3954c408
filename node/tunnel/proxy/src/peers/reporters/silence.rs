//! Reports to a peer which agents are silent here, so that its dials and streams need not wait for them.
//!
//! An agent is [*silent*](mesh_proto::silence) if none of its connections to this proxy answers probes. The peer cannot
//! notice that, because its own connection to this proxy still works. The [`AgentDirectory`] announces the start of a
//! silence, but only if streams or dials wait for that agent. This file polls for the end of the silence.
//! [`super::AgentReporters`] has one [`SilenceReporter`] for each connection to a peer.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_proto::name::AgentName;
use mesh_proto::wire::peer_update::PeerUpdate;
use tokio::sync::broadcast;
use tokio::time::Instant;

use crate::directory::AgentDirectory;

/// How often the agents that were reported as silent are checked for the end of their silence.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The agents that this proxy has reported to one peer.
pub(super) struct SilenceReporter<'a> {
    directory: &'a AgentDirectory,
    /// The agents that may have become silent.
    suspects: broadcast::Receiver<AgentName>,
    /// The agents that the peer currently considers silent.
    reported: BTreeSet<AgentName>,
    check_at: Instant,
}

impl<'a> SilenceReporter<'a> {
    pub(super) fn new(directory: &'a AgentDirectory) -> Self {
        Self {
            directory,
            suspects: directory.changes.subscribe_silent(),
            reported: BTreeSet::new(),
            check_at: Instant::now(),
        }
    }

    /// Recovers from an overflow of `suspects`. The lost names are unknown, so this returns all agents that have
    /// streams as suspects. The silence of an idle agent delays no stream.
    fn after_lag(&mut self) -> Vec<AgentName> {
        self.suspects = self.suspects.resubscribe();
        let connections = self.directory.connections.all().into_iter();
        connections
            .filter(|connection| connection.streams() > 0)
            .map(|connection| connection.agent.clone())
            .collect()
    }

    /// Returns the next agents to report, and whether each is silent. Cancel safe.
    pub(super) async fn next(&mut self) -> Vec<PeerUpdate> {
        let connections = &self.directory.connections;
        let mut changes = Vec::new();
        while changes.is_empty() {
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(self.check_at), if !self.reported.is_empty() => {
                    self.check_at = Instant::now() + CHECK_INTERVAL;
                    let ended = self.reported.extract_if(.., |agent| !connections.is_silent(agent));
                    changes.extend(ended.map(|agent| PeerUpdate::Silence { agent, is_silent: false }));
                }
                suspect = self.suspects.recv() => {
                    let suspects = suspect.map_or_else(|_| self.after_lag(), |agent| vec![agent]);
                    let is_new = |agent: &AgentName| {
                        connections.is_silent(agent) && self.reported.insert(agent.clone())
                    };
                    changes.extend(suspects.into_iter().filter(is_new).map(|agent| PeerUpdate::Silence { agent, is_silent: true }));
                }
            }
        }
        changes
    }
}
