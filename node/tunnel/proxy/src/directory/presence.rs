//! Tracks which agents are online in the whole mesh, for the events of an embedding program.
//!
//! An agent is *online* while it has a connection to this proxy or to a peer. The tasks that change either call
//! [`AgentDirectory::update_presence`] afterwards. Nothing is tracked until the program first subscribes.

use std::collections::BTreeSet;

use mesh_proto::name::{AgentName, NodeName};
use parking_lot::Mutex;
use tokio::sync::broadcast;
use tokio::time::Instant;

use super::AgentDirectory;
use super::absent::Disconnect;

/// The most changes that a subscriber may lag behind. It exceeds the agents that one proxy usually loses at once.
const CHANGES_MAX: usize = 16_384;

/// An agent has come online, or has gone offline.
#[derive(Debug, Clone)]
pub(crate) enum PresenceChange {
    Online(NodeName),
    /// With the time, and the record of the disconnect if there is one.
    Offline(NodeName, Instant, Option<Box<Disconnect>>),
}

/// The lock orders the changes, so that those of one agent alternate.
#[derive(Debug, Default)]
pub(super) struct Presence(Mutex<Option<Tracked>>);

#[derive(Debug)]
struct Tracked {
    online: BTreeSet<NodeName>,
    changes: broadcast::Sender<PresenceChange>,
}

impl AgentDirectory {
    /// The agents of this cluster that are online.
    pub(crate) fn online_agents(&self) -> BTreeSet<NodeName> {
        let mut online = BTreeSet::from_iter(self.connections.names());
        online.retain(|agent| self.connections.has(&agent.into()));
        online.extend(self.agents_at_peers());
        online
    }

    /// Returns the agents that are online, and a receiver of all later changes.
    pub(crate) fn subscribe_presence(
        &self,
    ) -> (BTreeSet<NodeName>, broadcast::Receiver<PresenceChange>) {
        let mut presence = self.presence.0.lock();
        let tracked = presence.get_or_insert_with(|| Tracked {
            online: self.online_agents(),
            changes: broadcast::Sender::new(CHANGES_MAX),
        });
        (tracked.online.clone(), tracked.changes.subscribe())
    }

    /// Call this after a connection or a route of `agent` has begun or ended, and its disconnect has been recorded.
    pub(crate) fn update_presence(&self, agent: &AgentName) {
        if let Some(tracked) = &mut *self.presence.0.lock()
            && let Some(name) = agent.node()
        {
            self.compare(tracked, name);
        }
    }

    /// Call this after the copy of a peer's routes was replaced, which removes routes without naming them.
    pub(crate) fn update_all_presence(&self) {
        if let Some(tracked) = &mut *self.presence.0.lock() {
            for name in tracked.online.clone() {
                self.compare(tracked, name);
            }
        }
    }

    fn compare(&self, tracked: &mut Tracked, name: NodeName) {
        let change = match (
            tracked.online.contains(&name),
            self.is_connected(&(&name).into()),
        ) {
            (false, true) => {
                tracked.online.insert(name.clone());
                PresenceChange::Online(name)
            }
            (true, false) => {
                tracked.online.remove(&name);
                let end = self.absent.last_disconnect(&name).map(Box::new);
                PresenceChange::Offline(name, Instant::now(), end)
            }
            (false, false) | (true, true) => return,
        };
        // Fails when all subscribers have gone.
        let _ = tracked.changes.send(change);
    }
}
