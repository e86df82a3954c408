//! How far the agents of a peer are from it, and whether that peer wants to know the same of this proxy.

use std::collections::HashMap;
use std::time::Duration;

use mesh_proto::name::AgentName;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The most agents that one peer can list. Further ones count as next to it.
const AGENTS_MAX: usize = 100_000;

/// What a peer has reported and requested.
#[derive(Debug)]
pub(crate) struct RoundTrips {
    /// In milliseconds.
    by_agent: Mutex<HashMap<AgentName, u16>>,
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

    pub(crate) fn set(&self, agent: AgentName, ms: u16) {
        let mut by_agent = self.by_agent.lock();
        by_agent.remove(&agent);
        if ms > 0 && by_agent.len() < AGENTS_MAX {
            by_agent.insert(agent, ms);
        }
    }

    pub(crate) fn watch_wanted(&self) -> watch::Receiver<bool> {
        self.is_wanted.subscribe()
    }

    pub(crate) fn set_wanted(&self, is_wanted: bool) {
        self.is_wanted.send_replace(is_wanted);
    }
}
