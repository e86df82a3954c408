//! The router, as far as the HTTP edge (`mesh-edge`) may use it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_config::{AgentChoice, Backend};
use mesh_io::changes::Watcher;
use mesh_io::slots::{Application, SlotLimit};
use mesh_link::dial::EarlyBytes;
use mesh_proto::actor::Actor;
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::target::DialTarget;
use mesh_proto::wire::TraceContext;
use serde::Serialize;

use super::signer::SignerError;
use super::stream::Stream;
use super::stream::open::OpenStream;
use super::{
    Attempts, DialEntry, DialRequest, FailedDial, Readmission, Router, SearchScope, StreamRoute,
    StreamWaits,
};
use crate::context::metrics::Path;
use tokio::time::Instant;

/// The versions of everything that decides whether a dial is allowed and which path it takes.
///
/// The edge keeps this with each pooled connection, and reuses the connection instead of dialling while
/// [`EdgeDialer::dial_version`] returns an equal value. [`EdgeDialer::is_still_valid`] is a more lenient test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DialVersion {
    /// The version of the settings of this proxy.
    settings: u64,
    /// A number that increases with each change of the agent in the directory, or with each change of `proxy.allow` for
    /// a target of this proxy.
    destination: u64,
    /// Increases each time a drain of this proxy wants the idle connections to targets closed.
    drain_round: u64,
}

/// Dials for the edge, and decides whether the edge may reuse the stream of an earlier dial.
///
/// The edge knows neither the router nor its parts, whose methods have the details. A method that only forwards is
/// no `async fn`, because that would enlarge the future of each request.
#[derive(Debug, Clone)]
pub struct EdgeDialer(pub(crate) Arc<Router>);

/// New streams.
impl EdgeDialer {
    /// Continues the trace that a client has sent, if it is valid. Otherwise begins a new one.
    pub fn continue_trace(&self, received: Option<TraceContext>) -> TraceContext {
        self.0.traces.continue_trace(received)
    }

    /// Chooses one agent of `backend` after the other, and creates the request for each.
    pub fn attempts<'a>(&'a self, backend: &'a Backend, actor: &'a Actor) -> Attempts<'a> {
        self.0.balancer.attempts(backend, actor)
    }

    /// Connects a stream to the target of `request`.
    pub fn dial(&self, request: &DialRequest) -> impl Future<Output = Result<Stream, FailedDial>> {
        self.0.dial(request, SearchScope::Mesh, None)
    }

    /// Connects a stream through the first agent of `backend` that reaches its target.
    pub fn dial_backend(
        &self,
        backend: &Backend,
        application: Application,
        actor: &Actor,
        client: Option<IpAddr>,
        entry: DialEntry,
    ) -> impl Future<Output = Result<(Stream, TraceContext), FailedDial>> {
        let early = EarlyBytes::default();
        self.0
            .dial_backend(backend, application, actor, client, entry, early)
    }

    /// Sends an HTTP POST to the signer, on behalf of this proxy, and returns the body of the answer.
    pub fn post_to_signer(
        &self,
        path: &str,
        request: &impl Serialize,
        entry: DialEntry,
    ) -> impl Future<Output = Result<Bytes, SignerError>> {
        self.0.post_to_signer(path, request, entry)
    }

    /// Keeps a refusal that has preceded any dial, for `mesh explain`.
    pub fn record_refusal(&self, principal: &Principal, why: &str) {
        self.0.refusals.record_connection(principal, why);
    }
}

/// Open streams.
impl EdgeDialer {
    /// Returns the path that `stream` takes.
    pub fn route_of(&self, request: &DialRequest, stream: &Stream) -> StreamRoute {
        self.0.route_of(request, stream)
    }

    /// Completes when `route` is silent and a better one exists. Returns an error if that leads to one of `others`.
    pub fn superseded(
        &self,
        route: &StreamRoute,
        request: &DialRequest,
        others: Option<AgentChoice<'_>>,
    ) -> impl Future<Output = Option<FailedDial>> {
        self.0
            .failover
            .superseded(route, request, SearchScope::Mesh, others)
    }

    /// Checks that the dial of an open request is still allowed for its `client`, after a reload.
    pub fn check_readmitted(
        &self,
        request: DialRequest,
        direct_peer: Option<SocketAddr>,
        client: Readmission,
    ) -> Result<(), String> {
        self.0
            .revoker
            .check_readmitted(request, direct_peer, client)
    }
}

/// Streams in a pool.
impl EdgeDialer {
    /// Returns the name that all names of this agent share.
    pub fn canonical(&self, agent: AgentRef) -> AgentRef {
        match self.0.access.resolve(&agent) {
            Some(destination) => destination.canonical(agent),
            None => agent,
        }
    }

    /// The current version of dials of `agent`. While it does not change, another dial would have the same result
    /// and take the same path.
    pub fn dial_version(&self, agent: &AgentRef) -> DialVersion {
        let name = self
            .0
            .access
            .resolve(agent)
            .and_then(|destination| destination.name());
        DialVersion {
            settings: self.0.settings.version(),
            destination: match name {
                Some(name) => self.0.directory.changes.revision(&name),
                None => self.0.settings.allow_changes.version(),
            },
            drain_round: self.0.lifecycle.drain_rounds.version(),
        }
    }

    /// Whether a dial that succeeded at `version` would have the same result and path now, even after a reload.
    ///
    /// The edge uses this for a connection that holds an NTLM or Negotiate login, because a new connection
    /// would need a new login. Other settings and the drain round may therefore differ, if the destination is
    /// unchanged, this proxy still admits clients, and the dial is still allowed.
    pub fn is_still_valid(&self, request: &DialRequest, version: DialVersion) -> bool {
        let now = self.dial_version(&request.agent);
        now == version
            || (now.destination == version.destination
                && self.0.lifecycle.closure().is_none()
                && self.0.access.check_access_and_alias(request).is_ok())
    }

    /// Returns a watcher of the changes of agents, each of which changes a [`DialVersion`].
    pub fn agent_changes(&self) -> Watcher {
        self.0.directory.changes.watch()
    }

    /// Lets the hooks of the embedding application authorize a request that reuses a stream. A refusal is recorded like
    /// that of a dial.
    pub async fn authorize(&self, request: &DialRequest) -> Result<(), Box<FailedDial>> {
        if !self.0.access.is_for_authorizer(request) {
            return Ok(());
        }
        let started = Instant::now();
        let recorder = &self.0.recorder;
        let authorized = self.0.access.authorize(request).await;
        authorized
            .map_err(|refusal| Box::new(recorder.refuse(request, Path::None, started, refusal)))
    }

    /// Whether a client that has used `agent` may stay with it.
    pub fn may_keep(
        &self,
        choice: AgentChoice<'_>,
        agent: &AgentRef,
        target: &DialTarget,
        actor: &Actor,
    ) -> bool {
        self.0.balancer.may_keep(choice, agent, target, actor)
    }

    /// Returns the handle with which [`Self::move_to_site`] can later assign a new stream to another site.
    ///
    /// Each stream counts against the stream limit of one site, so an idle HTTP connection must be reassigned before
    /// another site reuses it. Returns `None` if the stream passes through another proxy, which counts it for the
    /// original site until it ends.
    pub fn movable(&self, stream: &Stream, route: &StreamRoute) -> Option<Arc<OpenStream>> {
        let is_movable = match stream {
            Stream::Tunnel(_) => route.first_hop().is_some_and(|hop| !hop.leads_to_proxy()),
            Stream::Direct(_) => true,
        };
        is_movable.then(|| self.0.recorder.streams.find(stream.meter()))?
    }

    /// Counts an idle stream against the stream limit of the site of `request`. Returns `false` if that site has
    /// reached its limit.
    pub fn move_to_site(
        &self,
        stream: &OpenStream,
        route: &StreamRoute,
        request: &DialRequest,
    ) -> bool {
        let limit = || match route.first_hop() {
            Some(hop) => self.0.opener.stream_limit(hop, request, Duration::ZERO),
            None => SlotLimit::Unlimited,
        };
        self.0.recorder.streams.move_to_site(stream, request, limit)
    }

    /// Returns the count of the dials that wait for a free stream, which an idle connection may hold.
    pub fn stream_waits(&self) -> &Arc<StreamWaits> {
        &self.0.stream_waits
    }
}
