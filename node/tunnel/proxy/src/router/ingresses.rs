//! What ingresses need of the router besides a plain dial.
//!
//! A port or a TLS site dials its backend with [`Router::dial_backend`]. The HTTP ingress pools its connections, so it
//! drives the attempts itself, and must know when a pooled connection may serve another request ([`DialVersion`]) or
//! another site ([`Router::movable`]). It calls only the router, and none of the parts.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{AgentChoice, Backend};
use mesh_io::changes::Watcher;
use mesh_io::slots::{Application, SlotLimit};
use mesh_link::dial::EarlyBytes;
use mesh_proto::actor::Actor;
use mesh_proto::name::AgentRef;
use mesh_proto::target::{DialTarget, IpProtocol};
use mesh_proto::wire::TraceContext;

use super::balance::attempts::Attempts;
use super::flow::DialledFlow;
use super::stream::Stream;
use super::stream::open::OpenStream;
use super::{
    Destination, DialEntry, DialRequest, FailedDial, Readmission, Refusal, Router, SearchScope,
    StreamRoute,
};

/// The versions of everything that decides whether a dial is allowed and which path it takes.
///
/// An HTTP ingress keeps this with each pooled connection, and reuses the connection instead of dialling while
/// [`Router::dial_version`] returns an equal value. [`Router::is_still_valid`] is a more lenient test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DialVersion {
    /// The version of the settings of this proxy.
    settings: u64,
    /// A number that increases with each change of the agent in the directory, or with each change of `proxy.allow` for
    /// a target of this proxy.
    destination: u64,
    /// Increases each time a drain of this proxy wants the idle connections to targets closed.
    drain_round: u64,
}

impl Router {
    /// Connects a stream to the target of `backend` through one of its agents. Also returns the trace of the dial.
    pub(crate) async fn dial_backend(
        &self,
        backend: &Backend,
        application: Application,
        actor: &Actor,
        client: Option<IpAddr>,
        entry: DialEntry,
        mut early: EarlyBytes<'_>,
    ) -> Result<(Stream, TraceContext), FailedDial> {
        let mut attempts = self
            .attempts(backend, actor)
            .with_application(application)
            .with_client(client, entry);
        attempts.wait_for_candidates().await;
        loop {
            let mut attempt = attempts.next()?;
            // The stream keeps a copy of its request, and so counts as load until it ends.
            attempt.request.load.clone_from(&attempt.load);
            // `early` has the client's first bytes, which can travel with the dial. Once sent, they must not go to
            // another agent, even if this one never answers. So they wait for the answer if there are alternatives.
            early.defer(attempt.request.has_alternatives);
            let dial = self.dial_with(&attempt.request, SearchScope::Mesh, &mut early);
            match dial.await {
                Ok(stream) => {
                    let trace = attempt.request.trace;
                    attempts.succeeded(attempt);
                    return Ok((stream, trace));
                }
                Err(error) => {
                    // The target may have received the client's bytes, so no other agent may get them.
                    attempt.request.has_alternatives &= !early.were_sent();
                    attempts.failed(attempt, error);
                }
            }
        }
    }

    /// Like [`Self::dial_backend`], for a UDP flow. Sends its `first` packet. Also returns the request that has
    /// succeeded.
    pub(crate) async fn dial_backend_flow(
        &self,
        backend: &Backend,
        actor: &Actor,
        client: IpAddr,
        entry: DialEntry,
        first: Option<&[u8]>,
    ) -> Result<(DialledFlow, DialRequest), FailedDial> {
        let mut attempts = self
            .attempts(backend, actor)
            .with_client(Some(client), entry)
            .with_protocol(IpProtocol::Udp);
        attempts.wait_for_candidates().await;
        loop {
            let mut attempt = attempts.next()?;
            attempt.request.load.clone_from(&attempt.load);
            match self
                .dial_flow(&attempt.request, SearchScope::Mesh, first)
                .await
            {
                Ok(flow) => {
                    // `balanced` lets a closed port pause the agent. `movable` ends the flow when its path stops
                    // answering and a better one exists.
                    let flow = flow.balanced(attempt.load, attempt.request.dial_target());
                    return Ok((
                        flow.movable(
                            self.failover.clone(),
                            attempt.request.clone(),
                            backend.clone(),
                        ),
                        attempt.request,
                    ));
                }
                Err(error) => attempts.failed(attempt, error),
            }
        }
    }

    /// The current version of dials of `agent`. While it does not change, another dial would have the same result
    /// and take the same path.
    pub(crate) fn dial_version(&self, agent: &AgentRef) -> DialVersion {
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
    pub(crate) fn is_still_valid(&self, request: &DialRequest, version: DialVersion) -> bool {
        let now = self.dial_version(&request.agent);
        now == version
            || (now.destination == version.destination
                && self.lifecycle.closure().is_none()
                && self.access.check_access_and_alias(request).is_ok())
    }

    /// Returns a watcher of the changes of agents, each of which changes a [`DialVersion`].
    pub(crate) fn agent_changes(&self) -> Watcher {
        self.directory.changes.watch()
    }

    /// Returns the handle with which [`Self::move_to_site`] can later assign a new stream to another site.
    ///
    /// Each stream counts against the stream limit of one site, so an idle HTTP connection must be reassigned before
    /// another site reuses it. Returns `None` if the stream passes through another proxy, which counts it for the
    /// original site until it ends.
    pub(crate) fn movable(&self, stream: &Stream, route: &StreamRoute) -> Option<Arc<OpenStream>> {
        let is_movable = match stream {
            Stream::Tunnel(_) => route.first_hop().is_some_and(|hop| !hop.leads_to_proxy()),
            Stream::Direct(_) => true,
        };
        is_movable.then(|| self.recorder.streams.find(stream.meter()))?
    }

    /// Counts an idle stream against the stream limit of the site of `request`. Returns `false` if that site has
    /// reached its limit.
    pub(crate) fn move_to_site(
        &self,
        stream: &OpenStream,
        route: &StreamRoute,
        request: &DialRequest,
    ) -> bool {
        let limit = || match route.first_hop() {
            Some(hop) => self.opener.stream_limit(hop, request, Duration::ZERO),
            None => SlotLimit::Unlimited,
        };
        self.recorder.streams.move_to_site(stream, request, limit)
    }

    /// See [`AccessControl::resolve`](super::AccessControl::resolve).
    pub(crate) fn resolve(&self, agent: &AgentRef) -> Option<Destination> {
        self.access.resolve(agent)
    }

    /// Lets the hooks of the embedding application authorize a request that reuses a connection.
    pub(crate) fn authorize(
        &self,
        request: &DialRequest,
    ) -> impl Future<Output = Result<(), Refusal>> {
        self.access.authorize(request)
    }

    /// See [`Balancer::attempts`](super::Balancer::attempts).
    pub(crate) fn attempts<'a>(&'a self, backend: &'a Backend, actor: &'a Actor) -> Attempts<'a> {
        self.balancer.attempts(backend, actor)
    }

    /// See [`Balancer::may_keep`](super::Balancer::may_keep).
    pub(crate) fn may_keep(
        &self,
        choice: AgentChoice<'_>,
        agent: &AgentRef,
        target: &DialTarget,
        actor: &Actor,
    ) -> bool {
        self.balancer.may_keep(choice, agent, target, actor)
    }

    /// See [`Failover::superseded`](super::Failover::superseded).
    pub(crate) fn superseded(
        &self,
        route: &StreamRoute,
        request: &DialRequest,
        scope: SearchScope,
        others: Option<AgentChoice<'_>>,
    ) -> impl Future<Output = Option<FailedDial>> {
        self.failover.superseded(route, request, scope, others)
    }

    /// See [`Revoker::check_readmitted`](super::Revoker::check_readmitted).
    pub(crate) fn check_readmitted(
        &self,
        request: DialRequest,
        direct_peer: Option<SocketAddr>,
        client: Readmission,
    ) -> Result<(), String> {
        self.revoker.check_readmitted(request, direct_peer, client)
    }
}
