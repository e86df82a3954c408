//! Requests to targets, over a pooled connection, one that is reserved for the user's connection,
//! or a new one.
//!
//! A connection is reused only while the conditions of its dial are unchanged: the authorization,
//! the agent's connection and its config (`DialVersion`). It serves one principal. After a user has
//! authenticated it, it serves only that connection of the user ([`ReservedConnections`]), and survives
//! reloads of the proxy that still permit its dial.
//!
//! An idle HTTP/1 connection can pass to another site, and then counts for the share and the traffic of that site.

mod dial;
mod http1;
mod http2;
mod notes;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use http::{Request, Response, Version};
use mesh_config::{AgentChoice, AgentSelector};
use mesh_io::http::body::ReceivedBody;
use mesh_io::http::error::HttpError;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::http::hop_by_hop::is_repeatable;
use mesh_proto::name::AgentRef;
use mesh_proto::refusal::Reason;
use mesh_proxy::edge::shards::{PerShard, Shards};
use mesh_proxy::edge::{
    DialEntry, DialRequest, DialVersion, EdgeDialer, FailedDial, Ingress, Stream, StreamRoute,
    StreamWaits, shards,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use self::http1::Connection;
pub(super) use self::http1::ReservedConnections;
use self::http2::Http2Handle;
use self::notes::TargetNotes;
use super::access::AccessLogEntry;
use super::body::{RequestBody, UserBody};
use super::limits::response_timeout;
use super::pool::{KeptCounts, Pool, PoolKey, PoolLimits, SURPLUS_IDLE_MAX};
use super::route::Route;
use crate::log_target;

/// The interval at which idle connections are checked, if there are any.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The least time between two searches for the connections of agents that have changed. Each reads the whole pool, and
/// hundreds of agents change in a second while a fleet reconnects. A request checks its connection itself.
const EVICTION_SPACING: Duration = Duration::from_millis(100);

/// A request that is younger than this is repeated as soon as it has a better path.
const SHORT_REQUEST_MAX: Duration = Duration::from_secs(3);

/// A stream to a target, without or with TLS.
pub(super) type Transport = Either<Stream, Box<TlsStream<Stream>>>;

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    /// The target could not be reached.
    #[error(transparent)]
    Dial(#[from] FailedDial),
    /// The connection broke, or the target did not respond with HTTP.
    #[error("through agent {0}: {1}")]
    Http(AgentRef, HttpError),
    /// The site's `response_timeout` has passed.
    #[error("no response within {0:?}")]
    Timeout(Duration),
}

/// The attempt to send a request through one agent.
struct Delivery<'a> {
    /// Without a site.
    key: PoolKey,
    dial: &'a DialRequest,
    /// The agents that could take over.
    others: Option<AgentChoice<'a>>,
    reserved: Option<&'a ReservedConnections>,
    access: &'a Arc<AccessLogEntry>,
}

enum DeliveryError {
    /// The request may be sent through another agent.
    Unreached(FailedDial, Box<Request<RequestBody>>),
    /// The target may have received the request.
    Http(hyper::Error),
    /// The same over HTTP/2.
    Http2(HttpError),
    /// Like `Http`, but on a new connection, so the cause is not a timeout of idle connections. Has a copy of a
    /// repeatable request.
    NewConnection(hyper::Error, Option<Box<Request<RequestBody>>>),
    Timeout(Duration),
}

/// Sends the requests of an ingress to the targets.
#[derive(Debug)]
pub(super) struct Upstream {
    ingress: Arc<Ingress>,
    dialer: EdgeDialer,
    executor: TrackedExecutor,
    idle: Arc<IdleConnections>,
    /// HTTP/2 connections, which stay in their pool while they are in use.
    http2: PerShard<Mutex<Pool<Http2Handle>>>,
    notes: TargetNotes,
}

/// The idle HTTP/1 connections, by the shard that has used them last.
#[derive(Debug)]
struct IdleConnections {
    shards: Arc<Shards>,
    pools: PerShard<Mutex<Pool<Connection>>>,
    /// Notified when a pool is no longer empty.
    filled: Notify,
}

impl IdleConnections {
    /// Locks the pool of the caller's shard.
    fn lock(&self) -> MutexGuard<'_, Pool<Connection>> {
        self.pools.get(self.shards.current()).lock()
    }

    /// A shard that rarely needs the key takes a connection of another one, which saves a round trip to the agent. A
    /// shard that needs it often dials its own.
    fn take(
        &self,
        delivery: &Delivery<'_>,
        dialer: &EdgeDialer,
        is_repeatable: bool,
    ) -> Option<Connection> {
        let (key, dial) = (&delivery.key, delivery.dial);
        let (mut own, now) = (self.lock(), Instant::now());
        let claim = |connection: &Connection| {
            (is_repeatable || connection.idle.is_safe(now)) && connection.move_to_site(dialer, dial)
        };
        let age_max = key.age_max(is_repeatable);
        let connection = own.take(key, age_max, claim, now).or_else(|| {
            let of_site = key.only_for(dial.site());
            let taken = own.take(&of_site, age_max, claim, now);
            if taken.is_some() || own.knows(key) || own.knows(&of_site) {
                return taken;
            }
            drop(own);
            self.pools.iter().find_map(|pool| {
                let mut pool = pool.lock();
                pool.give(key, age_max, claim, now)
                    .or_else(|| pool.give(&of_site, age_max, claim, now))
            })
        })?;
        shards::set_home(connection.home);
        Some(connection)
    }
}

impl Upstream {
    pub(super) fn new(ingress: Arc<Ingress>, executor: TrackedExecutor) -> Self {
        let dialer = &ingress.context.dialer;
        let shards = &ingress.context.shards;
        Self {
            idle: Arc::new(IdleConnections {
                shards: shards.clone(),
                pools: pools(shards, dialer.stream_waits().clone()),
                filled: Notify::new(),
            }),
            // These connections are in use, so closing them would free no stream.
            http2: pools(shards, Arc::default()),
            notes: TargetNotes::default(),
            dialer: dialer.clone(),
            ingress,
            executor,
        }
    }

    /// Sends a request to the target of `route`, through the first of its agents that reaches it. `reserved` is `None`
    /// for users with HTTP/2, which cannot authenticate connections, because its requests share one in any order.
    pub(super) async fn send(
        &self,
        route: &Route,
        mut request: Request<RequestBody>,
        reserved: Option<&ReservedConnections>,
        access: &Arc<AccessLogEntry>,
    ) -> Result<Response<ReceivedBody>, SendError> {
        let backend = &route.backend;
        let bound = reserved
            .and_then(|reserved| reserved.agent_for(route, &self.dialer))
            .map(AgentSelector::One);
        let agents = bound.as_ref().map_or(backend.choice(), AgentChoice::from);
        let entry = DialEntry::Ingress {
            listen: self.ingress.name,
            site: route.site.clone(),
            is_pooled: true,
            is_published: route.site.is_some(),
        };
        let mut attempts = self
            .dialer
            .attempts(backend, &route.actor)
            .with_agents(agents)
            .with_application(route.application)
            .with_client(route.client.address, entry)
            .with_trace(access.trace);
        attempts.wait_for_candidates().await;
        let mut timeout = pin!(response_timeout(route, access));
        // Only for a safe method, because the first target may still process its copy, even after later requests.
        let may_repeat = route.response_timeout.is_some()
            && agents.only_agent().is_none()
            && request.method().is_safe();
        let mut spare = may_repeat
            .then(|| repetition(&request, access).map(Box::new))
            .flatten();
        // Why the first target has not responded. It is set while the request is repeated, which happens once.
        let mut unanswered: Option<Box<SendError>> = None;
        loop {
            // The error of a later dial would hide that a target has received the request.
            let mut attempt = attempts.next_attempt().map_err(|error| {
                let first = unanswered.take();
                first.map_or(SendError::Dial(error), |first| *first)
            })?;
            access.set_target(&attempt.request.agent, &backend.target);
            let key = self.canonical(PoolKey {
                agent: attempt.request.agent.clone(),
                target: backend.target.clone(),
                aliases: backend.aliases,
                scheme: route.scheme,
                target_identity: route.target_identity.clone(),
                actor: route.actor.clone(),
                site: None,
            });
            attempt.request.agent = key.agent.clone();
            let delivery = Delivery {
                key,
                dial: &attempt.request,
                others: attempt.request.has_alternatives.then_some(agents),
                reserved,
                access,
            };
            let sent = tokio::select! {
                biased;
                sent = self.deliver(&delivery, request) => sent,
                waited = &mut timeout => Err(DeliveryError::Timeout(waited)),
            };
            match sent {
                Ok(response) => {
                    if let Some(load) = attempts.responded(attempt) {
                        access.keep_load(load);
                    }
                    return Ok(response);
                }
                Err(DeliveryError::Unreached(error, unsent)) => {
                    attempts.failed(attempt, error);
                    request = *unsent;
                }
                Err(DeliveryError::NewConnection(error, copy)) if !error.is_user() => {
                    let lost = attempt.request.error(Reason::Lost, error.to_string());
                    let agent = lost.agent.clone();
                    attempts.dropped(attempt, lost, backend.sticky);
                    let error = SendError::Http(agent, error.into());
                    match copy.filter(|copy| copy.method().is_safe() && unanswered.is_none()) {
                        Some(copy) => request = *copy,
                        None => return Err(error),
                    }
                    spare = None;
                    unanswered = Some(Box::new(error));
                    timeout.set(response_timeout(route, access));
                }
                Err(DeliveryError::Http(error) | DeliveryError::NewConnection(error, _)) => {
                    return Err(SendError::Http(attempt.request.agent, error.into()));
                }
                Err(DeliveryError::Http2(error)) => {
                    return Err(SendError::Http(attempt.request.agent, error));
                }
                Err(DeliveryError::Timeout(waited)) => {
                    let error = SendError::Timeout(waited);
                    let late = attempt.request.error(Reason::Timeout, error.to_string());
                    attempts.timed_out(attempt, late, waited, backend.sticky);
                    request = *spare.take().ok_or(error)?;
                    unanswered = Some(Box::new(SendError::Timeout(waited)));
                    timeout.set(response_timeout(route, access));
                }
            }
        }
    }

    /// Not an `async fn`, whose future would reserve memory for the request twice.
    fn deliver(
        &self,
        delivery: &Delivery<'_>,
        request: Request<RequestBody>,
    ) -> impl Future<Output = Result<Response<ReceivedBody>, DeliveryError>> {
        if request.version() == Version::HTTP_2 {
            Either::Left(Box::pin(self.send_http2(delivery, request)))
        } else {
            let sent = self.send_http1(delivery, request);
            Either::Right(sent.map_ok(|response| response.map(ReceivedBody::Http1)))
        }
    }

    /// Completes with the `repeated` request when `route` is silent and there is a better one. Only for a safe method, because
    /// a silent agent may still deliver its copy, even after later requests.
    async fn rerouted(
        &self,
        delivery: &Delivery<'_>,
        route: &StreamRoute,
        repeated: &mut Option<Request<RequestBody>>,
    ) -> Result<Request<RequestBody>, DeliveryError> {
        if repeated.as_ref().is_some_and(|it| it.method().is_safe()) {
            let long_from = Instant::now() + SHORT_REQUEST_MAX;
            let superseded = || {
                self.dialer
                    .superseded(route, delivery.dial, delivery.others)
            };
            let mut has_waited = false;
            let error = loop {
                let error = superseded().await;
                // A repetition loses the target's work so far, so the path gets as much time to return.
                let patience = long_from.elapsed();
                if has_waited || patience.is_zero() {
                    break error;
                }
                has_waited = Box::pin(route.stays_silent_for(patience)).await;
            };
            if let Some(request) = repeated.take() {
                return match error {
                    Some(error) => Err(DeliveryError::Unreached(error, Box::new(request))),
                    None => Ok(request),
                };
            }
        }
        std::future::pending().await
    }

    /// Replaces the agent by its canonical name, so that all its names share connections.
    fn canonical(&self, key: PoolKey) -> PoolKey {
        let agent = self.dialer.canonical(key.agent);
        PoolKey { agent, ..key }
    }

    /// Closes the idle connections for which a new dial could have another result, as after a change of their agent.
    fn evict_outdated(&self) {
        let mut evicted: BTreeMap<AgentRef, usize> = BTreeMap::new();
        let mut is_outdated = |(agent, version): (&AgentRef, DialVersion)| {
            let is_outdated = self.dialer.dial_version(agent) != version;
            if is_outdated {
                *evicted.entry(agent.clone()).or_default() += 1;
            }
            is_outdated
        };
        remove(&self.idle.pools, |pool| {
            pool.evict(|connection| is_outdated(connection.dialled_as()))
        });
        remove(&self.http2, |pool| {
            pool.evict(|handle| is_outdated(handle.dialled_as()))
        });

        for (agent, connections) in evicted {
            tracing::debug!(target: log_target::INGRESS, %agent, connections, "closed the idle connections through an agent");
        }
    }

    /// Closes all idle connections.
    fn evict_all(&self) {
        remove(&self.idle.pools, Pool::clear);
        remove(&self.http2, Pool::clear);
    }

    /// Closes all idle connections, and keeps none from now on.
    pub(super) fn close(&self) {
        remove(&self.idle.pools, Pool::close);
        remove(&self.http2, Pool::close);
    }

    /// Closes the idle connections that have expired, whose agent has changed, or whose streams are needed. Never completes.
    pub(super) async fn sweep(&self) {
        loop {
            self.idle.filled.notified().await;
            // Only ingresses with idle connections watch the agents, because each change wakes them all.
            let mut agents = self.dialer.agent_changes();
            let mut evicts_from = Instant::now();
            let mut waits = self.dialer.stream_waits().watch();
            let lifecycle = &self.ingress.context.lifecycle;
            let mut drain_rounds = lifecycle.drain_rounds.watch();
            let mut next = Instant::now() + SWEEP_INTERVAL;
            // The drain waits for all streams now, also for those that earlier requests have only just dialled.
            if lifecycle.gate.is_holding() {
                self.evict_all();
            }
            while self.has_idle_connections() {
                let agent_changed = async {
                    if Instant::now() < evicts_from {
                        tokio::time::sleep_until(evicts_from).await;
                    }
                    agents.changed().await;
                };
                tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(next) => {
                        self.close_useless();
                        next = Instant::now() + SWEEP_INTERVAL;
                    }
                    () = drain_rounds.changed() => self.evict_all(),
                    () = waits.changed() => self.trim(Instant::now()),
                    () = agent_changed => {
                        self.evict_outdated();
                        evicts_from = Instant::now() + EVICTION_SPACING;
                    }
                }
            }
        }
    }

    fn has_idle_connections(&self) -> bool {
        self.idle.pools.iter().any(|pool| !pool.lock().is_empty())
            || self.http2.iter().any(|pool| !pool.lock().is_empty())
    }

    fn close_useless(&self) {
        let now = Instant::now();
        let is_useless = |connection: &mut Connection| !connection.is_usable(&self.dialer);
        remove(&self.idle.pools, |pool| pool.sweep(now, is_useless));
        let is_useless = |handle: &mut Http2Handle| !handle.is_usable(&self.dialer);
        remove(&self.http2, |pool| pool.sweep(now, is_useless));
        if let Some(since) = now.checked_sub(SURPLUS_IDLE_MAX) {
            self.trim(since);
        }
    }

    /// Closes the surplus of the connections that have been idle since `since`.
    fn trim(&self, since: Instant) {
        let mut kept = KeptCounts::new();
        remove(&self.idle.pools, |pool| pool.trim(since, &mut kept));
        // Clients could otherwise keep one HTTP/2 connection for each name. Those in use end after their requests.
        let mut kept = KeptCounts::new();
        remove(&self.http2, |pool| pool.trim_requested(since, &mut kept));
    }
}

fn pools<C>(shards: &Shards, waits: Arc<StreamWaits>) -> PerShard<Mutex<Pool<C>>> {
    let limits = PoolLimits::new(shards.count(), waits);
    PerShard::new(shards.count(), || Mutex::new(Pool::new(limits.clone())))
}

/// Closes the connections that `select` removes from each pool.
fn remove<C>(pools: &PerShard<Mutex<Pool<C>>>, mut select: impl FnMut(&mut Pool<C>) -> Vec<C>) {
    for pool in pools.iter() {
        let removed = select(&mut pool.lock());
        // The lock is released before the connections close.
        drop(removed);
    }
}

/// Returns a copy of a request, if it is repeatable.
fn repetition(
    request: &Request<RequestBody>,
    access: &Arc<AccessLogEntry>,
) -> Option<Request<RequestBody>> {
    is_repeatable(request).then(|| {
        let mut repeated = Request::new(RequestBody::new(UserBody::new(None, access.clone())));
        *repeated.method_mut() = request.method().clone();
        *repeated.uri_mut() = request.uri().clone();
        *repeated.version_mut() = request.version();
        *repeated.headers_mut() = request.headers().clone();
        *repeated.extensions_mut() = request.extensions().clone();
        repeated
    })
}

/// Returns the stream below TLS.
fn stream_of(transport: &Transport) -> &Stream {
    match transport {
        Either::Left(stream) => stream,
        Either::Right(stream) => stream.get_ref().0,
    }
}
