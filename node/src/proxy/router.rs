//! Routes dial requests to connected streams: selects the connections, their order, and the time for each.
//!
//! The router tries the agent's live connections at this proxy, newest first; then each peer that claims the agent,
//! once; then the connections here of processes that are about to leave. If none of these exist, it queries all peers
//! whether they hold the agent. If a hop was silent, it waits for one that is not, and starts again.
//! A dial that a peer has forwarded goes only to a connection here: with one hop at
//! most, no dial can loop. A dial for another cluster goes to a connection of that cluster in the same way, and may
//! take one more hop there; that cluster does not forward it to a third one.
//!
//! | file | contents |
//! |---|---|
//! | `balance.rs` | tries the agents of a backend one after the other |
//! | `candidates.rs` | the agents that match a pattern, and the choice among them |
//! | `usage.rs` | the load and the pauses of those agents |
//! | `destination.rs` | resolves an agent name, and authorizes the dial |
//! | `signer.rs` | dials for the renewal of certificates |
//! | `direct.rs` | targets to which this proxy connects itself |
//! | `flow.rs` | dials of UDP flows |
//! | `search.rs` | tries one hop after the other; the error if all fail |
//! | `hop.rs` | one hop: an agent's connection, or a peer |
//! | `failover.rs` | when an open stream leaves a silent hop |
//! | `successor.rs` | whether the process that held a resumable stream has ended |
//! | `inbound.rs` | streams on which users, agents and other proxies send requests |
//! | `notice.rs` | notifies an agent that a request to resume was refused |
//! | `find.rs` | queries all peers whether they hold an agent |
//! | `journal.rs` | records the hops that a dial tried, for `mesh explain` |
//! | `stream_waits.rs` | the dials that wait for a stream |
//! | `trace.rs` | trace ids, which all nodes on the path of a dial log |

mod balance;
mod candidates;
mod destination;
mod direct;
mod failover;
mod find;
mod flow;
mod hop;
mod inbound;
mod journal;
mod notice;
mod search;
mod signer;
mod stream_waits;
mod successor;
mod trace;
mod usage;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_proto::name::{AgentName, AgentRef, Cluster};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::{DialTarget, IpProtocol, Target};
use mesh_proto::wire::{Resume, ResumeRequest, TraceContext};
use tokio::sync::broadcast;
use tokio::time::Instant;

use self::candidates::Chooser;
pub(super) use self::candidates::Condition;
pub(super) use self::destination::{AllowedBy, Destination};
pub(super) use self::failover::StreamRoute;
use self::find::PeerLookups;
pub(super) use self::hop::NextHop;
pub(super) use self::inbound::InboundStream;
pub(super) use self::journal::{Journal, JournalEntry};
use self::notice::NoticeLimits;
use self::search::Search;
pub(super) use self::stream_waits::StreamWaits;
use self::trace::Traces;
use self::usage::AgentUsage;
pub(super) use self::usage::LoadGuard;
use super::Phase;
use super::directory::AgentDirectory;
use super::environment::Environment;
use super::lifecycle::Lifecycle;
use super::links::PeerLinks;
use super::mesh::Mesh;
use super::metrics::Path;
use super::refusals::Refusals;
use super::settings::ProxySettings;
use super::stream::Stream;
use super::streams::Streams;
use crate::io::clock::whole_ms;
use crate::io::slots::{ApplicationId, Slots};
use crate::link::dial::{EarlyBytes, Resumption};
use crate::link::hooks::DialInfo;
use crate::link::quic::stall::StallBudget;
use crate::observe::metrics::StreamTotals;

/// Through which connections a dial may go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DialScope {
    /// Connections of agents here, and peers.
    Mesh,
    /// Connections of agents here only, because a peer has forwarded the dial.
    Here,
}

/// A request to dial a target through this proxy.
#[derive(Debug, Clone)]
pub struct DialRequest {
    /// The agent whose target is dialled.
    pub agent: AgentRef,
    /// The target to connect to.
    pub target: Target,
    /// The principal that dials.
    pub principal: Principal,
    /// The limit for the whole dial.
    pub deadline: Duration,
    /// The trace of the dial: all nodes on the path log its id.
    pub trace: TraceContext,
    /// For a dial from another cluster: the principal there, as that cluster claims. Only for the log.
    pub claimed: Option<Principal>,
    /// For UDP, dial with `Router::dial_flow`.
    pub(super) protocol: IpProtocol,
    /// The address of the ingress's client, which distinguishes clients of one principal.
    pub(super) client: Option<IpAddr>,
    /// The site or target whose streams are limited together, so that it cannot fill a connection.
    application: Option<ApplicationId>,
    /// A probe: its result is logged, but it is not counted, and a refusal is not remembered.
    pub(super) is_probe: bool,
    /// Records the hops that the dial tries, if the caller needs them.
    pub(super) journal: Option<Arc<Journal>>,
    /// An origin's offer of a resumable stream, or its request to resume one.
    pub(super) resumption: Option<Arc<Resumption>>,
    /// Whether another agent is tried if this dial fails.
    has_alternatives: bool,
    /// Held for the life of the stream.
    load: Option<LoadGuard>,
}

impl DialRequest {
    /// Creates a request to dial `target` through `agent`.
    #[must_use]
    pub fn new(
        agent: AgentRef,
        target: Target,
        principal: Principal,
        deadline: Duration,
        trace: TraceContext,
    ) -> Self {
        Self {
            agent,
            target,
            principal,
            deadline,
            trace,
            claimed: None,
            protocol: IpProtocol::Tcp,
            client: None,
            application: None,
            is_probe: false,
            journal: None,
            resumption: None,
            has_alternatives: false,
            load: None,
        }
    }

    pub(super) const fn has_alternatives(&self) -> bool {
        self.has_alternatives
    }

    /// The target with its protocol, as users write it.
    pub(super) fn dial_target(&self) -> DialTarget {
        self.protocol.to(&self.target)
    }

    /// The request, if this dial is for a new path of an open stream.
    pub(super) fn resume(&self) -> Option<&Resume> {
        match &self.resumption.as_ref()?.request {
            ResumeRequest::Resume(resume) => Some(resume),
            ResumeRequest::Offer(_) => None,
        }
    }

    /// Returns the error for a failure of this dial within this cluster.
    pub(super) fn error(&self, reason: Reason, message: String) -> DialError {
        DialError {
            agent: self.agent.clone(),
            target: self.target.clone(),
            reason,
            message,
            by_other_cluster: false,
            trace: self.trace,
        }
    }
}

/// A failed dial. It has changed nothing at the target, unless the reason is `lost`.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot reach {target} through agent {agent}: {reason}: {message}")]
pub struct DialError {
    /// The agent whose target is dialled.
    pub agent: AgentRef,
    /// The target that was dialled.
    pub target: Target,
    /// The reason of the failure.
    pub reason: Reason,
    /// The reason as a sentence for users, with the remedy.
    pub message: String,
    /// Whether the other cluster refused the dial, and not this one.
    pub by_other_cluster: bool,
    /// The trace of the dial: its id is in the log of every node that the dial reached.
    pub trace: TraceContext,
}

/// Why one hop did not connect the stream.
#[derive(Debug)]
pub(super) struct Refusal {
    reason: Reason,
    pub(super) message: String,
    /// The other cluster refused the dial, and not a node of this one.
    by_other_cluster: bool,
    /// The other end of the hop refused the dial. `false` if this proxy gave up without an answer.
    by_other_side: bool,
}

impl Refusal {
    fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
            by_other_cluster: false,
            by_other_side: false,
        }
    }
}

/// The versions of everything that decides whether a dial is allowed and which path it takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DialVersion {
    settings: u64,
    /// The revision of the agent, or that of `proxy.allow` for a target of this proxy.
    destination: u64,
}

/// Authorizes, connects and records all dials of a proxy.
#[derive(Debug)]
pub(super) struct Router {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
    directory: Arc<AgentDirectory>,
    mesh: Arc<Mesh>,
    links: Arc<PeerLinks>,
    lookups: PeerLookups,
    notices: NoticeLimits,
    chooser: Chooser,
    usage: Arc<AgentUsage>,
    pub(super) budget: Arc<StallBudget>,
    pub(super) stream_waits: Arc<StreamWaits>,
    /// The requests of the sites with `requests_max`, at all ingresses.
    pub(super) site_requests: Slots,
    pub(super) traces: Traces,
    pub(super) refusals: Refusals,
    pub(super) streams: Arc<Streams>,
}

impl Router {
    pub(super) fn new(
        env: Arc<Environment>,
        settings: Arc<ProxySettings>,
        lifecycle: Arc<Lifecycle>,
        directory: Arc<AgentDirectory>,
        mesh: Arc<Mesh>,
        links: Arc<PeerLinks>,
    ) -> Self {
        let quic = &settings.config().common.quic;
        let stalled = env.node_metrics.cut_as_stalled.clone();
        let budget = StallBudget::new(quic.stream_window_bytes, quic.buffer_bytes_max, stalled);
        budget.set_streams_max(quic.streams_max);
        Self {
            lookups: PeerLookups::new(),
            notices: NoticeLimits::new(),
            chooser: Chooser::default(),
            usage: Arc::default(),
            budget,
            stream_waits: Arc::default(),
            site_requests: Slots::default(),
            traces: Traces::new(&env.random),
            refusals: Refusals::default(),
            streams: Arc::default(),
            env,
            settings,
            lifecycle,
            directory,
            mesh,
            links,
        }
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.settings.cluster
    }

    /// The current version of dials of `agent`. While it does not change, another dial would have the same result
    /// and take the same path.
    pub(super) fn dial_version(&self, agent: &AgentRef) -> DialVersion {
        let name = self
            .resolve(agent)
            .and_then(|destination| destination.name());
        DialVersion {
            settings: self.settings.version(),
            destination: match name {
                Some(name) => self.directory.changes.revision(&name),
                None => self.settings.allow_changes.version(),
            },
        }
    }

    /// Whether a dial that succeeded at `version` would have the same result and path now, even after a reload.
    pub(super) fn is_still_valid(&self, request: &DialRequest, version: DialVersion) -> bool {
        let now = self.dial_version(&request.agent);
        now == version
            || (now.destination == version.destination && self.check_access(request).is_ok())
    }

    /// Subscribes to the agents whose [`DialVersion`] changes; `None` means any agent.
    pub(super) fn agent_changes(&self) -> broadcast::Receiver<Option<AgentName>> {
        self.directory.changes.subscribe()
    }

    /// Connects a stream to the target of `request` and logs the dial. Counts it unless it is a probe.
    pub(super) async fn dial(
        &self,
        request: &DialRequest,
        scope: DialScope,
        early: Option<EarlyBytes<'_>>,
    ) -> Result<Stream, DialError> {
        self.dial_with(request, scope, &mut early.unwrap_or_default())
            .await
    }

    /// Like [`Self::dial`], but the caller keeps the early bytes for another dial.
    async fn dial_with(
        &self,
        request: &DialRequest,
        scope: DialScope,
        early: &mut EarlyBytes<'_>,
    ) -> Result<Stream, DialError> {
        let started = Instant::now();
        // Boxed because this future takes 4 KB, which the caller's future would otherwise hold for the life of the
        // stream.
        let (path, result) = Box::pin(self.route(request, scope, early)).await;
        self.record(request, path, started, result)
    }

    /// Counts a dial unless it is a probe, and logs it if it was refused.
    fn record<T>(
        &self,
        request: &DialRequest,
        path: Path,
        started: Instant,
        result: Result<T, Refusal>,
    ) -> Result<T, DialError> {
        let stream = result.map_err(|refusal| self.refuse(request, path, started, refusal))?;
        self.count(request, path, started, None);
        Ok(stream)
    }

    /// Requests to resume are counted apart, because origins repeat them, and dashboards watch failed dials.
    fn count(&self, request: &DialRequest, path: Path, started: Instant, refused: Option<Reason>) {
        if request.resume().is_some() {
            self.env.metrics.resumed(refused);
        } else if !request.is_probe {
            self.env.metrics.dialled(path, started.elapsed(), refused);
        }
    }

    /// Logs a refused dial, and counts it unless it is a probe.
    fn refuse(
        &self,
        request: &DialRequest,
        path: Path,
        started: Instant,
        refusal: Refusal,
    ) -> DialError {
        let (reason, message) = (refusal.reason, refusal.message);
        // Otherwise each node of a cluster without a signer would cause a refusal every hour.
        if self.lacks_signer(request, reason) {
            return request.error(reason, message);
        }
        self.count(request, path, started, Some(reason));
        if !request.is_probe && (request.resume().is_none() || reason == Reason::NotAllowed) {
            self.refusals.record(request, reason, &message);
        }
        let totals = StreamTotals::default();
        log_dial(request, path, Some(reason), started, &totals);
        DialError {
            by_other_cluster: refusal.by_other_cluster,
            ..request.error(reason, message)
        }
    }

    /// Lets the hooks of the embedding application authorize a dial.
    pub(super) async fn authorize(&self, request: &DialRequest) -> Result<(), Refusal> {
        let result = self
            .env
            .hooks
            .authorize_by(request.protocol, || DialInfo {
                agent: request.agent.clone(),
                target: request.target.clone(),
                principal: request.principal.clone(),
            })
            .await;
        result.map_err(|why| Refusal::new(Reason::NotAllowed, why))
    }

    /// Decides whether this proxy makes a dial, and returns its destination.
    async fn admit(&self, request: &DialRequest, scope: DialScope) -> Result<Destination, Refusal> {
        // Dials that peers forward are still served, for agents that are connected only to this proxy.
        if scope == DialScope::Mesh && self.lifecycle.phase() == Phase::Draining {
            let message = "this proxy is about to leave: try again, and the load balancer will choose another one";
            return Err(Refusal::new(Reason::Draining, message));
        }
        let (destination, _) = self.check_access(request)?;
        self.authorize(request).await?;
        Ok(destination)
    }

    async fn route(
        &self,
        request: &DialRequest,
        scope: DialScope,
        early: &mut EarlyBytes<'_>,
    ) -> (Path, Result<Stream, Refusal>) {
        let destination = match self.admit(request, scope).await {
            Ok(destination) => destination,
            Err(refusal) => return (Path::None, Err(refusal)),
        };
        let Some(name) = destination.name() else {
            if request.resume().is_some() {
                let message = "only streams to agents can resume";
                return (Path::None, Err(Refusal::new(Reason::BadTarget, message)));
            }
            let connected = self.connect_directly(request, early.header()).await;
            return (Path::Local, connected);
        };
        match self.search(&name, request, scope, early).await {
            (path, Err(refusal))
                if request.resume().is_some()
                    && matches!(
                        refusal.reason,
                        Reason::NoAgent | Reason::Lost | Reason::Timeout
                    ) =>
            {
                let ended = Box::pin(self.ask_successor(&name, request)).await;
                (path, Err(ended.unwrap_or(refusal)))
            }
            searched => searched,
        }
    }

    /// Sends a request to the agent or cluster `name`. It checks no permission.
    async fn search(
        &self,
        name: &AgentName,
        request: &DialRequest,
        scope: DialScope,
        early: &mut EarlyBytes<'_>,
    ) -> (Path, Result<Stream, Refusal>) {
        let mut search = Search::new(self, name, request, scope, early);
        loop {
            match scope {
                DialScope::Here => search.all(self.hops(name, scope)).await,
                DialScope::Mesh => self.search_mesh(&mut search, name, request).await,
            }
            if !search.next_round().await {
                return search.end();
            }
        }
    }

    /// Returns the known hops towards an agent, in the order in which to try them.
    fn hops(&self, name: &AgentName, scope: DialScope) -> Vec<NextHop> {
        let connections = &self.directory.connections;
        let mut hops = Vec::from_iter(connections.live(name).into_iter().map(NextHop::Agent));
        if scope == DialScope::Mesh {
            hops.extend(self.claimants(name).into_iter().map(NextHop::Peer));
        }
        hops.extend(
            connections
                .last_resorts(name)
                .into_iter()
                .map(NextHop::Agent),
        );
        hops
    }

    /// Tries the known hops, and then the peers that answer that they hold the agent.
    async fn search_mesh(
        &self,
        search: &mut Search<'_, '_>,
        name: &AgentName,
        request: &DialRequest,
    ) {
        search.all(self.hops(name, DialScope::Mesh)).await;
        // A peer does not claim an agent that has just connected or is about to leave.
        while search.is_missing() {
            let (started, peers) = (Instant::now(), self.links.all().len());
            let found = self.query_peers(name, &search.tried, search.until).await;
            if let Some(journal) = &request.journal {
                journal.record(JournalEntry::QueriedPeers {
                    peers: peers.saturating_sub(search.tried.len()),
                    took: started.elapsed(),
                    found: found.is_some(),
                });
            }
            let Some(found) = found else {
                break;
            };
            search.found(found).await;
        }
    }
}

fn log_dial(
    request: &DialRequest,
    path: Path,
    refused: Option<Reason>,
    started: Instant,
    totals: &StreamTotals,
) {
    tracing::info!(
        target: "access",
        kind = "dial",
        agent = %request.agent,
        target = %request.dial_target(),
        principal = %request.principal,
        claimed = request.claimed.as_ref().map(ToString::to_string),
        resumed = request.resume().map(|_| true),
        path = path.as_str(),
        result = refused.map_or("ok", Reason::as_str),
        duration_ms = whole_ms(started.elapsed()),
        sent_bytes = totals.sent_bytes,
        received_bytes = totals.received_bytes,
        cut = totals.cut,
        trace = %request.trace.id(),
        "dial"
    );
}
