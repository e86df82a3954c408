//! The round trips between one peer and its agents.
//!
//! A dial through a peer travels two legs: to the peer, and from there to the agent. This proxy measures only the
//! first. To choose the nearest path, the router adds the second, which the peer reports on request. Each
//! [`PeerLink`](super::peer_links::PeerLink) has one [`RoundTrips`], which `peers/updates.rs` writes.

use std::collections::HashMap;
use std::time::Duration;

use mesh_proto::name::AgentName;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The most agents that one peer can list. Further ones count as having a round trip of zero.
const AGENTS_MAX: usize = 100_000;

/// The round trips that a peer has reported, and whether it requests those of this proxy.
#[derive(Debug)]
pub(crate) struct RoundTrips {
    /// In milliseconds.
    by_agent: Mutex<HashMap<AgentName, u16>>,
    /// Whether the peer wants the round trips from this proxy to its own agents.
    is_wanted: watch::Sender<bool>,
}

impl RoundTrips {
    pub(crate) fn new() -> Self {
        Self {
            by_agent: Mutex::default(),
            is_wanted: watch::Sender::new(false),
        }
    }

    /// The round trip from the peer to `agent`, or zero without a report.
    pub(crate) fn of(&self, agent: &AgentName) -> Duration {
        let ms = self.by_agent.lock().get(agent).copied();
        Duration::from_millis(ms.unwrap_or(0).into())
    }

    /// Records a reported round trip in milliseconds. Zero removes the entry.
    pub(crate) fn set(&self, agent: AgentName, ms: u16) {
        let mut by_agent = self.by_agent.lock();
        by_agent.remove(&agent);
        if ms > 0 && by_agent.len() < AGENTS_MAX {
            by_agent.insert(agent, ms);
        }
    }

    /// Subscribes to whether the peer wants this proxy to report the round trips to the agents here.
    pub(crate) fn watch_wanted(&self) -> watch::Receiver<bool> {
        self.is_wanted.subscribe()
    }

    /// Records that the peer has requested those reports, or has cancelled its request.
    pub(crate) fn set_wanted(&self, is_wanted: bool) {
        self.is_wanted.send_replace(is_wanted);
    }
}
