//! Agents without a session here: those that have disconnected, and expected ones that are missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mesh_proto::name::{AgentName, NodeName};
use tokio::sync::watch;
use tokio::time::Instant;

use super::session::{Ending, Session};

/// The most agents whose last disconnect is remembered. An entry takes about 200 bytes.
const GONE_MAX: usize = 10_000;

/// Peers report the end of a session here a little later and with less detail. Their reports within this time are
/// ignored.
const SAME_END: Duration = Duration::from_secs(60);

/// Why an agent is no longer connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// A session here ended for this reason.
    Session(Ending),
    /// The agent left the peer that held it, which knows the reason.
    AtPeer,
    /// The peer that held it has left or is down.
    WithPeer,
}

impl Cause {
    /// The name of the cause in the admin API.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Session(ending) => ending.as_str(),
            Self::AtPeer => "at_peer",
            Self::WithPeer => "with_peer",
        }
    }
}

/// The last disconnect of an agent.
#[derive(Debug, Clone)]
pub(super) struct Disconnect {
    pub(super) at: Instant,
    pub(super) cause: Cause,
    /// The proxy to which it was connected.
    pub(super) proxy: NodeName,
    /// Details, if the session was at this proxy.
    pub(super) session: Option<EndedSession>,
}

/// The details of an ended session.
#[derive(Debug, Clone)]
pub(super) struct EndedSession {
    pub(super) remote: String,
    pub(super) version: String,
    pub(super) lasted: Duration,
}

/// The last disconnects and the expected agents.
#[derive(Debug)]
pub(super) struct AbsentAgents {
    ends: Mutex<Ends>,
    expected: watch::Sender<Arc<BTreeSet<NodeName>>>,
}

/// The last disconnects, by agent and by age.
#[derive(Debug, Default)]
struct Ends {
    by_agent: BTreeMap<NodeName, (u64, Disconnect)>,
    by_number: BTreeMap<u64, NodeName>,
    next: u64,
}

impl Ends {
    fn insert(&mut self, agent: NodeName, end: Disconnect) {
        self.remove(&agent);
        if self.by_agent.len() >= GONE_MAX
            && let Some((_, oldest)) = self.by_number.pop_first()
        {
            self.by_agent.remove(&oldest);
        }
        self.by_number.insert(self.next, agent.clone());
        self.by_agent.insert(agent, (self.next, end));
        self.next += 1;
    }

    fn remove(&mut self, agent: &NodeName) -> bool {
        let Some((number, _)) = self.by_agent.remove(agent) else {
            return false;
        };
        self.by_number.remove(&number);
        true
    }
}

impl AbsentAgents {
    pub(super) fn new(expected: BTreeSet<NodeName>) -> Self {
        Self {
            ends: Mutex::default(),
            expected: watch::Sender::new(Arc::new(expected)),
        }
    }

    fn ends(&self) -> MutexGuard<'_, Ends> {
        self.ends.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the set of expected agents.
    pub(super) fn expect(&self, expected: BTreeSet<NodeName>) {
        self.expected.send_replace(Arc::new(expected));
    }

    /// The expected agents.
    pub(super) fn expected(&self) -> Arc<BTreeSet<NodeName>> {
        self.expected.borrow().clone()
    }

    /// Subscribes to changes of the expected agents.
    pub(super) fn watch_expected(&self) -> watch::Receiver<Arc<BTreeSet<NodeName>>> {
        self.expected.subscribe()
    }

    /// Forgets the last disconnect of an agent that has connected here.
    pub(super) fn connected(&self, agent: &AgentName) {
        if let Some(agent) = agent.node() {
            self.ends().remove(&agent);
        }
    }

    /// Records the end of a session here.
    pub(super) fn ended(&self, own: &NodeName, session: &Session, ending: Ending) {
        let Some(agent) = session.agent.node() else {
            return;
        };
        let end = Disconnect {
            at: Instant::now(),
            cause: Cause::Session(ending),
            proxy: own.clone(),
            session: Some(EndedSession {
                remote: session.remote.to_string(),
                version: session.version.clone(),
                lasted: session.since.elapsed(),
            }),
        };
        self.ends().insert(agent, end);
    }

    /// Records that an agent which is connected to no proxy now has disconnected from a peer.
    pub(super) fn lost(&self, agent: NodeName, proxy: &NodeName, cause: Cause) {
        let mut ends = self.ends();
        let now = Instant::now();
        let is_known = ends
            .by_agent
            .get(&agent)
            .is_some_and(|(_, end)| end.session.is_some() && now.duration_since(end.at) < SAME_END);
        if !is_known {
            let end = Disconnect {
                at: now,
                cause,
                proxy: proxy.clone(),
                session: None,
            };
            ends.insert(agent, end);
        }
    }

    /// Forgets the last disconnect of an agent. Returns `false` if none was remembered.
    pub(super) fn forget(&self, agent: &NodeName) -> bool {
        self.ends().remove(agent)
    }

    /// The last disconnect of an agent, if it is remembered.
    pub(super) fn end(&self, agent: &NodeName) -> Option<Disconnect> {
        self.ends().by_agent.get(agent).map(|(_, end)| end.clone())
    }

    /// The agents whose last disconnect is remembered, ordered by name.
    pub(super) fn disconnected(&self) -> Vec<NodeName> {
        self.ends().by_agent.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn name(text: &str) -> NodeName {
        text.parse().unwrap()
    }

    fn end(cause: Cause) -> Disconnect {
        Disconnect {
            at: Instant::now(),
            cause,
            proxy: name("proxy-1"),
            session: None,
        }
    }

    #[tokio::test]
    async fn the_oldest_disconnects_are_forgotten_first() {
        let mut ends = Ends::default();
        for number in 0..=GONE_MAX {
            ends.insert(name(&format!("a{number}")), end(Cause::AtPeer));
            if number == 2 {
                // Its new disconnect is now the latest.
                ends.insert(name("a0"), end(Cause::WithPeer));
            }
        }
        assert_eq!(ends.by_agent.len(), GONE_MAX);
        assert_eq!(ends.by_number.len(), GONE_MAX);
        assert!(!ends.by_agent.contains_key(&name("a1")));
        assert_eq!(ends.by_agent[&name("a0")].1.cause, Cause::WithPeer);
        assert!(ends.remove(&name("a0")));
        assert!(!ends.remove(&name("a0")));
        assert_eq!(ends.by_number.len(), GONE_MAX - 1);
    }

    #[tokio::test(start_paused = true)]
    async fn late_reports_of_peers_are_ignored() {
        let agents = AbsentAgents::new(BTreeSet::new());
        let of_a_session = Disconnect {
            session: Some(EndedSession {
                remote: "192.0.2.1:4000".into(),
                version: "1".into(),
                lasted: Duration::from_secs(9),
            }),
            ..end(Cause::Session(Ending::IdleTimeout))
        };
        agents.ends().insert(name("a1"), of_a_session);
        let cause = || agents.end(&name("a1")).unwrap().cause;
        agents.lost(name("a1"), &name("proxy-2"), Cause::AtPeer);
        assert_eq!(cause(), Cause::Session(Ending::IdleTimeout));
        // After this time, the report is about another connection.
        tokio::time::sleep(SAME_END).await;
        agents.lost(name("a1"), &name("proxy-2"), Cause::AtPeer);
        assert_eq!(cause(), Cause::AtPeer);
        agents.connected(&AgentName::from(name("a1")));
        assert!(agents.end(&name("a1")).is_none());
    }
}
