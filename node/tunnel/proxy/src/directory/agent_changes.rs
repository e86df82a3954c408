//! Tracks the events that can change the result of a dial.
//!
//! An HTTP ingress keeps idle connections through agents in a pool. It may reuse one only if a new dial would have the
//! same result. That is in doubt when a connection of the agent begins or ends, here or at a peer, or when the agent's
//! config changes. The tasks that serve agents and peers report these *changes* here.
//!
//! A reader can compare the agent's [revision](AgentChanges::revision) with an earlier one, or
//! [watch](AgentChanges::watch) for changes, as pools do to close their idle connections. Two channels
//! feed the reports that this proxy sends to its peers (`peers/reporters.rs`).

use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU64, Ordering};

use mesh_io::changes::{Changes, Watcher};
use mesh_proto::name::AgentName;
use rustc_hash::FxBuildHasher;
use tokio::sync::broadcast;

/// The number of counters. Agents share them, so that memory does not grow with their number; a collision only
/// costs a new connection now and then.
const REVISIONS: usize = 1024;

/// The maximum number of changes that a slow subscriber may lag behind.
const CHANGES_MAX: usize = 256;

/// Counts the changes of all agents, and notifies watchers.
///
/// The counters are raised before watchers are notified, so a watcher always reads the new revision.
#[derive(Debug)]
pub(crate) struct AgentChanges {
    /// The counters, indexed by a hash of the agent's name.
    revisions: Box<[AtomicU64]>,
    /// Counts the changes of all agents together.
    all: Changes,
    /// Agents at this proxy whose config has changed. Peers are notified of them.
    reconfigured: broadcast::Sender<AgentName>,
    /// Agents at this proxy that are in use, and may be [silent](mesh_proto::silence). Peers are notified of them too.
    silent: broadcast::Sender<AgentName>,
}

impl AgentChanges {
    pub(crate) fn new() -> Self {
        Self {
            revisions: (0..REVISIONS).map(|_| AtomicU64::new(0)).collect(),
            all: Changes::default(),
            reconfigured: broadcast::Sender::new(CHANGES_MAX),
            silent: broadcast::Sender::new(CHANGES_MAX),
        }
    }

    fn counter(&self, agent: &AgentName) -> &AtomicU64 {
        let hash = FxBuildHasher.hash_one(agent.as_str());
        // The high bits of this hash are the best distributed ones.
        &self.revisions[(hash >> 32) as usize % REVISIONS]
    }

    /// The *revision* of an agent: a number that increases with each of its changes. It also increases with the changes
    /// of the few agents that share its counter.
    pub(crate) fn revision(&self, agent: &AgentName) -> u64 {
        self.counter(agent).load(Ordering::Acquire)
    }

    /// A number that increases with each change of any agent.
    pub(crate) fn version(&self) -> u64 {
        self.all.version()
    }

    /// Records a change of an agent: a new dial may take another path or be refused.
    pub(crate) fn notify(&self, agent: &AgentName) {
        self.counter(agent).fetch_add(1, Ordering::AcqRel);
        self.all.notify();
    }

    /// Records a change of all agents.
    pub(crate) fn notify_all(&self) {
        for counter in &self.revisions {
            counter.fetch_add(1, Ordering::AcqRel);
        }
        self.all.notify();
    }

    /// Records a change of an agent at this proxy that peers cannot see in its routes, such as a new config.
    pub(crate) fn notify_reconfigured(&self, agent: &AgentName) {
        self.notify(agent);
        // Fails when there are no peers.
        let _ = self.reconfigured.send(agent.clone());
    }

    /// Records that streams or dials wait on a silent connection of an agent at this proxy.
    pub(crate) fn notify_silent(&self, agent: &AgentName) {
        // Fails when there are no peers.
        let _ = self.silent.send(agent.clone());
    }

    /// Receives the agents of [`Self::notify_silent`].
    pub(crate) fn subscribe_silent(&self) -> broadcast::Receiver<AgentName> {
        self.silent.subscribe()
    }

    /// Returns a watcher of the changes of all agents.
    pub(crate) fn watch(&self) -> Watcher {
        self.all.watch()
    }

    /// Receives each agent of this proxy that gets another config.
    pub(crate) fn subscribe_reconfigured(&self) -> broadcast::Receiver<AgentName> {
        self.reconfigured.subscribe()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_change_gives_its_agent_another_revision() {
        let changes = AgentChanges::new();
        let agents: Vec<AgentName> = (0..100)
            .map(|number| format!("a{number}").parse().unwrap())
            .collect();
        let before: Vec<u64> = agents.iter().map(|agent| changes.revision(agent)).collect();
        changes.notify(&agents[7]);
        let changed = agents
            .iter()
            .zip(&before)
            .filter(|(agent, before)| changes.revision(agent) != **before);
        let changed: Vec<&str> = changed.map(|(agent, _)| agent.as_str()).collect();
        assert!(changed.contains(&"a7"), "{changed:?}");
        // Few agents share a counter with it.
        assert!(changed.len() <= 3, "{changed:?}");
        let before = changes.revision(&agents[8]);
        changes.notify_all();
        assert_ne!(changes.revision(&agents[8]), before);
    }
}
