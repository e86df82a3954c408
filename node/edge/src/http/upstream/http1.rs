//! Requests to targets over HTTP/1.1.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::uri::PathAndQuery;
use http::{Request, Response, StatusCode};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::SendRequest;
use hyper::rt::Executor as _;
use mesh_io::http::idle::IdleTimer;
use mesh_io::http::target_io::RequestLine;
use mesh_io::http::{client, hop_by_hop, request_target};
use mesh_link::observe::metrics::StreamMeter;
use mesh_proto::name::AgentRef;
use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::TraceContext;
use mesh_proxy::edge::{DialRequest, DialVersion, EdgeDialer, FailedDial, OpenStream, StreamRoute};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    Delivery, DeliveryError, IdleConnections, PoolKey, RequestBody, Route, Upstream, is_repeatable,
    repetition, stream_of,
};
use crate::log_target;

/// The maximum number of authenticated connections for one connection of a user.
const RESERVED_CONNECTIONS_MAX: usize = 16;

/// A connection to a target without an active request.
#[derive(Debug)]
pub(super) struct Connection {
    sender: SendRequest<RequestBody>,
    request_line: RequestLine,
    ended: client::Ended,
    cut: CancellationToken,
    meter: Weak<StreamMeter>,
    /// The shard of its QUIC connection.
    pub(super) home: Option<usize>,
    key: Arc<PoolKey>,
    /// Set if it can pass to other sites.
    movable: Option<Arc<OpenStream>>,
    dial_version: DialVersion,
    route: StreamRoute,
    opened: Instant,
    /// The trace of the request for which it was dialled.
    dialled_by: TraceContext,
    /// Whether it must not be kept for other requests.
    is_single_use: bool,
    pub(super) idle: IdleTimer,
}

impl Connection {
    /// Only for a connection from the pool.
    pub(super) fn is_usable(&mut self, dialer: &EdgeDialer) -> bool {
        self.idle.check(&mut self.ended)
            && !self.route.is_silent()
            && !self.sender.is_closed()
            && dialer.dial_version(&self.key.agent) == self.dial_version
    }

    /// Returns its agent, and the version of its dial.
    pub(super) fn dialled_as(&self) -> (&AgentRef, DialVersion) {
        (&self.key.agent, self.dial_version)
    }

    /// Lets it count for the site of `request`. Returns `false` if that site has used up its share.
    pub(super) fn move_to_site(&self, dialer: &EdgeDialer, request: &DialRequest) -> bool {
        let movable = self.movable.as_ref();
        movable.is_none_or(|stream| dialer.move_to_site(stream, &self.route, request))
    }

    /// Like [`Self::is_usable`], but ignores unrelated reloads, because a new connection needs a new login.
    fn keeps_login(&self, dialer: &EdgeDialer) -> bool {
        let key = PoolKey::clone(&self.key);
        let dial = DialRequest::of_actor(
            key.agent,
            key.target,
            key.aliases,
            key.actor,
            Duration::ZERO,
            self.dialled_by,
        );
        !self.sender.is_closed() && dialer.is_still_valid(&dial, self.dial_version)
    }
}

/// Connections to targets that are reserved for one connection of a user, because NTLM and
/// Negotiate authenticate a connection and not a request (RFC 4559, section 6).
#[derive(Debug, Default)]
pub(in super::super) struct ReservedConnections(Mutex<Vec<Connection>>);

impl ReservedConnections {
    fn lock(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.0.lock()
    }

    /// Returns the agent of a pattern through which the user has logged in.
    pub(super) fn agent_for(&self, route: &Route, dialer: &EdgeDialer) -> Option<AgentRef> {
        let choice = route.backend.choice();
        if choice.only_agent().is_some() {
            return None;
        }
        // A reload may have changed the pattern, or a main agent has returned.
        let is_covered = |agent: &AgentRef| {
            let target = IpProtocol::Tcp.to(&route.backend.target);
            dialer.may_keep(choice, agent, &target, &route.actor)
        };
        let connections = self.lock();
        let found = connections.iter().find(|reserved| {
            reserved.key.site == route.site
                && reserved.key.target == route.backend.target
                && reserved.key.actor == route.actor
                && is_covered(&reserved.key.agent)
                && reserved.keeps_login(dialer)
        });
        found.map(|reserved| reserved.key.agent.clone())
    }

    fn take(&self, key: &PoolKey, site: Option<&Arc<str>>) -> Option<Connection> {
        let mut connections = self.lock();
        let at = connections
            .iter()
            .position(|reserved| *reserved.key == key.only_for(site))?;
        Some(connections.remove(at))
    }

    /// A login is valid only for its `site`.
    fn keep(&self, mut connection: Connection, site: Option<&Arc<str>>) {
        connection.key = Arc::new(connection.key.only_for(site));
        let mut connections = self.lock();
        if connections.len() >= RESERVED_CONNECTIONS_MAX {
            connections.remove(0);
        }
        connections.push(connection);
    }
}

impl IdleConnections {
    fn put(&self, mut connection: Connection) {
        let (key, opened) = (connection.key.clone(), connection.opened);
        connection.idle.restart();
        let mut pool = self.lock();
        let was_empty = pool.is_empty();
        let closed = pool.put(key, connection, opened, Instant::now());
        let is_filled = was_empty && !pool.is_empty();
        drop(pool);
        drop(closed);
        if is_filled {
            self.filled.notify_one();
        }
    }
}

impl Upstream {
    pub(super) async fn send_http1(
        &self,
        delivery: &Delivery<'_>,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, DeliveryError> {
        let is_repeatable = is_repeatable(&request);
        let authenticates = hop_by_hop::authenticates_connection(request.headers());
        let mut is_reserved = false;
        loop {
            let reusable = self.reusable_connection(delivery, is_repeatable, authenticates);
            let (connection, was_reserved) = match reusable.await {
                Ok(Some(reusable)) => reusable,
                Ok(None) => break,
                Err(error) => return Err(DeliveryError::Unreached(*error, Box::new(request))),
            };
            is_reserved |= was_reserved;
            delivery.access.set_dial_trace(connection.dialled_by);
            let mut repeated = repetition(&request, delivery.access);
            let route = connection.route.clone();
            let sent = tokio::select! {
                biased;
                sent = self.send_over(connection, request, is_reserved, delivery) => sent,
                again = self.rerouted(delivery, &route, &mut repeated) => {
                    request = again?;
                    break;
                }
            };
            match sent {
                Ok(response) => return Ok(response),
                Err(mut failed) => match (failed.take_message(), repeated) {
                    // Nothing of the request was sent.
                    (Some(unsent), _) => request = unsent,
                    (None, Some(repeated)) => {
                        tracing::debug!(target: log_target::INGRESS, error = %failed.error(), target = %delivery.key.target, "a pooled connection was closed; repeating the request");
                        request = repeated;
                        break;
                    }
                    (None, None) => return Err(DeliveryError::Http(failed.into_error())),
                },
            }
        }
        // Boxed, so that requests on a pooled connection reserve no memory for a dial.
        Box::pin(self.send_over_new(request, is_reserved || authenticates, delivery)).await
    }

    async fn send_over_new(
        &self,
        mut request: Request<RequestBody>,
        is_reserved: bool,
        delivery: &Delivery<'_>,
    ) -> Result<Response<Incoming>, DeliveryError> {
        loop {
            let connection = match Box::pin(self.connect_http1(delivery)).await {
                Ok(connection) => connection,
                Err(error) => return Err(DeliveryError::Unreached(error, Box::new(request))),
            };
            let (route, mut repeated) = (
                connection.route.clone(),
                repetition(&request, delivery.access),
            );
            request = tokio::select! {
                biased;
                sent = self.send_over(connection, request, is_reserved, delivery) => {
                    return sent.map_err(|failed| DeliveryError::NewConnection(failed.into_error(), repeated.map(Box::new)));
                }
                again = self.rerouted(delivery, &route, &mut repeated) => again?,
            };
        }
    }

    /// Returns an existing connection that can serve this request, and whether it is reserved for
    /// the user. The error is a refusal by the authorizer of an embedding program.
    async fn reusable_connection(
        &self,
        delivery: &Delivery<'_>,
        is_repeatable: bool,
        authenticates: bool,
    ) -> Result<Option<(Connection, bool)>, Box<FailedDial>> {
        let Delivery {
            key,
            dial,
            reserved,
            ..
        } = delivery;
        loop {
            let (mut connection, is_reserved) =
                match reserved.and_then(|reserved| reserved.take(key, dial.site())) {
                    Some(connection) => (connection, true),
                    // The target might close a pooled connection between two messages of the authentication.
                    None if authenticates => return Ok(None),
                    None => match self.idle.take(delivery, &self.dialer, is_repeatable) {
                        Some(connection) => (connection, false),
                        None => return Ok(None),
                    },
                };
            let is_usable = if is_reserved {
                connection.keeps_login(&self.dialer)
            } else {
                connection.is_usable(&self.dialer)
            };
            if !is_usable {
                continue;
            }
            self.dialer.authorize(dial).await?;
            // `ready` fails if the connection is closed.
            if connection.sender.ready().await.is_ok() {
                return Ok(Some((connection, is_reserved)));
            }
        }
    }

    /// Sends a request, and keeps the connection for the next one.
    #[expect(
        clippy::result_large_err,
        reason = "hyper returns the request in its error"
    )]
    async fn send_over(
        &self,
        mut connection: Connection,
        request: Request<RequestBody>,
        is_reserved: bool,
        delivery: &Delivery<'_>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        if request_target::has_replacements(
            request
                .uri()
                .path_and_query()
                .map_or("", PathAndQuery::as_str),
        ) {
            connection.request_line.restore_next();
        }
        if let Some(meter) = connection.meter.upgrade() {
            meter.set_client(delivery.access);
        }
        let is_upload = !request.body().is_end_stream();
        delivery.access.sending(&connection.route);
        let sent_at = Instant::now();
        let mut sent = pin!(connection.sender.try_send_request(request));
        // An upload that is given up must free its stream although the target does not read. The guard is declared
        // after `sent`, so that it is dropped first, and the target sees no orderly end.
        let upload = is_upload.then(|| connection.cut.clone().drop_guard());
        let response = tokio::select! {
            biased;
            sent = &mut sent => sent.inspect_err(|error| {
                if !error.error().is_user() {
                    connection.idle.failed(sent_at);
                }
            })?,
            // A task that ends on another thread can miss a request in its channel, which then waits as long as the
            // sender exists.
            _ = &mut connection.ended => {
                drop(connection);
                return sent.await;
            }
        };
        if let Some(upload) = upload {
            upload.disarm();
        }
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response);
        }
        connection.idle.answered(response.headers(), sent_at);
        if is_reserved {
            if let Some(reserved) = delivery.reserved {
                reserved.keep(connection, delivery.dial.site());
            }
        } else if connection.is_single_use {
            // The connection ends after this response.
            drop(connection);
        } else if connection.sender.is_ready() {
            self.idle.put(connection);
        } else {
            // The connection becomes idle when both bodies are complete.
            let dialer = self.dialer.clone();
            let idle = self.idle.clone();
            self.executor.execute(async move {
                let is_ready = connection.sender.ready().await.is_ok();
                // An agent that is leaving also waits for idle connections.
                if is_ready && dialer.dial_version(&connection.key.agent) == connection.dial_version
                {
                    idle.put(connection);
                }
            });
        }
        Ok(response)
    }

    async fn connect_http1(&self, delivery: &Delivery<'_>) -> Result<Connection, FailedDial> {
        let Delivery { key, dial, .. } = delivery;
        let opened = Instant::now();
        // Read before the dial, so that no change during it is missed.
        let dial_version = self.dialer.dial_version(&key.agent);
        let transport = self
            .dial(delivery, &[b"http/1.1"], opened + dial.deadline)
            .await?;
        let route = self.dialer.route_of(dial, stream_of(&transport));
        let movable = self.dialer.movable(stream_of(&transport), &route);
        let is_single_use = stream_of(&transport).is_single_use();
        let meter = Arc::downgrade(stream_of(&transport).meter());
        let home = self.idle.shards.home_of(stream_of(&transport));
        let cut = CancellationToken::new();
        let handshake = client::http1(transport, &self.executor, cut.clone());
        let (sender, request_line, ended) = self
            .idle
            .shards
            .spawning_at(home, handshake)
            .await
            .map_err(|error| dial.error(Reason::Internal, error.to_string()))?;
        Ok(Connection {
            sender,
            request_line,
            ended,
            cut,
            meter,
            home,
            key: Arc::new(key.only_for(dial.site().filter(|_| movable.is_none()))),
            movable,
            dial_version,
            route,
            opened,
            dialled_by: dial.trace,
            is_single_use,
            idle: IdleTimer::new(self.notes.idle_limit(key), opened.elapsed()),
        })
    }
}
