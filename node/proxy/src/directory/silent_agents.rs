//! The agents that are silent at a peer. Dials and streams do not wait for them.

use std::collections::BTreeSet;
use std::hash::BuildHasher as _;

use mesh_proto::name::AgentName;
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use tokio::sync::Notify;

/// The most agents that one peer can list. Dials of further ones wait for its refusal.
const AGENTS_MAX: usize = 20_000;

/// The agents that a peer has reported as silent.
#[derive(Debug)]
pub(crate) struct SilentAgents {
    listed: Mutex<BTreeSet<AgentName>>,
    /// By the hash of the name, so that an agent wakes few streams of others.
    added: [Notify; 256],
}

impl SilentAgents {
    pub(crate) fn new() -> Self {
        Self {
            listed: Mutex::default(),
            added: std::array::from_fn(|_| Notify::new()),
        }
    }

    fn added(&self, agent: &AgentName) -> &Notify {
        &self.added[usize::from(FxBuildHasher.hash_one(agent.as_str()).to_be_bytes()[0])]
    }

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

    pub(crate) async fn until_listed(&self, agent: &AgentName) {
        loop {
            let added = self.added(agent).notified();
            if self.contains(agent) {
                return;
            }
            added.await;
        }
    }
}
