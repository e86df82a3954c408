//! Turns a *dial*, the request for a connection to a target, into a connected stream.
//!
//! The ingresses, the connections of users, agents and other proxies, and an embedding application all dial through the
//! `Router`. It checks the permission, looks the agent up in the `AgentDirectory`, and tries the *hops* towards it.
//! A hop (`NextHop`) is a QUIC connection of this proxy: to the agent, or to a *peer*, another proxy of this cluster.
//! A peer *claims* an agent when it has announced that the agent is connected to it.
//!
//! The router tries the agent's live connections at this proxy, newest first; then each peer that claims the agent,
//! once; then the connections here of processes that are about to leave. If none of these exist, it queries all peers
//! whether they hold the agent. If a hop was [silent](mesh_proto::silence) (open, but not answering), it waits for one
//! that is not, and starts again.
//!
//! An older process comes first if it passes the health check of the dialled service, and the newest one does not.
//!
//! A dial that a peer has forwarded goes only to a connection here, so no dial can loop. A dial for another cluster
//! goes to a connection of that cluster in the same way, and may take one more hop there; that cluster does not forward
//! it to a third one.
//!
//! The files, in the order of a dial:
//!
//! | file | step |
//! |---|---|
//! | `inbound.rs`, `dialer.rs`, `signer.rs` | a dial comes from another node, from an application, or for the signer |
//! | `balance.rs` | for a dial of an ingress, chooses among the agents of the site or port |
//! | `request.rs`, `extensions.rs` | the request, its errors, and the fields that travel to the next node |
//! | `destination.rs` | resolves the agent's name, and checks the permission |
//! | `search.rs` | tries one hop after the other |
//! | `direct.rs` | connects without a hop, if the target is one of this proxy |
//! | `stream.rs`, `flow.rs` | the result: a stream or a UDP flow, and what happens while it is open |
//! | `record.rs` | counts and logs the dial |
//!
//! The log target `node::proxy::router` shows the decisions of each dial at the level `trace`.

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

use mesh_config::AliasRule;
use mesh_io::changes::Watcher;
use mesh_io::slots::Slots;
use mesh_link::dial::EarlyBytes;
use mesh_link::hooks::DialInfo;
use mesh_link::quic::stall::StallBudget;
use mesh_proto::name::{AgentName, AgentRef, Cluster};
use mesh_proto::refusal::Reason;
use mesh_proto::target::{IpProtocol, Target};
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
use crate::directory::agent_connection::prefer_passing;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::PeerLinks;

const LOG_TARGET: &str = "node::proxy::router";

/// The versions of everything that decides whether a dial is allowed and which path it takes.
///
/// An HTTP ingress keeps this with each pooled connection, and reuses the connection instead of dialling while
/// [`Router::dial_version`] returns an equal value. [`Router::is_still_valid`] is a more lenient test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DialVersion {
    /// The version of the settings of this proxy.
    settings: u64,
    /// A number that increases with each change of the agent in the directory, or with each change of `proxy.allow` for
    /// a target of this proxy.
    destination: u64,
    /// Increases each time a drain of this proxy wants the idle connections to targets closed.
    drain_round: u64,
}

/// Authorizes, connects and records all dials of a proxy.
///
/// A proxy has one router, which all its tasks share. It holds caches, limits and statistics; the state of a single
/// dial is in its [`Search`]. The files below `router/` add the methods for their step.
///
/// [`Self::dial`] passes each request through these steps:
///
/// 1. [`Self::admit`] resolves the destination, and checks the permission. This comes first, so that a refused client
///    does not learn which agents exist.
/// 2. [`Self::route`] opens the stream: through a hop or, for a target of this proxy, on a socket.
/// 3. [`Self::record`] counts the result, and logs a refusal. A successful dial is logged when its stream ends.
#[derive(Debug)]
pub(super) struct Router {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
    directory: Arc<AgentDirectory>,
    membership: Arc<SharedMembership>,
    pub(super) links: Arc<PeerLinks>,
    /// The limits and cached results of queries to peers.
    lookups: PeerLookups,
    /// Limits the notices that tell an agent of a refused request to resume a stream.
    notices: NoticeLimits,
    /// The cached lists of the agents that can serve each site or port.
    chooser: Chooser,
    /// The cached round-trip times to those agents.
    distances: DistanceCache,
    /// The load of those agents, and which of them are skipped after a failure.
    usage: Arc<AgentUsage>,
    /// The agents that single clients avoid because the target has stopped responding.
    stalls: Stalls,
    /// Limits the memory of streams whose reader has stalled.
    pub(super) budget: Arc<StallBudget>,
    /// Counts the dials that wait for a free QUIC stream.
    pub(super) stream_waits: Arc<StreamWaits>,
    /// The requests of the sites with `requests_max`, at all ingresses.
    pub(super) site_requests: Slots,
    /// The ingresses, which can close the connection of one visitor to free a stream for another. They use the router
    /// themselves, so the reference is weak and is set later.
    pub(super) room: OnceLock<Weak<dyn stream::room::MakeRoom>>,
    pub(super) traces: Traces,
    /// The recent refusals, for the admin API.
    pub(super) refusals: Refusals,
    /// The streams that are open.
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
    ///
    /// The HTTP ingress uses this for a connection that holds an NTLM or Negotiate login, because a new connection
    /// would need a new login. Other settings and the drain round may therefore differ, if the destination is
    /// unchanged, this proxy still admits clients, and the dial is still allowed.
    pub(super) fn is_still_valid(&self, request: &DialRequest, version: DialVersion) -> bool {
        let now = self.dial_version(&request.agent);
        now == version
            || (now.destination == version.destination
                && self.lifecycle.closure().is_none()
                && self.check_access_and_alias(request).is_ok())
    }

    /// Returns a watcher of the changes of agents, each of which changes a [`DialVersion`].
    pub(super) fn agent_changes(&self) -> Watcher {
        self.directory.changes.watch()
    }

    /// Connects a stream to the target of `request` and logs the dial. Counts it unless it is a probe, which only tests
    /// the path.
    ///
    /// `early` are the client's first bytes. They may be sent right behind the request, which saves a round trip.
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
        // A drain of this proxy waits for the dials that its gate counts, and the gate can delay new ones.
        let _work = match (request.protocol, &request.entry) {
            // The gate neither counts nor delays UDP flows.
            (IpProtocol::Udp, _) => None,
            // These dials are counted, but not delayed: this proxy serves its peers even after it has announced its
            // drain, and HTTP connections have passed the gate themselves.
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

        // A reload checks the open streams again, but one during this dial could not see the new stream yet.
        if version != self.settings.access_changes.version()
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
        result.map_err(|why| Refusal::new(Reason::NotAllowed, why))
    }

    /// Decides whether this proxy makes a dial, and returns its destination.
    async fn admit(
        &self,
        request: &DialRequest,
        scope: SearchScope,
    ) -> Result<Destination, Refusal> {
        // A draining proxy refuses new dials. It still serves those that peers forward (`SearchScope::Here`), because
        // an agent may be connected only to this proxy.
        if scope == SearchScope::Mesh && self.lifecycle.phase() == Phase::Draining {
            let message = "this proxy is about to leave: try again, and the load balancer will choose another one";
            return Err(Refusal::new(Reason::Draining, message));
        }
        // `closure` is set while this proxy admits no clients, because its copy of the shared config may be outdated.
        // Two kinds of dials still pass: renewals of certificates, and dials from a peer, which has checked them
        // against its own config.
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

    /// Admits a dial and opens its stream. Also returns the kind of path that the dial took, for metrics and the log.
    async fn route(
        &self,
        request: &DialRequest,
        scope: SearchScope,
        early: &mut EarlyBytes<'_>,
    ) -> (Path, Result<Stream, Refusal>) {
        let destination = match self.admit(request, scope).await {
            Ok(destination) => destination,
            Err(refusal) => {
                tracing::trace!(target: LOG_TARGET, trace = %request.trace.id(), agent = %request.agent, reason = %refusal.reason, "did not admit a dial");
                return (Path::None, Err(refusal));
            }
        };
        tracing::trace!(target: LOG_TARGET, trace = %request.trace.id(), agent = %request.agent, ?destination, ?scope, "admitted a dial");

        // Boxed, because it is rare.
        let is_restricted = request.extensions.aliases == AliasRule::Allow
            && !self.grants_cover_alias(request, &destination);
        let without_alias = is_restricted.then(|| {
            let mut restricted = Box::new(request.clone());
            restricted.extensions.aliases = AliasRule::ForbidPort;
            restricted
        });
        let request = without_alias.as_deref().unwrap_or(request);

        // Only a target of this proxy has no name to search for.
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
                // The client wants a new path for an open resumable stream, but the agent process that holds the stream
                // was not reached. If that process is known to have ended, the client gets a final refusal and can stop
                // trying.
                let ended = Box::pin(self.ask_successor(&name, request)).await;
                (path, Err(ended.unwrap_or(refusal)))
            }
            searched => searched,
        }
    }

    /// Tries the hops towards the agent or cluster `name`, in several rounds if necessary. It checks no permission.
    async fn search(
        &self,
        name: &AgentName,
        request: &DialRequest,
        scope: SearchScope,
        early: &mut EarlyBytes<'_>,
    ) -> (Path, Result<Stream, Refusal>) {
        let mut search = Search::new(self, name, request, scope, early);
        // A proxy that has just started does not know the agents of its peers yet, and would report them as missing.
        if scope == SearchScope::Mesh && !request.extensions.is_probe && self.is_joining() {
            tracing::trace!(target: LOG_TARGET, trace = %request.trace.id(), agent = %name, "still joining; waiting until the agent is known");
            let is_known = || self.directory.is_connected(name);
            Box::pin(self.wait_for_join(request.deadline, is_known)).await;
        }
        loop {
            match scope {
                SearchScope::Here => {
                    let hops = self.hops(name, scope, Some(&request.target));
                    search.try_hops(hops).await;
                }
                SearchScope::Mesh => self.search_mesh(&mut search, name, request).await,
            }
            if !search.next_round().await {
                return search.end();
            }
        }
    }

    /// Returns the known hops towards an agent, in the order in which to try them for `target`.
    ///
    /// The *last resorts* at the end are the connections here of processes that are about to leave.
    fn hops(&self, name: &AgentName, scope: SearchScope, target: Option<&Target>) -> Vec<NextHop> {
        let connections = &self.directory.connections;
        let mut live = connections.live(name);
        if let Some(target) = target {
            prefer_passing(&mut live, target);
        }
        let mut hops: Vec<_> = live.into_iter().map(NextHop::Agent).collect();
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
        let hops = self.hops(name, SearchScope::Mesh, Some(&request.target));
        search.try_hops(hops).await;

        // A peer does not claim an agent that has just connected or is about to leave.
        while search.is_missing() {
            let started = Instant::now();
            let peers = self.links.all().len();
            let found = self.query_peers(name, &search.tried, search.until).await;
            tracing::trace!(target: LOG_TARGET, trace = %request.trace.id(), agent = %name, holder = found.as_ref().map(|link| link.name.as_str()), "looked for a peer that holds the agent");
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
            search.try_found_peer(found).await;
        }
    }
}
