//! Agents without a connection here: those that have disconnected, and expected ones that are missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use certs::Enrolment;
use mesh_proto::name::{AgentName, NodeName};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use super::agent_connection::AgentConnection;
use crate::context::disconnect::DisconnectReason;

/// The maximum number of agents whose last disconnect is remembered. An entry takes about 200 bytes.
const DISCONNECTS_MAX: usize = 10_000;

/// Peers report the end of a connection here a little later and with less detail. Their reports within this time are
/// ignored.
const LATE_REPORT_WINDOW: Duration = Duration::from_secs(60);

/// Why an agent is no longer connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DisconnectCause {
    /// A connection here ended for this reason.
    Connection(DisconnectReason),
    /// The agent left the peer that held it, which knows the reason.
    AtPeer,
    /// The peer that held it has left or is down.
    WithPeer,
    /// It has tried to connect with a certificate that expired at this time, in Unix seconds.
    Expired(i64),
}

impl DisconnectCause {
    /// The name of the cause in the admin API.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Connection(reason) => reason.as_str(),
            Self::AtPeer => "at_peer",
            Self::WithPeer => "with_peer",
            Self::Expired(_) => "expired",
        }
    }
}

/// The last disconnect of an agent.
#[derive(Debug, Clone)]
pub(crate) struct Disconnect {
    pub(crate) at: Instant,
    pub(crate) cause: DisconnectCause,
    /// The proxy to which it was connected.
    pub(crate) proxy: NodeName,
    /// Details, if the connection was at this proxy.
    pub(crate) connection: Option<EndedConnection>,
}

/// The details of an ended connection.
#[derive(Debug, Clone)]
pub(crate) struct EndedConnection {
    pub(crate) remote: String,
    pub(crate) version: String,
    pub(crate) lasted: Duration,
}

/// The last disconnects and the expected agents.
#[derive(Debug)]
pub(crate) struct AbsentAgents {
    disconnects: Mutex<Disconnects>,
    expected: watch::Sender<Arc<BTreeSet<NodeName>>>,
}

/// The last disconnects, by agent and by age.
#[derive(Debug, Default)]
struct Disconnects {
    by_agent: BTreeMap<NodeName, (u64, Disconnect)>,
    by_number: BTreeMap<u64, NodeName>,
    next: u64,
}

impl Disconnects {
    fn insert(&mut self, agent: NodeName, end: Disconnect) {
        // It never returns, and would displace agents that may.
        if Enrolment::is_temporary(&agent) {
            return;
        }
        self.remove(&agent);
        if self.by_agent.len() >= DISCONNECTS_MAX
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
    pub(crate) fn new(expected: BTreeSet<NodeName>) -> Self {
        Self {
            disconnects: Mutex::default(),
            expected: watch::Sender::new(Arc::new(expected)),
        }
    }

    fn disconnects(&self) -> MutexGuard<'_, Disconnects> {
        self.disconnects.lock()
    }

    /// Replaces the set of expected agents.
    pub(crate) fn set_expected(&self, expected: BTreeSet<NodeName>) {
        self.expected.send_replace(Arc::new(expected));
    }

    /// The expected agents.
    pub(crate) fn expected(&self) -> Arc<BTreeSet<NodeName>> {
        self.expected.borrow().clone()
    }

    /// Subscribes to changes of the expected agents.
    pub(crate) fn watch_expected(&self) -> watch::Receiver<Arc<BTreeSet<NodeName>>> {
        self.expected.subscribe()
    }

    /// Forgets the last disconnect of an agent that has connected here.
    pub(crate) fn connected(&self, agent: &AgentName) {
        if let Some(agent) = agent.node() {
            self.disconnects().remove(&agent);
        }
    }

    /// Records the end of a connection here.
    pub(crate) fn ended(
        &self,
        own: &NodeName,
        connection: &AgentConnection,
        reason: DisconnectReason,
    ) {
        let Some(agent) = connection.agent.node() else {
            return;
        };
        let end = Disconnect {
            at: Instant::now(),
            cause: DisconnectCause::Connection(reason),
            proxy: own.clone(),
            connection: Some(EndedConnection {
                remote: connection.remote.to_string(),
                version: connection.version.clone(),
                lasted: connection.since.elapsed(),
            }),
        };
        self.disconnects().insert(agent, end);
    }

    /// Records that an agent which is connected to no proxy now has disconnected from a peer.
    pub(crate) fn lost(&self, agent: NodeName, proxy: &NodeName, cause: DisconnectCause) {
        let mut disconnects = self.disconnects();
        let now = Instant::now();
        let is_known = disconnects.by_agent.get(&agent).is_some_and(|(_, end)| {
            end.connection.is_some() && now.duration_since(end.at) < LATE_REPORT_WINDOW
        });
        if !is_known {
            let end = Disconnect {
                at: now,
                cause,
                proxy: proxy.clone(),
                connection: None,
            };
            disconnects.insert(agent, end);
        }
    }

    /// Records an attempt to connect with an expired certificate. Returns `true` unless the previous record was one, too.
    pub(crate) fn expired(&self, agent: &NodeName, own: &NodeName, not_after: i64) -> bool {
        let cause = DisconnectCause::Expired(not_after);
        let mut disconnects = self.disconnects();
        let was_known = disconnects
            .by_agent
            .get(agent)
            .is_some_and(|(_, end)| end.cause == cause);
        let end = Disconnect {
            at: Instant::now(),
            cause,
            proxy: own.clone(),
            connection: None,
        };
        disconnects.insert(agent.clone(), end);
        !was_known && disconnects.by_agent.contains_key(agent)
    }

    /// The agents whose last record is an attempt with an expired certificate, at most `age` ago.
    pub(crate) fn recently_expired(&self, age: Duration) -> Vec<NodeName> {
        let disconnects = self.disconnects();
        let recent = disconnects.by_agent.iter().filter(|(_, (_, end))| {
            matches!(end.cause, DisconnectCause::Expired(_)) && end.at.elapsed() <= age
        });
        recent.map(|(agent, _)| agent.clone()).collect()
    }

    /// Forgets the last disconnect of an agent. Returns `false` if none was remembered.
    pub(crate) fn forget(&self, agent: &NodeName) -> bool {
        self.disconnects().remove(agent)
    }

    /// The last disconnect of an agent, if it is remembered.
    pub(crate) fn last_disconnect(&self, agent: &NodeName) -> Option<Disconnect> {
        self.disconnects()
            .by_agent
            .get(agent)
            .map(|(_, end)| end.clone())
    }

    /// The agents whose last disconnect is remembered, ordered by name.
    pub(crate) fn disconnected(&self) -> Vec<NodeName> {
        self.disconnects().by_agent.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn name(text: &str) -> NodeName {
        text.parse().unwrap()
    }

    fn end(cause: DisconnectCause) -> Disconnect {
        Disconnect {
            at: Instant::now(),
            cause,
            proxy: name("proxy-1"),
            connection: None,
        }
    }

    #[tokio::test]
    async fn the_oldest_disconnects_are_forgotten_first() {
        let mut disconnects = Disconnects::default();
        for number in 0..=DISCONNECTS_MAX {
            disconnects.insert(name(&format!("a{number}")), end(DisconnectCause::AtPeer));
            if number == 2 {
                // Its new disconnect is now the latest.
                disconnects.insert(name("a0"), end(DisconnectCause::WithPeer));
            }
        }
        assert_eq!(disconnects.by_agent.len(), DISCONNECTS_MAX);
        assert_eq!(disconnects.by_number.len(), DISCONNECTS_MAX);
        assert!(!disconnects.by_agent.contains_key(&name("a1")));
        assert_eq!(
            disconnects.by_agent[&name("a0")].1.cause,
            DisconnectCause::WithPeer
        );
        assert!(disconnects.remove(&name("a0")));
        assert!(!disconnects.remove(&name("a0")));
        assert_eq!(disconnects.by_number.len(), DISCONNECTS_MAX - 1);
    }

    #[tokio::test(start_paused = true)]
    async fn late_reports_of_peers_are_ignored() {
        let agents = AbsentAgents::new(BTreeSet::new());
        let of_a_connection = Disconnect {
            connection: Some(EndedConnection {
                remote: "192.0.2.1:4000".into(),
                version: "1".into(),
                lasted: Duration::from_secs(9),
            }),
            ..end(DisconnectCause::Connection(DisconnectReason::IdleTimeout))
        };
        agents.disconnects().insert(name("a1"), of_a_connection);
        let cause = || agents.last_disconnect(&name("a1")).unwrap().cause;
        agents.lost(name("a1"), &name("proxy-2"), DisconnectCause::AtPeer);
        assert_eq!(
            cause(),
            DisconnectCause::Connection(DisconnectReason::IdleTimeout)
        );
        // After this time, the report is about another connection.
        tokio::time::sleep(LATE_REPORT_WINDOW).await;
        agents.lost(name("a1"), &name("proxy-2"), DisconnectCause::AtPeer);
        assert_eq!(cause(), DisconnectCause::AtPeer);
        agents.connected(&AgentName::from(name("a1")));
        assert!(agents.last_disconnect(&name("a1")).is_none());
    }
}
