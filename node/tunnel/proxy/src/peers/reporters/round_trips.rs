//! Reports to a peer the round-trip time from this proxy to each of its agents.
//!
//! A peer can prefer near agents for a site or a published port (`prefer = "near"`). It cannot measure the path from
//! this proxy to an agent itself, and requests these reports. Other peers get none. Only changes are sent, and an agent
//! without a report counts as 0 ms. [`super::AgentReporters`] has one [`RoundTripReporter`] for each connection to a
//! peer.

use std::collections::HashMap;
use std::time::Duration;

use mesh_io::tasks::sleep_until;
use mesh_proto::name::AgentName;
use mesh_proto::wire::peer_update::{PeerUpdate, ROUND_TRIPS_MAX};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::directory::agent_connection::AgentConnections;
use crate::directory::round_trips::RoundTrips;

/// The shortest time between two *passes*, each of which reads the round-trip times of all agents.
const PASS_INTERVAL: Duration = Duration::from_secs(2);

/// Each agent adds this to the interval, which bounds the work for one peer.
const INTERVAL_PER_AGENT: Duration = Duration::from_millis(2);

/// Smaller changes are not reported, in milliseconds.
const CHANGE_MS_MIN: u16 = 3;

/// The round trips that this proxy has reported to one peer.
pub(super) struct RoundTripReporter<'a> {
    connections: &'a AgentConnections,
    /// Whether the peer currently requests the reports.
    is_wanted: watch::Receiver<bool>,
    /// The last reported time of each agent, in milliseconds.
    reported: HashMap<AgentName, u16>,
    pass_at: Instant,
}

impl<'a> RoundTripReporter<'a> {
    /// Creates the reporter. `peer` is the round-trip state of the peer's connection. Only its flag is used, which
    /// shows whether the peer requests reports.
    pub(super) fn new(connections: &'a AgentConnections, peer: &RoundTrips) -> Self {
        Self {
            connections,
            is_wanted: peer.watch_wanted(),
            reported: HashMap::new(),
            pass_at: Instant::now(),
        }
    }

    /// Returns the next changes. Cancel safe.
    pub(super) async fn next(&mut self) -> Vec<PeerUpdate> {
        loop {
            let is_wanted = *self.is_wanted.borrow_and_update();
            tokio::select! {
                biased;
                () = sleep_until(is_wanted.then_some(self.pass_at)) => {
                    let changes = self.pass();
                    if !changes.is_empty() {
                        let parts = changes.chunks(ROUND_TRIPS_MAX);
                        return parts.map(|part| PeerUpdate::RoundTrips(part.to_vec())).collect();
                    }
                }
                Ok(()) = self.is_wanted.changed() => {}
            }
        }
    }

    /// Visits all agents, and schedules the next pass. Returns the times that have changed, in milliseconds, with 0 for
    /// each reported agent that has disconnected.
    fn pass(&mut self) -> Vec<(AgentName, u16)> {
        let names = self.connections.names();
        let count = u32::try_from(names.len()).unwrap_or(u32::MAX);
        self.pass_at = Instant::now() + PASS_INTERVAL + INTERVAL_PER_AGENT * count;

        let mut changes = Vec::new();
        self.reported.retain(|agent, _| {
            let is_connected = self.connections.has(agent);
            changes.extend((!is_connected).then(|| (agent.clone(), 0)));
            is_connected
        });

        for agent in names.iter().map(AgentName::from) {
            // Of an agent's connections, new streams use the first one. Its minimum round-trip time shows the distance
            // without the delay of queues.
            let Some(connection) = self.connections.live(&agent).into_iter().next() else {
                continue;
            };
            let ms = u16::try_from(connection.quic.min_rtt().as_millis()).unwrap_or(u16::MAX);
            if ms.abs_diff(self.reported.get(&agent).copied().unwrap_or(0)) >= CHANGE_MS_MIN {
                self.reported.insert(agent.clone(), ms);
                changes.push((agent, ms));
            }
        }
        changes
    }
}
