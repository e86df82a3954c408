//! Reports to a peer which agents are silent here, so that its dials and streams need not wait for them.

use std::collections::BTreeSet;
use std::hash::BuildHasher as _;
use std::time::Duration;

use mesh_proto::name::AgentName;
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use tokio::sync::{Notify, broadcast};
use tokio::time::Instant;

use super::AgentDirectory;

/// The most agents that one peer can list. Dials of further ones wait for its refusal.
const AGENTS_MAX: usize = 20_000;

/// How often the listed agents are checked for the end of their silence.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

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

/// The agents that this proxy has reported to one peer.
pub(crate) struct SilenceReporter<'a> {
    directory: &'a AgentDirectory,
    suspects: broadcast::Receiver<AgentName>,
    listed: BTreeSet<AgentName>,
    check_at: Instant,
}

impl<'a> SilenceReporter<'a> {
    pub(crate) fn new(directory: &'a AgentDirectory) -> Self {
        Self {
            directory,
            suspects: directory.changes.subscribe_silent(),
            listed: BTreeSet::new(),
            check_at: Instant::now(),
        }
    }

    /// Returns all agents with streams, because the channel has dropped some.
    fn after_lag(&mut self) -> Vec<AgentName> {
        self.suspects = self.suspects.resubscribe();
        let connections = self.directory.connections.all().into_iter();
        connections
            .filter(|it| it.streams() > 0)
            .map(|it| it.agent.clone())
            .collect()
    }

    /// Returns the next agents to report, and whether each is silent. Cancel safe.
    pub(crate) async fn next(&mut self) -> Vec<(AgentName, bool)> {
        let connections = &self.directory.connections;
        let mut changes = Vec::new();
        while changes.is_empty() {
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(self.check_at), if !self.listed.is_empty() => {
                    self.check_at = Instant::now() + CHECK_INTERVAL;
                    let ended = self.listed.extract_if(.., |agent| !connections.is_silent(agent));
                    changes.extend(ended.map(|agent| (agent, false)));
                }
                suspect = self.suspects.recv() => {
                    let suspects = suspect.map_or_else(|_| self.after_lag(), |agent| vec![agent]);
                    let is_new = |agent: &AgentName| connections.is_silent(agent) && self.listed.insert(agent.clone());
                    changes.extend(suspects.into_iter().filter(is_new).map(|agent| (agent, true)));
                }
            }
        }
        changes
    }
}
