//! Follows the agents at this proxy, and decides what one peer must learn about them.

mod clones;
mod health;
mod round_trips;
mod silence;

use mesh_proto::name::AgentName;
use mesh_proto::wire::peer_update::PeerUpdate;
use tokio::sync::broadcast;

use self::clones::CloneReporter;
use self::health::HealthReporter;
use self::round_trips::RoundTripReporter;
use self::silence::SilenceReporter;
use crate::directory::AgentDirectory;
use crate::directory::peer_links::PeerLink;

/// All reporters for one connection to a peer. Each remembers what it has reported there.
pub(super) struct AgentReporters<'a> {
    silence: SilenceReporter<'a>,
    health: HealthReporter<'a>,
    round_trips: RoundTripReporter<'a>,
    clones: CloneReporter<'a>,
    reconfigured: broadcast::Receiver<AgentName>,
}

impl<'a> AgentReporters<'a> {
    /// Also returns the first updates for the peer.
    pub(super) fn new(directory: &'a AgentDirectory, link: &PeerLink) -> (Self, Vec<PeerUpdate>) {
        let mut reporters = Self {
            silence: SilenceReporter::new(directory),
            health: HealthReporter::new(&directory.connections),
            round_trips: RoundTripReporter::new(&directory.connections, &link.round_trips),
            clones: CloneReporter::new(&directory.clones),
            reconfigured: directory.changes.subscribe_reconfigured(),
        };
        let first = reporters.health.changes_of(&[]);
        (reporters, first)
    }

    /// Waits for the next updates. Cancel safe.
    pub(super) async fn next(&mut self) -> Vec<PeerUpdate> {
        tokio::select! {
            biased;
            updates = self.silence.next() => updates,
            updates = self.health.next() => updates,
            updates = self.round_trips.next() => updates,
            updates = self.clones.next() => updates,
            agent = self.reconfigured.recv() => {
                // After too many changes, the list is empty, which means any agent.
                let agents: Vec<AgentName> = agent.into_iter().collect();
                let mut updates = self.health.changes_of(&agents);
                updates.insert(0, PeerUpdate::Reconfigured(agents));
                updates
            }
        }
    }
}
