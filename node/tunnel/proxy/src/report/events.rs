//! The events of the whole mesh, for an embedding program.

use std::collections::btree_set;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use mesh_io::net::BoxFuture;
use mesh_proto::name::NodeName;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use super::ProxyReporter;
use super::agents::why;
use crate::directory::AgentDirectory;
use crate::directory::absent::{Disconnect, DisconnectCause};
use crate::directory::presence::PresenceChange;

/// A peer withdraws the route of an agent that leaves, and records the reason only when the connection has ended.
const REASON_DELAY: Duration = Duration::from_millis(250);

/// A change of the agents that are online, at any proxy of the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The agent is online. Its further connections, and its moves between proxies, cause no event.
    #[non_exhaustive]
    Connected {
        /// The agent's name.
        agent: NodeName,
    },
    /// The agent has lost its last connection.
    #[non_exhaustive]
    Disconnected {
        /// The agent's name.
        agent: NodeName,
        /// The reason as in `mesh agents --json`, such as `left`, `idle_timeout`, `kicked` or `with_peer`.
        reason: &'static str,
        /// The reason, for people.
        message: String,
    },
    /// The consumer was too slow, and events are lost. The stream begins again, so forget which agents were online.
    Missed,
}

/// The events of `Proxy::events`. It begins with [`Event::Connected`] for each agent that is online, and ends with the
/// proxy. A slow consumer delays nothing.
pub struct Events(BoxStream<'static, Event>);

impl Events {
    pub(crate) fn new(reporter: &ProxyReporter) -> Self {
        let ended = reporter.lifecycle.cut.clone().cancelled_owned();
        let asker = reporter.clone();
        let learn_reasons = move || {
            let asker = asker.clone();
            async move { asker.learn_reasons().await }.boxed()
        };
        let subscription = Subscription::new(reporter.directory.clone(), Arc::new(learn_reasons));
        let events = stream::unfold(subscription, async |mut subscription| {
            Some((subscription.next().await?, subscription))
        });
        // A proxy that ends forgets all agents, although they may still be online at its peers.
        Self(events.take_until(ended).boxed())
    }

    /// Waits for the next event. Returns `None` when the proxy has ended. Cancel-safe.
    pub async fn recv(&mut self) -> Option<Event> {
        self.0.next().await
    }
}

impl Stream for Events {
    type Item = Event;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        self.0.poll_next_unpin(cx)
    }
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").finish_non_exhaustive()
    }
}

/// Asks the peers why agents have left them, and records that in the directory.
type LearnReasons = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

struct Subscription {
    directory: Arc<AgentDirectory>,
    learn_reasons: LearnReasons,
    /// The agents that were online at the start, and have had no event yet.
    initial: btree_set::IntoIter<NodeName>,
    changes: Receiver<PresenceChange>,
    /// When the peers were last asked for reasons. One request covers many disconnects.
    asked_at: Option<Instant>,
}

impl Subscription {
    fn new(directory: Arc<AgentDirectory>, learn_reasons: LearnReasons) -> Self {
        let (online, changes) = directory.subscribe_presence();
        Self {
            directory,
            learn_reasons,
            initial: online.into_iter(),
            changes,
            asked_at: None,
        }
    }

    async fn next(&mut self) -> Option<Event> {
        if let Some(agent) = self.initial.next() {
            return Some(Event::Connected { agent });
        }
        match self.changes.recv().await {
            Ok(PresenceChange::Online(agent)) => Some(Event::Connected { agent }),
            Ok(PresenceChange::Offline(agent, at, end)) => {
                let end = match end {
                    Some(end) if end.cause == DisconnectCause::AtPeer => {
                        Some(self.ask_peer(&agent, at).await.unwrap_or(*end))
                    }
                    end => end.map(|end| *end),
                };
                let unknown = || "no proxy has recorded the reason".to_owned();
                Some(Event::Disconnected {
                    agent,
                    reason: end.as_ref().map_or("unknown", |end| end.cause.as_str()),
                    message: end.as_ref().map_or_else(unknown, why),
                })
            }
            Err(RecvError::Lagged(_)) => {
                *self = Self::new(self.directory.clone(), self.learn_reasons.clone());
                Some(Event::Missed)
            }
            Err(RecvError::Closed) => None,
        }
    }

    /// Returns the record of a disconnect at a peer, after that peer has had the chance to explain it.
    async fn ask_peer(&mut self, agent: &NodeName, at: Instant) -> Option<Disconnect> {
        let due = at + REASON_DELAY;
        if self.asked_at.is_none_or(|asked_at| asked_at < due) {
            tokio::time::sleep_until(due).await;
            self.asked_at = Some(Instant::now());
            (self.learn_reasons)().await;
        }
        self.directory.absent.last_disconnect(agent)
    }
}

#[cfg(test)]
mod tests {
    use mesh_config::QuicConfig;
    use mesh_io::clock::WallClock;
    use mesh_link::observe::metrics::{NodeMetrics, Registry};
    use mesh_proto::name::AgentName;
    use mesh_proto::wire::{RoutesFrame, RoutesRows, RoutesSnapshot, Row};

    use super::*;
    use crate::context::metrics::ProxyMetrics;
    use crate::directory::absent::AbsentAgents;
    use crate::directory::agent_connection::AgentConnections;

    fn directory() -> Arc<AgentDirectory> {
        let registry = Registry::new();
        let metrics = Arc::new(ProxyMetrics::new(&registry, &QuicConfig::default()).unwrap());
        let connections = AgentConnections::new(metrics, NodeMetrics::new(&registry).unwrap());
        let absent = AbsentAgents::new([].into(), WallClock::system());
        Arc::new(AgentDirectory::new(connections, 1, absent))
    }

    /// Makes `agent` the only one at the peer `p2`.
    fn set_agent_at_peer(directory: &AgentDirectory, agent: &str) {
        let agent: AgentName = agent.parse().unwrap();
        let snapshot = RoutesSnapshot {
            epoch: 1,
            sequence: 1,
            count: 1,
            ext: Vec::new(),
        };
        let rows = RoutesRows {
            rows: vec![Row {
                agent: agent.clone(),
                instance: [0; 16],
            }],
            last: true,
            ext: Vec::new(),
        };
        for frame in [RoutesFrame::Snapshot(snapshot), RoutesFrame::Rows(rows)] {
            let mut copies = directory.agent_routes.copies_mut();
            copies.apply(&"p2".parse().unwrap(), frame).unwrap();
        }
        directory.update_presence(&agent);
        directory.update_all_presence();
    }

    #[tokio::test]
    async fn a_slow_consumer_learns_that_it_has_missed_events_and_begins_again() {
        let directory = directory();
        let subscribe = || Subscription::new(directory.clone(), Arc::new(|| async {}.boxed()));
        let connected = |name: &str| {
            let agent = name.parse().unwrap();
            Some(Event::Connected { agent })
        };
        set_agent_at_peer(&directory, "a0");
        let mut slow = subscribe();
        let mut quick = subscribe();
        assert_eq!(slow.next().await, connected("a0"));
        assert_eq!(quick.next().await, connected("a0"));
        for number in 1..=9000 {
            set_agent_at_peer(&directory, &format!("a{number}"));
            assert_eq!(quick.next().await, connected(&format!("a{number}")));
            assert!(matches!(
                quick.next().await,
                Some(Event::Disconnected { .. })
            ));
        }
        assert_eq!(slow.next().await, Some(Event::Missed));
        assert_eq!(slow.next().await, connected("a9000"));
        assert_eq!(slow.next().now_or_never(), None);
    }
}
