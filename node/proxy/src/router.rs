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
//! | `request.rs` | a request to dial, and its errors |
//! | `extensions.rs` | the private fields of a request that travel to the next node |
//! | `stream.rs` | the result of a dial |
//! | `dialer.rs` | the dials of an embedding application |
//! | `open_streams.rs`, `refusals.rs` | the lists of open and of refused dials |
//! | `balance.rs` | tries the agents of a backend one after the other |
//! | `candidates.rs` | the agents that match a pattern, and the choice among them |
//! | `near.rs` | the distances of those agents |
//! | `usage.rs` | the load and the pauses of those agents |
//! | `stalls.rs` | the agents that sticky clients have left after a timeout |
//! | `destination.rs` | resolves an agent name, and authorizes the dial |
//! | `revocation.rs` | checks open streams and flows again after each reload |
//! | `signer.rs` | dials for the renewal of certificates |
//! | `direct.rs` | targets to which this proxy connects itself |
//! | `flow.rs` | dials of UDP flows |
//! | `verdict.rs` | whether the target of a flow runs |
//! | `search.rs` | tries one hop after the other; the error if all fail |
//! | `joining.rs` | holds a dial until a starting proxy knows the agents of its peers |
//! | `hop.rs` | one hop: an agent's connection, or a peer |
//! | `failover.rs` | when an open stream leaves a silent hop |
//! | `successor.rs` | whether the process that held a resumable stream has ended |
//! | `inbound.rs` | streams on which users, agents and other proxies send requests |
//! | `notice.rs` | notifies an agent that a request to resume was refused |
//! | `find.rs` | queries all peers whether they hold an agent |
//! | `record.rs` | the metrics and the access log of dials |
//! | `journal.rs` | records the hops that a dial tried, for `mesh explain` |
//! | `stream_route.rs` | the hop of an open stream, and how long data takes to its agent |
//! | `stream_waits.rs` | the dials that wait for a stream |
//! | `room.rs` | takes a stream from an address that has most of them |
//! | `trace.rs` | trace ids, which all nodes on the path of a dial log |

mod balance;
mod destination;
pub(crate) mod dialer;
mod direct;
mod extensions;
mod flow;
mod inbound;
pub(crate) mod record;
mod request;
mod search;
pub(crate) mod signer;
pub(crate) mod stream;

use std::sync::{Arc, OnceLock, Weak};

use mesh_io::slots::Slots;
use mesh_link::dial::EarlyBytes;
use mesh_link::hooks::DialInfo;
use mesh_link::quic::stall::StallBudget;
use mesh_proto::diagnosis::received;
use mesh_proto::name::{AgentName, AgentRef, Cluster};
use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;
use tokio::sync::broadcast;
use tokio::time::Instant;

use self::balance::candidates::Chooser;
pub(super) use self::balance::candidates::Condition;
use self::balance::near::DistanceCache;
use self::balance::stalls::Stalls;
use self::balance::usage::AgentUsage;
pub(super) use self::balance::usage::LoadGuard;
pub(super) use self::destination::{AllowedBy, Destination};
pub(super) use self::flow::verdict::{FlowVerdict, on_verdict};
pub(super) use self::inbound::InboundStream;
use self::inbound::notice::NoticeLimits;
pub(super) use self::record::journal::{Journal, JournalEntry};
use self::record::refusals::Refusals;
use self::record::trace::Traces;
pub(crate) use self::request::FailedDial;
pub(super) use self::request::{DialEntry, Refusal, SearchScope};
pub use self::request::{DialError, DialRequest};
use self::search::Search;
use self::search::find::PeerLookups;
pub(super) use self::search::hop::NextHop;
use self::stream::Stream;
use self::stream::open::Streams;
pub(super) use self::stream::revocation::Readmission;
pub(super) use self::stream::route::StreamRoute;
pub(super) use self::stream::waits::StreamWaits;
use crate::context::environment::Environment;
use crate::context::lifecycle::{Lifecycle, Phase};
use crate::context::metrics::Path;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::PeerLinks;

/// The versions of everything that decides whether a dial is allowed and which path it takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DialVersion {
    settings: u64,
    /// The revision of the agent, or that of `proxy.allow` for a target of this proxy.
    destination: u64,
    drain_round: u64,
}

/// Authorizes, connects and records all dials of a proxy.
#[derive(Debug)]
pub(super) struct Router {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
    directory: Arc<AgentDirectory>,
    membership: Arc<SharedMembership>,
    pub(super) links: Arc<PeerLinks>,
    lookups: PeerLookups,
    notices: NoticeLimits,
    chooser: Chooser,
    distances: DistanceCache,
    usage: Arc<AgentUsage>,
    stalls: Stalls,
    pub(super) budget: Arc<StallBudget>,
    pub(super) stream_waits: Arc<StreamWaits>,
    /// The requests of the sites with `requests_max`, at all ingresses.
    pub(super) site_requests: Slots,
    pub(super) room: OnceLock<Weak<dyn stream::room::MakeRoom>>,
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
        membership: Arc<SharedMembership>,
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
            distances: DistanceCache::default(),
            usage: Arc::default(),
            stalls: Stalls::default(),
            budget,
            stream_waits: Arc::default(),
            site_requests: Slots::default(),
            room: OnceLock::new(),
            traces: Traces::new(&env.random),
            refusals: Refusals::default(),
            streams: Streams::new(
                env.metrics.traffic.clone(),
                settings.cluster.clone(),
                lifecycle.gate.clone(),
            ),
            env,
            settings,
            lifecycle,
            directory,
            membership,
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
            drain_round: self.lifecycle.drain_rounds.version(),
        }
    }

    /// Whether a dial that succeeded at `version` would have the same result and path now, even after a reload.
    pub(super) fn is_still_valid(&self, request: &DialRequest, version: DialVersion) -> bool {
        let now = self.dial_version(&request.agent);
        now == version
            || (now.destination == version.destination
                && self.lifecycle.closure().is_none()
                && self.check_access(request).is_ok())
    }

    /// Subscribes to the agents whose [`DialVersion`] changes; `None` means any agent.
    pub(super) fn agent_changes(&self) -> broadcast::Receiver<Option<AgentName>> {
        self.directory.changes.subscribe()
    }

    /// Connects a stream to the target of `request` and logs the dial. Counts it unless it is a probe.
    pub(super) async fn dial(
        &self,
        request: &DialRequest,
        scope: SearchScope,
        early: Option<EarlyBytes<'_>>,
    ) -> Result<Stream, FailedDial> {
        self.dial_with(request, scope, &mut early.unwrap_or_default())
            .await
    }

    /// Like [`Self::dial`], but the caller keeps the early bytes for another dial.
    async fn dial_with(
        &self,
        request: &DialRequest,
        scope: SearchScope,
        early: &mut EarlyBytes<'_>,
    ) -> Result<Stream, FailedDial> {
        let started = Instant::now();
        let gate = &self.lifecycle.gate;
        let _work = match (request.protocol, &request.entry) {
            (IpProtocol::Udp, _) => None,
            // This proxy serves its peers even after the notice, and HTTP connections have passed the gate themselves.
            (
                IpProtocol::Tcp,
                DialEntry::Peer
                | DialEntry::Ingress {
                    is_pooled: true, ..
                },
            ) => Some(gate.continued()),
            (IpProtocol::Tcp, _) => Some(gate.enter().await),
        };
        let version = self.settings.access_changes.version();
        // Boxed because this future takes 4 KB, which the caller's future would otherwise hold for the life of the
        // stream.
        let (path, mut result) = Box::pin(self.route(request, scope, early)).await;
        // A reload during the dial has found no stream to check.
        if version != self.settings.access_changes.version()
            && self.settings.config().end_revoked
            && let Ok(stream) = &result
            && let Err(why) = self.check_open(request, stream.direct_peer())
        {
            result = Err(Refusal::new(Reason::NotAllowed, why));
        }
        self.record(request, path, started, result)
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
        result.map_err(|why| Refusal::new(Reason::NotAllowed, received::diagnosis(&why)))
    }

    /// Decides whether this proxy makes a dial, and returns its destination.
    async fn admit(
        &self,
        request: &DialRequest,
        scope: SearchScope,
    ) -> Result<Destination, Refusal> {
        // Dials that peers forward are still served, for agents that are connected only to this proxy.
        if scope == SearchScope::Mesh && self.lifecycle.phase() == Phase::Draining {
            let message = "this proxy is about to leave: try again, and the load balancer will choose another one";
            return Err(Refusal::new(Reason::Draining, message));
        }
        // A peer has checked the dials that it forwards against its own config.
        if let Some(closure) = self.lifecycle.closure()
            && !matches!(request.entry, DialEntry::Peer)
            && !self.is_renewal(request)
        {
            return Err(Refusal::new(Reason::Draining, closure.to_string()));
        }
        let (destination, _) = self.check_access(request)?;
        self.authorize(request).await?;
        Ok(destination)
    }

    async fn route(
        &self,
        request: &DialRequest,
        scope: SearchScope,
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
        scope: SearchScope,
        early: &mut EarlyBytes<'_>,
    ) -> (Path, Result<Stream, Refusal>) {
        let mut search = Search::new(self, name, request, scope, early);
        if scope == SearchScope::Mesh && !request.extensions.is_probe && self.is_joining() {
            let is_known = || self.directory.is_connected(name);
            Box::pin(self.wait_for_join(request.deadline, is_known)).await;
        }
        loop {
            match scope {
                SearchScope::Here => search.all(self.hops(name, scope)).await,
                SearchScope::Mesh => self.search_mesh(&mut search, name, request).await,
            }
            if !search.next_round().await {
                return search.end();
            }
        }
    }

    /// Returns the known hops towards an agent, in the order in which to try them.
    fn hops(&self, name: &AgentName, scope: SearchScope) -> Vec<NextHop> {
        let connections = &self.directory.connections;
        let mut hops = Vec::from_iter(connections.live(name).into_iter().map(NextHop::Agent));
        if scope == SearchScope::Mesh {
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
        search.all(self.hops(name, SearchScope::Mesh)).await;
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
