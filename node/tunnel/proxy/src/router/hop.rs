//! Passes a *dial*, a request for a stream to a target, one step closer to its agent.
//!
//! That step, the *hop*, is either a connection of the agent to this proxy, or the connection to a *peer*: another
//! proxy of the cluster, to which the agent is connected. The router calls [`NextHop::open`] for one hop after the
//! other. That opens a QUIC stream, sends the [`Dial`] frame through [`PendingDial`], and waits for the answer.
//!
//! The client's first bytes ([`EarlyBytes`]) normally follow the frame at once, which saves a round trip. But once they
//! may have reached the target, the dial cannot be repeated. So if the hop is likely to fail, they are *deferred* until
//! the answer.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::clock::whole_ms;
use mesh_io::slots::{Application, ApplicationId, SlotLimit};
use mesh_link::connections::TrackedConnection;
use mesh_link::dial::{DialFailure, EarlyBytes, PendingDial};
use mesh_proto::name::AgentName;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::Dial;
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::context::metrics::Path;
use crate::directory::agent_connection::AgentConnection;
use crate::directory::peer_links::PeerLink;
use crate::router::extensions::Neighbour;
use crate::router::record::record_end;
use crate::router::stream::Stream;
use crate::router::stream::{open, room};
use crate::router::{DialRequest, Refusal, Router};

/// A connection without an acknowledgement for this time is doubtful. If there are other hops, the client's first bytes
/// then wait for the answer.
const QUIET_MAX: Duration = Duration::from_secs(2);

/// How long before the deadline the answer must be sent, besides one round-trip time.
const ANSWER_MARGIN: Duration = Duration::from_millis(20);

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
    pub(in crate::router) fn connection(&self) -> &TrackedConnection {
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
    pub(in crate::router) fn path(&self) -> Path {
        match self {
            Self::Agent(_) => Path::Local,
            Self::Peer(_) => Path::Peer,
        }
    }

    /// Whether the other end of the hop is a proxy of another cluster.
    pub(in crate::router) fn leads_to_cluster(&self) -> bool {
        match self {
            Self::Agent(connection) => connection.agent.is_cluster(),
            Self::Peer(_) => false,
        }
    }

    /// Whether the other end of the hop is a peer or a proxy of another cluster, and so not the agent itself.
    pub(in crate::router) fn leads_to_proxy(&self) -> bool {
        self.path() == Path::Peer || self.leads_to_cluster()
    }

    /// Identifies the hop in the list of open streams.
    fn stream_path(&self) -> open::StreamPath {
        match self {
            Self::Agent(connection) => open::StreamPath::Agent(connection.id),
            Self::Peer(link) => open::StreamPath::Peer(link.name.clone()),
        }
    }

    /// Whether this hop is silent. A hop to a peer also counts as silent if the peer has reported that its own
    /// connections to `agent` are.
    pub(in crate::router) fn is_silent(&self, agent: &AgentName) -> bool {
        match self {
            Self::Agent(connection) => connection.quic.is_silent(),
            Self::Peer(link) => link.is_silent_for(agent),
        }
    }

    /// Completes when [`Self::is_silent`] is true.
    pub(in crate::router) async fn silence(&self, agent: &AgentName) {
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
    pub(in crate::router) fn is_doubtful(&self) -> bool {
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

    /// Tries this hop once. Gives up when it is silent, unless the target may have received bytes.
    ///
    /// A stream that opens is listed among the router's open streams until it ends, and is logged then.
    pub(in crate::router) async fn open(
        &self,
        router: &Router,
        request: &DialRequest,
        until: Instant,
        agent: &AgentName,
        early: &mut EarlyBytes<'_>,
    ) -> Result<Stream, DialFailure> {
        if self.is_silent(agent) {
            // Resets `were_sent`, so that the caller does not see the bytes of an earlier attempt.
            early.begin_attempt();
            return Err(DialFailure::Silent);
        }

        let connection = self.connection();
        // The connection counts as in use until the stream ends and drops this token.
        let in_use = connection.streams.token();

        // One site or target that hangs must not use up the connection's streams. So the stream takes a *slot*, which
        // counts against one quota for its site and one for its target (see `stream_limit`).
        //
        // For a dial to `a1.us.example` in another cluster, `agent` is only `us.example`. The first label, `a1`, gives
        // the targets of each agent there their own quota.
        let first_label = request.agent.as_str().split('.').next();
        let application = Application {
            site: request.extensions.application.unwrap_or_default(),
            target: ApplicationId::of((agent, first_label, &request.target)),
        };
        let wait = until.saturating_duration_since(Instant::now());
        let limit = self.stream_limit(router, request, wait);
        // If a quota is used up and another client address holds over half of the streams, the proxy may close a
        // connection of that address. Otherwise the dial waits for a slot.
        let make_room = |capacity| router.free_stream(request, capacity);
        let slot = match room::take_now(&connection.slots, application, limit, make_room) {
            Some(slot) => slot,
            None => {
                let slot = connection.slots.take(application, limit);
                router
                    .stream_waits
                    .during(slot)
                    .await
                    .ok_or(DialFailure::ApplicationLimit)?
            }
        };

        let _unanswered = self.delay_release(early);
        let opening = PendingDial::open(connection, until, &router.env.node_metrics, early);
        let mut pending = router.stream_waits.during(opening).await?;
        // The packets of a UDP flow travel in QUIC datagrams only to an agent. Between proxies, they use the stream.
        let has_datagrams = self.path() == Path::Local && !self.leads_to_cluster();
        pending.set_protocol(request.protocol, has_datagrams);
        pending.set_resumption(request.resumption.as_deref());
        let meter = pending.meter().clone();
        // Pinned here, because each function that takes the future itself would reserve memory for it.
        let silence = pin!(self.silence(agent));
        let dial = self.dial_frame(router, request, until);
        let stream = pending
            .request(dial, until, silence, &router.budget)
            .await?;

        let open = router
            .streams
            .add(request, self.stream_path(), &meter, Some(slot));
        let path = self.path();
        let lifecycle = router.lifecycle.clone();
        meter.on_end(Box::new(move |totals| {
            drop(in_use);
            record_end(&open, path, totals, &lifecycle);
        }));
        Ok(Stream::Tunnel(stream))
    }

    /// Returns how many [slots](mesh_io::slots) the sites and targets on this connection share, or that `request` is
    /// exempt from the quotas. `wait` is the longest wait for a free slot.
    pub(in crate::router) fn stream_limit(
        &self,
        router: &Router,
        request: &DialRequest,
        wait: Duration,
    ) -> SlotLimit {
        let streams_max = match self {
            Self::Agent(connection) => connection.streams_max,
            Self::Peer(_) => Some(router.settings.config().common.quic.streams_max),
        };
        // UDP flows have their own limit, and a stream that resumes was admitted before.
        let is_new_stream = request.protocol == IpProtocol::Tcp && request.resume().is_none();
        match streams_max.filter(|_| is_new_stream && request.extensions.application.is_some()) {
            // quinn gives credit for new streams in batches, once more than an eighth of `max` have ended. So only
            // seven eighths are certain to be available.
            Some(max) => SlotLimit::Shared {
                capacity: (max - max / 8) as usize,
                wait,
            },
            None => SlotLimit::Unlimited,
        }
    }

    /// Builds the frame that requests the dial from the other end of this hop.
    fn dial_frame(&self, router: &Router, request: &DialRequest, until: Instant) -> Dial {
        let remaining = until.saturating_duration_since(Instant::now());
        // The other end gets an earlier deadline, so that its answer about the target arrives in time.
        let margin = self.rtt() + ANSWER_MARGIN;
        let remaining = remaining.saturating_sub(margin.min(remaining / 4));
        let dial = Dial {
            target: request.target.clone(),
            agent: request.agent.clone(),
            principal: request.principal.clone(),
            // Another cluster may forward the dial once. Agents and peers do not forward it.
            hops_left: u8::from(self.leads_to_cluster()),
            deadline_ms: whole_ms(remaining),
            trace: Some(request.trace),
            ext: Vec::new(),
        };
        // The user's attributes, such as groups, are valid only within this cluster.
        let dial = if self.leads_to_cluster() {
            dial
        } else {
            dial.with_attributes(&request.attributes)
        };
        let makes_room = || router.peer_makes_room(request);
        request.extensions.write(dial, self.neighbour(), makes_room)
    }

    /// The kind of node at the other end, which decides the extensions that it gets in the frame.
    fn neighbour(&self) -> Neighbour {
        match self {
            Self::Peer(_) => Neighbour::Peer,
            Self::Agent(_) if self.leads_to_cluster() => Neighbour::Cluster,
            Self::Agent(_) => Neighbour::Client,
        }
    }

    /// Turns a failure of [`Self::open`] into a refusal whose message names the node that has failed.
    pub(in crate::router) fn refusal(&self, failure: &DialFailure, deadline: Duration) -> Refusal {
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
