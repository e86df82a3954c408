//! The agents that are [silent](mesh_proto::silence) at one peer: their connections there are open, but have stopped
//! answering.
//!
//! Only the peer can observe that. It reports these agents, so that this proxy's streams and dials need not wait for
//! them. Each [`PeerLink`](super::peer_links::PeerLink) has one list, which `peers/updates.rs` writes and the router
//! reads.

use std::collections::BTreeSet;
use std::hash::BuildHasher as _;

use mesh_proto::name::AgentName;
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use tokio::sync::Notify;

/// The most agents that one peer can list. A dial to a further one waits until the peer refuses it.
const AGENTS_MAX: usize = 20_000;

/// The agents that a peer has reported as silent.
#[derive(Debug)]
pub(crate) struct SilentAgents {
    listed: Mutex<BTreeSet<AgentName>>,
    /// Wakes the callers of [`Self::until_listed`]. Indexed by a hash of the name, so that a newly listed agent wakes
    /// few of the tasks that wait for other agents.
    added: [Notify; 256],
}

impl SilentAgents {
    pub(crate) fn new() -> Self {
        Self {
            listed: Mutex::default(),
            added: std::array::from_fn(|_| Notify::new()),
        }
    }

    /// The notifier for `agent`, which it shares with other agents. The index is one byte of the name's hash, so it is
    /// always within the 256 entries.
    fn added(&self, agent: &AgentName) -> &Notify {
        &self.added[usize::from(FxBuildHasher.hash_one(agent.as_str()).to_be_bytes()[0])]
    }

    /// Records the peer's report that an agent is silent, or no longer is. A newly listed agent wakes the tasks that
    /// wait for it. A full list ignores further agents.
    pub(crate) fn set(&self, agent: &AgentName, is_silent: bool) {
        let mut listed = self.listed.lock();
        if !is_silent {
            listed.remove(agent);
        } else if listed.len() < AGENTS_MAX && listed.insert(agent.clone()) {
            drop(listed);
            self.added(agent).notify_waiters();
        }
    }

    pub(crate) fn contains(&self, agent: &AgentName) -> bool {
        self.listed.lock().contains(agent)
    }

    /// Completes when the peer reports the agent as silent, or at once if it already has.
    pub(crate) async fn until_listed(&self, agent: &AgentName) {
        loop {
            // Created before the check, so that a report between the check and the wait is not missed.
            let added = self.added(agent).notified();
            if self.contains(agent) {
                return;
            }
            added.await;
        }
    }
}
