//! Turns a dial into a connected stream.
//!
//! The ingresses, the connections of users, agents and other proxies, and an embedding application all dial through the
//! `Router`. It checks the permission, looks the agent up in the `AgentDirectory`, and tries the *hops* towards it.
//! A hop (`NextHop`) is a QUIC connection of this proxy: to the agent, or to a *peer*, another proxy of this cluster.
//! A peer *claims* an agent when it has announced that the agent is connected to it.
//!
//! A dial that a peer has forwarded goes only to a connection here, so no dial can loop. A dial for another cluster
//! goes to a connection of that cluster in the same way, and may take one more hop there; that cluster does not forward
//! it to a third one.
//!
//! The router consists of parts. Each type uses only types in the rows below its own:
//!
//! | type | file | job |
//! |---|---|---|
//! | `InboundStream`, `DialSource`, `EdgeDialer` | `inbound.rs`, `dialer.rs`, `edge_dialer.rs` | bring the dials of other nodes, of an application, and of the HTTP edge |
//! | `Router` | this one, `ingresses.rs`, `signer.rs` | passes a dial through the parts |
//! | `Revoker` | `revocation.rs` | checks open streams again after a reload |
//! | `Failover` | `failover.rs` | decides when an open stream leaves a silent hop |
//! | `Notifier` | `notice.rs` | notifies an agent that a stream may not resume |
//! | `Balancer` | `balance.rs` | chooses among the agents of a site or port |
//! | `Searcher` | `search.rs` | tries one hop after the other |
//! | `JoinWait` | `joining.rs` | delays dials until a starting proxy knows the agents of its peers |
//! | `HopFinder`, `HopOpener` | `hop.rs` | list the hops towards an agent, and open a stream on one |
//! | `DirectConnector` | `direct.rs` | connects without a hop, if the target is one of this proxy |
//! | `DialRecorder` | `record.rs` | counts and logs dials, and lists the open and the refused ones |
//! | `AccessControl` | `access.rs` | resolves the agent's name, and checks the permission |
//!
//! They pass each other a request (`request.rs`, `extensions.rs`) and its result (`stream.rs`, `flow.rs`).
//!
//! The log target `node::proxy::router` shows the decisions of each dial at the level `trace`.

mod access;
mod balance;
mod dialer;
mod direct;
mod edge_dialer;
mod extensions;
mod failover;
mod flow;
mod hop;
mod inbound;
mod ingresses;
mod joining;
mod notice;
pub(crate) mod record;
mod request;
mod revocation;
mod search;
pub(crate) mod signer;
pub(crate) mod stream;

use std::sync::Arc;
use std::time::Duration;

use mesh_config::AliasRule;
use mesh_io::clock::whole_ms;
use mesh_link::dial::EarlyBytes;
use mesh_link::program::LingeringStreams;
use mesh_proto::name::{AgentRef, Cluster};
use mesh_proto::refusal::Reason;
use mesh_proto::silence::LOOK_INTERVAL;
use mesh_proto::target::IpProtocol;
use tokio::time::Instant;

use self::access::AccessControl;
pub(super) use self::access::{AllowedBy, Destination};
use self::balance::Balancer;
pub use self::balance::attempts::{Attempt, Attempts};
pub(super) use self::balance::candidates::Condition;
pub use self::balance::usage::LoadGuard;
use self::direct::DirectConnector;
pub use self::edge_dialer::{DialVersion, EdgeDialer};
use self::failover::Failover;
use self::flow::DialledFlow;
pub(super) use self::flow::verdict::{FlowVerdict, on_verdict};
pub(super) use self::hop::NextHop;
use self::hop::find::HopFinder;
use self::hop::open::HopOpener;
pub(super) use self::inbound::InboundStream;
use self::joining::JoinWait;
use self::notice::Notifier;
use self::record::DialRecorder;
pub(super) use self::record::journal::{Journal, JournalEntry};
use self::record::refusals::Refusals;
use self::record::trace::Traces;
use self::request::Refusal;
pub(super) use self::request::SearchScope;
pub use self::request::{DialEntry, DialRequest, FailedDial};
pub use self::revocation::Readmission;
use self::revocation::Revoker;
use self::search::Searcher;
use self::stream::Stream;
pub use self::stream::route::StreamRoute;
pub use self::stream::waits::StreamWaits;
use crate::context::environment::Environment;
use crate::context::lifecycle::Lifecycle;
use crate::context::metrics::Path;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::PeerLinks;
use crate::log_target;

/// Authorizes, connects and records all dials of a proxy.
///
/// A proxy has one router, which all its tasks share. The caches, limits and statistics belong to its parts, none of
/// which refers back to it. Code that needs only one part, such as a report, calls that part.
///
/// [`Self::dial`] passes each request through these steps:
///
/// 1. [`AccessControl::admit`] resolves the destination, and checks the permission. This comes first, so that a refused
///    client does not learn which agents exist.
/// 2. [`Searcher::search`] opens the stream through a hop. For a target of this proxy, [`DirectConnector::connect`]
///    opens a socket instead.
/// 3. [`DialRecorder::record`] counts the result, and logs a refusal. A successful dial is logged when its stream ends.
#[derive(Debug)]
pub(super) struct Router {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
    directory: Arc<AgentDirectory>,

    pub(super) access: Arc<AccessControl>,
    pub(super) recorder: Arc<DialRecorder>,
    direct: Arc<DirectConnector>,
    pub(super) finder: Arc<HopFinder>,
    pub(super) opener: Arc<HopOpener>,
    searcher: Arc<Searcher>,
    pub(super) balancer: Arc<Balancer>,
    notifier: Notifier,
    failover: Arc<Failover>,
    pub(super) revoker: Revoker,

    pub(super) traces: Arc<Traces>,
    /// The recent refusals, for the admin API.
    pub(super) refusals: Arc<Refusals>,
    /// Counts the dials that wait for a free QUIC stream.
    pub(super) stream_waits: Arc<StreamWaits>,
    /// The streams that an embedding program has shut down and dropped.
    pub(super) lingering: Arc<LingeringStreams>,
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
        let traces = Arc::new(Traces::new(&env.random));
        let refusals = Arc::new(Refusals::default());
        let stream_waits = Arc::new(StreamWaits::default());

        let access = Arc::new(AccessControl::new(
            env.clone(),
            settings.clone(),
            lifecycle.clone(),
            directory.clone(),
            membership.clone(),
        ));
        let recorder = Arc::new(DialRecorder::new(
            env.clone(),
            settings.clone(),
            lifecycle.clone(),
            access.clone(),
            refusals.clone(),
        ));
        let direct = Arc::new(DirectConnector::new(
            env.clone(),
            settings.clone(),
            recorder.clone(),
        ));
        let finder = Arc::new(HopFinder::new(
            env.clone(),
            directory.clone(),
            membership,
            links.clone(),
        ));
        let opener = Arc::new(HopOpener::new(
            env.clone(),
            settings.clone(),
            recorder.clone(),
            stream_waits.clone(),
        ));
        let searcher = Arc::new(Searcher::new(
            settings.clone(),
            directory.clone(),
            JoinWait::new(settings.clone(), lifecycle.clone()),
            finder.clone(),
            opener.clone(),
        ));
        let balancer = Arc::new(Balancer::new(
            env.clone(),
            settings.clone(),
            lifecycle.clone(),
            directory.clone(),
            links,
            traces.clone(),
            recorder.clone(),
        ));
        let notifier = Notifier::new(
            lifecycle.clone(),
            access.clone(),
            searcher.clone(),
            traces.clone(),
        );
        let failover = Arc::new(Failover::new(
            directory.clone(),
            finder.clone(),
            balancer.clone(),
        ));
        let revoker = Revoker::new(
            settings.clone(),
            directory.clone(),
            access.clone(),
            direct.clone(),
            balancer.clone(),
        );
        Self {
            env,
            settings,
            lifecycle,
            directory,
            access,
            recorder,
            direct,
            finder,
            opener,
            searcher,
            balancer,
            notifier,
            failover,
            revoker,
            traces,
            refusals,
            stream_waits,
            lingering: Arc::default(),
        }
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.settings.cluster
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

    /// Like [`Self::dial`], for a request of UDP. Sends the `first` packet.
    pub(super) async fn dial_flow(
        &self,
        request: &DialRequest,
        scope: SearchScope,
        first: Option<&[u8]>,
    ) -> Result<DialledFlow, FailedDial> {
        // For a target of this proxy, `dial` would connect a TCP socket, so its steps are repeated here for UDP.
        if self.access.resolve(&request.agent) == Some(Destination::Here) {
            let started = Instant::now();
            let (path, result) = match self.access.admit(request, scope).await {
                Ok(_) => (Path::Local, self.direct.connect_flow(request, first).await),
                Err(refusal) => (Path::None, Err(refusal)),
            };
            return self.recorder.record(request, path, started, result);
        }

        let stream = self
            .dial(request, scope, Some(mesh_link::flow::early_bytes(first)))
            .await?;
        let route = self.route_of(request, &stream);
        match stream {
            Stream::Tunnel(stream) => Ok(DialledFlow {
                meter: stream.meter().clone(),
                end: mesh_link::flow::over(stream),
                direct: None,
                route,
            }),
            // This is not expected, because targets of this proxy were handled above.
            Stream::Direct(_) => {
                Err(request.error(Reason::Internal, "a flow has reached a TCP socket"))
            }
        }
    }

    /// Returns the route of the stream that `request` has opened.
    pub(super) fn route_of(&self, request: &DialRequest, stream: &Stream) -> StreamRoute {
        let destination = self.access.resolve(&request.agent);
        let agent = destination.and_then(|destination| destination.name());
        StreamRoute::new(stream, agent, &self.finder)
    }

    /// Waits until `agent` is reachable: it has a responsive connection to this proxy or to a peer. Completes at once
    /// if `agent` names this cluster itself, which needs no connection.
    ///
    /// It polls, because each event of the directory would wake the waiters of all agents.
    ///
    /// The embedding application calls this through its proxy, to wait for an agent before it dials.
    pub(super) async fn wait_for(&self, agent: &AgentRef) {
        let is_reachable = |name| {
            let hops = self.finder.hops(&name, SearchScope::Mesh, None);
            hops.iter().any(|hop| !hop.is_silent(&name))
        };
        while !self
            .access
            .resolve(agent)
            .is_some_and(|destination| destination.name().is_none_or(is_reachable))
        {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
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
        let _held = self.access.hold(request);
        // Boxed because this future takes 4 KB, which the caller's future would otherwise hold for the life of the
        // stream.
        let (path, mut result) = Box::pin(self.route(request, scope, early)).await;

        // A reload checks the open streams again, but one during this dial could not see the new stream yet.
        if version != self.settings.access_changes.version()
            && let Ok(stream) = &result
            && let Err(why) = self.revoker.check_open(request, stream.direct_peer())
        {
            result = Err(Refusal::new(Reason::NotAllowed, why));
        }

        self.recorder.record(request, path, started, result)
    }

    /// Admits a dial and opens its stream. Also returns the kind of path that the dial took, for metrics and the log.
    async fn route(
        &self,
        request: &DialRequest,
        scope: SearchScope,
        early: &mut EarlyBytes<'_>,
    ) -> (Path, Result<Stream, Refusal>) {
        let started = Instant::now();
        let destination = match self.access.admit(request, scope).await {
            Ok(destination) => destination,
            Err(refusal) => {
                tracing::trace!(target: log_target::ROUTER, trace = %request.trace.id(), agent = %request.agent, reason = %refusal.reason, "did not admit a dial");
                return (Path::None, Err(refusal));
            }
        };
        tracing::trace!(target: log_target::ROUTER, trace = %request.trace.id(), agent = %request.agent, ?destination, ?scope, "admitted a dial");

        if self.access.is_for_own_signer(request) && request.resume().is_none() {
            let connected = Box::pin(self.direct.connect_signer(request)).await;
            return (Path::Local, connected);
        }

        let is_restricted = request.extensions.aliases == AliasRule::Allow
            && !self.access.grants_cover_alias(request, &destination);
        // Boxed, because it is rare.
        let adjusted = (is_restricted || self.access.is_for_authorizer(request)).then(|| {
            let mut adjusted = Box::new(request.clone());
            if is_restricted {
                adjusted.extensions.aliases = AliasRule::ForbidPort;
            }
            // The authorizer has used a part of the time. Whole milliseconds keep the texts of timeouts readable.
            adjusted.deadline = request
                .deadline
                .saturating_sub(Duration::from_millis(whole_ms(started.elapsed())));
            adjusted
        });
        let request = adjusted.as_deref().unwrap_or(request);

        // Only a target of this proxy has no name to search for.
        let Some(name) = destination.name() else {
            if request.resume().is_some() {
                let message = "only streams to agents can resume";
                return (Path::None, Err(Refusal::new(Reason::BadTarget, message)));
            }
            let connected = self.direct.connect(request, early.header()).await;
            return (Path::Local, connected);
        };

        match self.searcher.search(&name, request, scope, early).await {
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
                let ended = Box::pin(self.searcher.ask_successor(&name, request)).await;
                (path, Err(ended.unwrap_or(refusal)))
            }
            searched => searched,
        }
    }
}
