//! The connections on which a dial can come one step closer to its agent.
//!
//! That step, the *hop*, is either a connection of the agent to this proxy, or the connection to a *peer*: another
//! proxy of the cluster, to which the agent is connected.
//!
//! - [`find`] lists the hops towards an agent.
//! - [`open`] opens the stream of a dial on one of them.

pub(super) mod find;
pub(super) mod open;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mesh_link::connections::TrackedConnection;
use mesh_link::dial::{DialFailure, EarlyBytes};
use mesh_proto::name::AgentName;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::context::metrics::Path;
use crate::directory::agent_connection::AgentConnection;
use crate::directory::peer_links::PeerLink;
use crate::router::Refusal;
use crate::router::extensions::Neighbour;
use crate::router::stream::open::StreamPath;

/// A connection without an acknowledgement for this time is doubtful. If there are other hops, the client's first bytes
/// then wait for the answer. That includes most idle connections of agents, whose keepalives acknowledge nothing.
const QUIET_MAX: Duration = Duration::from_secs(2);

/// The next hop towards an agent.
///
/// A *hop* is the one QUIC connection on which this proxy passes a dial on. The connection can close or become
/// [silent](mesh_proto::silence) (open, but not answering) at any time after the hop was chosen.
#[derive(Debug, Clone)]
pub(crate) enum NextHop {
    /// A connection of the agent at this proxy. Another cluster is registered like an agent, so the other end can also
    /// be a proxy of that cluster.
    Agent(Arc<AgentConnection>),
    /// A peer that holds the agent.
    Peer(Arc<PeerLink>),
}

/// Names the hop in messages for users.
impl fmt::Display for NextHop {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agent(connection) => match &connection.proxy {
                Some(proxy) => write!(formatter, "the proxy {proxy} of {}", connection.agent),
                None => formatter.write_str("the agent"),
            },
            Self::Peer(link) => write!(formatter, "the proxy {}", link.name),
        }
    }
}

impl NextHop {
    pub(super) fn connection(&self) -> &TrackedConnection {
        match self {
            Self::Agent(connection) => &connection.quic,
            Self::Peer(link) => &link.connection,
        }
    }

    /// The round-trip time of this hop alone.
    pub(crate) fn rtt(&self) -> Duration {
        self.connection().rtt()
    }

    /// The kind of hop, as the metrics and the access log name it.
    pub(super) fn path(&self) -> Path {
        match self {
            Self::Agent(_) => Path::Local,
            Self::Peer(_) => Path::Peer,
        }
    }

    /// Whether the other end of the hop is a proxy of another cluster.
    pub(super) fn leads_to_cluster(&self) -> bool {
        match self {
            Self::Agent(connection) => connection.agent.is_cluster(),
            Self::Peer(_) => false,
        }
    }

    /// Whether the other end of the hop is a peer or a proxy of another cluster, and so not the agent itself.
    pub(super) fn leads_to_proxy(&self) -> bool {
        self.path() == Path::Peer || self.leads_to_cluster()
    }

    /// Identifies the hop in the list of open streams.
    fn stream_path(&self) -> StreamPath {
        match self {
            Self::Agent(connection) => StreamPath::Agent(connection.id),
            Self::Peer(link) => StreamPath::Peer(link.name.clone()),
        }
    }

    /// Whether this hop is silent. A hop to a peer also counts as silent if the peer has reported that its own
    /// connections to `agent` are.
    pub(super) fn is_silent(&self, agent: &AgentName) -> bool {
        match self {
            Self::Agent(connection) => connection.quic.is_silent(),
            Self::Peer(link) => link.is_silent_for(agent),
        }
    }

    /// Completes when [`Self::is_silent`] is true.
    pub(super) async fn silence(&self, agent: &AgentName) {
        let own = self.connection().until_silence_is(true);
        let Self::Peer(link) = self else {
            return own.await;
        };
        tokio::select! {
            biased;
            () = own => {}
            () = link.silent_agents.until_listed(agent) => {}
        }
    }

    /// Whether the connection may be dead, although it is still open.
    pub(super) fn is_doubtful(&self) -> bool {
        self.connection().quiet_time() > QUIET_MAX
    }

    /// Keeps an agent that is leaving from closing the connection before it has answered this dial.
    ///
    /// Such an agent waits for this proxy's permission to close, the *release*, and the returned token delays that. The
    /// token comes too late if the release was sent after this hop was chosen. In that case, this defers the `early`
    /// bytes, so that the dial can be repeated on another hop.
    fn delay_release(&self, early: &mut EarlyBytes<'_>) -> Option<TaskTrackerToken> {
        let Self::Agent(connection) = self else {
            return None;
        };
        // Taken before the check, so that a release on another thread sees it.
        let token = connection.unanswered_dials.token();
        // The tracker closes when the agent accepts no more dials, so its release may have been sent already.
        if connection.unanswered_dials.is_closed() {
            early.defer(true);
        }
        Some(token)
    }

    /// The kind of node at the other end, which decides the extensions that it gets in the frame.
    fn neighbour(&self) -> Neighbour {
        match self {
            Self::Peer(_) => Neighbour::Peer,
            Self::Agent(_) if self.leads_to_cluster() => Neighbour::Cluster,
            Self::Agent(_) => Neighbour::Client,
        }
    }

    /// Turns a failure of [`open::HopOpener::open`] into a refusal whose message names the node that has failed.
    pub(super) fn refusal(&self, failure: &DialFailure, deadline: Duration) -> Refusal {
        let mut refusal = Refusal::new(failure.reason(), failure.diagnosis(self, deadline));
        // The peer itself answers, so the silence is that of the agent behind it.
        if let (DialFailure::Silent, Self::Peer(link)) = (failure, self)
            && !link.connection.is_silent()
        {
            refusal.diagnosis = failure.diagnosis(format_args!("the agent at {self}"), deadline);
        }
        if let DialFailure::Refused(refused) = failure {
            refusal.by_other_side = true;
            refusal.is_for_everyone = refused.is_for_everyone();
            refusal.by_other_cluster = self.leads_to_cluster() || refused.is_by_other_cluster();
        }
        refusal
    }
}
