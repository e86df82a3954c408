//! Follows the agents at this proxy, and decides what one peer must learn about them.
//!
//! Routes show a peer only that an agent is connected here. To choose among agents and paths, the peer needs more:
//!
//! | reporter | reports |
//! |---|---|
//! | [`SilenceReporter`] | agents whose connections have stopped answering |
//! | [`HealthReporter`] | services that fail their health checks |
//! | [`RoundTripReporter`] | the round-trip time to each agent |
//! | [`CloneReporter`] | agents whose identity several processes use |
//!
//! The peer is also notified when the config of an agent changes, because earlier answers to dials for that agent may
//! then be outdated. [`super::updates`] sends all of these on the control stream.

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
    /// Receives each agent with a change that the routes do not show, such as one of its config or its health.
    reconfigured: broadcast::Receiver<AgentName>,
}

impl<'a> AgentReporters<'a> {
    /// Creates the reporters, and returns them with the first updates for the peer: the services that are already
    /// failing.
    pub(super) fn new(directory: &'a AgentDirectory, link: &PeerLink) -> (Self, Vec<PeerUpdate>) {
        let mut reporters = Self {
            silence: SilenceReporter::new(directory),
            health: HealthReporter::new(&directory.connections),
            round_trips: RoundTripReporter::new(&directory.connections, &link.round_trips),
            clones: CloneReporter::new(&directory.clones),
            reconfigured: directory.changes.subscribe_reconfigured(),
        };
        // The empty list means all connected agents.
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
                // If the channel has overflowed, the list is empty, which means that any agent may have changed.
                let agents: Vec<AgentName> = agent.into_iter().collect();
                let mut updates = self.health.changes_of(&agents);
                updates.insert(0, PeerUpdate::Reconfigured(agents));
                updates
            }
        }
    }
}
