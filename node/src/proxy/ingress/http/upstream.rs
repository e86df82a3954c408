//! Requests to targets, over a pooled connection, one that is reserved for the user's connection,
//! or a new one.
//!
//! A connection is reused only while the conditions of its dial are unchanged: the authorization,
//! the agent's session and its config ([`DialVersion`]). It serves one principal. After a user has
//! authenticated it, it serves only that connection of the user ([`ReservedConnections`]).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::header::{AUTHORIZATION, HeaderMap};
use http::uri::PathAndQuery;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::rt::Executor as _;
use hyper_util::rt::TokioIo;
use mesh_proto::name::AgentName;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::TraceContext;
use rustls::ClientConfig;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

use super::access::AccessLogEntry;
use super::body::RequestBody;
use super::executor::TrackedExecutor;
use super::path::Scheme;
use super::pool::{Pool, PoolKey};
use super::target_io::{RequestLine, Transport, UpstreamIo};
use super::{headers, request_target, target_tls};
use crate::proxy::router::{DialError, DialRequest, DialScope, DialVersion, Router};

/// The interval at which idle connections are checked, if there are any.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of authenticated connections for one connection of a user.
const RESERVED_CONNECTIONS_MAX: usize = 16;

/// The limit of hyper's buffer for a connection, in bytes. The head of a response must fit.
const BUFFER_BYTES_MAX: usize = 256 << 10;

/// The maximum number of header fields in a response.
const HEADERS_MAX: usize = 256;

/// A connection to a target without an active request.
#[derive(Debug)]
struct Connection {
    sender: SendRequest<RequestBody>,
    request_line: RequestLine,
    key: PoolKey,
    dial_version: DialVersion,
    opened: Instant,
    /// The trace of the request for which it was dialled.
    dialled_by: TraceContext,
    /// Whether it must not be kept for other requests.
    is_single_use: bool,
    /// The limit that the target specified in `Keep-Alive: timeout=…`.
    keep_alive: Option<Duration>,
}

/// Connections to targets that are reserved for one connection of a user, because NTLM and
/// Negotiate authenticate a connection and not a request (RFC 4559, section 6).
#[derive(Debug, Default)]
pub(super) struct ReservedConnections(Mutex<Vec<Connection>>);

impl ReservedConnections {
    fn lock(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, key: &PoolKey) -> Option<Connection> {
        let mut connections = self.lock();
        let at = connections
            .iter()
            .position(|reserved| reserved.key == *key)?;
        Some(connections.remove(at))
    }

    fn keep(&self, connection: Connection) {
        let mut connections = self.lock();
        if connections.len() >= RESERVED_CONNECTIONS_MAX {
            connections.remove(0);
        }
        connections.push(connection);
    }
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    /// The target could not be reached.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The connection broke, or the target did not respond with HTTP.
    #[error(transparent)]
    Http(#[from] hyper::Error),
}

/// Sends the requests of an ingress to the targets.
#[derive(Debug)]
pub(super) struct Upstream {
    router: Arc<Router>,
    tls: Arc<ClientConfig>,
    executor: TrackedExecutor,
    idle: Arc<IdleConnections>,
}

#[derive(Debug, Default)]
struct IdleConnections {
    pool: Mutex<Pool<Connection>>,
    /// Notified when the pool is no longer empty.
    filled: Notify,
}

impl IdleConnections {
    fn lock(&self) -> MutexGuard<'_, Pool<Connection>> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn put(&self, connection: Connection) {
        let (key, opened) = (connection.key.clone(), connection.opened);
        let keep_alive = connection.keep_alive;
        let mut pool = self.lock();
        let was_empty = pool.is_empty();
        let closed = pool.put(key, connection, opened, keep_alive, Instant::now());
        let is_filled = was_empty && !pool.is_empty();
        drop(pool);
        drop(closed);
        if is_filled {
            self.filled.notify_one();
        }
    }
}

impl Upstream {
    pub(super) fn new(
        router: Arc<Router>,
        tls: Arc<ClientConfig>,
        executor: TrackedExecutor,
    ) -> Self {
        Self {
            router,
            tls,
            executor,
            idle: Arc::default(),
        }
    }

    /// Sends a request to the target of `key`. With `is_repeatable`, the request has no body and
    /// may be sent twice: if a reused connection breaks, it is repeated on a new one. `reserved` has the
    /// connections that are reserved for the user's connection. It is `None` for HTTP/2, which
    /// cannot authenticate connections, because its requests share one in any order.
    pub(super) async fn send(
        &self,
        key: PoolKey,
        mut request: Request<RequestBody>,
        is_repeatable: bool,
        reserved: Option<&ReservedConnections>,
        access: &Arc<AccessLogEntry>,
    ) -> Result<Response<Incoming>, SendError> {
        let key = self.canonical(key);
        let dial = self.router.request(
            key.agent.clone(),
            key.target.clone(),
            key.principal.clone(),
            Some(access.trace),
        );
        let mut is_reserved = false;
        let authenticates = authenticates_connection(request.headers());
        while let Some((connection, was_reserved)) = self
            .reusable_connection(&key, &dial, is_repeatable, authenticates, reserved)
            .await
        {
            is_reserved |= was_reserved;
            access.set_dial_trace(connection.dialled_by);
            let repeated = is_repeatable.then(|| without_body(&request, access));
            match self
                .send_over(connection, request, is_reserved, reserved)
                .await
            {
                Ok(response) => return Ok(response),
                Err(mut failed) => match (failed.take_message(), repeated) {
                    // Nothing of the request was sent.
                    (Some(unsent), _) => request = unsent,
                    (None, Some(repeated)) => {
                        tracing::debug!(error = %failed.error(), target = %key.target, "a pooled connection was closed; repeating the request");
                        request = repeated;
                        break;
                    }
                    (None, None) => return Err(failed.into_error().into()),
                },
            }
        }
        let connection = self.connect(key, &dial).await?;
        access.set_dial_trace(connection.dialled_by);
        self.send_over(connection, request, is_reserved || authenticates, reserved)
            .await
            .map_err(|failed| failed.into_error().into())
    }

    /// Returns an existing connection that can serve this request, and whether it is reserved for
    /// the user.
    async fn reusable_connection(
        &self,
        key: &PoolKey,
        dial: &DialRequest,
        is_repeatable: bool,
        authenticates: bool,
        reserved: Option<&ReservedConnections>,
    ) -> Option<(Connection, bool)> {
        loop {
            let (mut connection, is_reserved) =
                match reserved.and_then(|reserved| reserved.take(key)) {
                    Some(connection) => (connection, true),
                    // The target might close a pooled connection between two messages of the authentication.
                    None if authenticates => return None,
                    None => {
                        let pooled = self.idle.lock().take(key, is_repeatable, Instant::now());
                        (pooled?, false)
                    }
                };
            let is_valid = self.router.dial_version(&key.agent) == connection.dial_version
                && self.router.authorize(dial).await.is_ok();
            // `ready` fails if the connection is closed.
            if is_valid && connection.sender.ready().await.is_ok() {
                return Some((connection, is_reserved));
            }
        }
    }

    /// Sends a request, and keeps the connection for the next one.
    async fn send_over(
        &self,
        mut connection: Connection,
        request: Request<RequestBody>,
        is_reserved: bool,
        reserved: Option<&ReservedConnections>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        if request_target::has_replacements(
            request
                .uri()
                .path_and_query()
                .map_or("", PathAndQuery::as_str),
        ) {
            connection.request_line.restore_next();
        }
        let response = connection.sender.try_send_request(request).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response);
        }
        connection.keep_alive = headers::keep_alive_timeout(response.headers());
        if is_reserved {
            if let Some(reserved) = reserved {
                reserved.keep(connection);
            }
        } else if connection.is_single_use {
            // The connection ends after this response.
            drop(connection);
        } else if connection.sender.is_ready() {
            self.idle.put(connection);
        } else {
            // The connection becomes idle when both bodies are complete.
            let (router, idle) = (self.router.clone(), self.idle.clone());
            self.executor.execute(async move {
                let is_ready = connection.sender.ready().await.is_ok();
                // An agent that is leaving also waits for idle connections.
                if is_ready && router.dial_version(&connection.key.agent) == connection.dial_version
                {
                    idle.put(connection);
                }
            });
        }
        Ok(response)
    }

    /// Replaces the agent by its canonical name, so that all its names share connections.
    fn canonical(&self, key: PoolKey) -> PoolKey {
        let agent = match self.router.resolve(&key.agent) {
            Some(destination) => destination.canonical(key.agent),
            None => key.agent,
        };
        PoolKey { agent, ..key }
    }

    /// Closes the idle connections through `agent`.
    pub(super) fn evict(&self, agent: &AgentName) {
        let uses_agent = |key: &PoolKey| match self.router.resolve(&key.agent) {
            // Targets that this proxy reaches itself do not use an agent.
            Some(destination) => destination.name().is_some_and(|name| name == *agent),
            // The agent's cluster is no longer trusted.
            None => true,
        };
        let evicted = self.idle.lock().evict(uses_agent);
        tracing::debug!(%agent, connections = evicted.len(), "closed the idle connections through an agent");
    }

    /// Closes all idle connections.
    pub(super) fn evict_all(&self) {
        let evicted = self.idle.lock().evict(|_| true);
        drop(evicted);
    }

    /// Closes all idle connections, and keeps none from now on.
    pub(super) fn close(&self) {
        let closed = self.idle.lock().close();
        drop(closed);
    }

    /// Closes expired idle connections. Never completes.
    pub(super) async fn sweep(&self) {
        loop {
            if self.idle.lock().is_empty() {
                self.idle.filled.notified().await;
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let is_useless = |connection: &Connection| {
                connection.sender.is_closed()
                    || self.router.dial_version(&connection.key.agent) != connection.dial_version
            };
            let swept = self.idle.lock().sweep(Instant::now(), is_useless);
            drop(swept);
        }
    }

    async fn connect(&self, key: PoolKey, dial: &DialRequest) -> Result<Connection, SendError> {
        let opened = Instant::now();
        // Read before the dial, so that no change during it is missed.
        let dial_version = self.router.dial_version(&key.agent);
        let io = self.dial(key.scheme, dial, opened + dial.deadline).await?;
        let is_single_use = io.is_single_use();
        let request_line = io.request_line.clone();
        let (sender, connection) = http1::Builder::new()
            .max_buf_size(BUFFER_BYTES_MAX)
            .max_headers(HEADERS_MAX)
            .preserve_header_case(true)
            .title_case_headers(true)
            // Old and embedded servers send both.
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .handshake(TokioIo::new(io))
            .await?;
        self.executor.execute(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "a connection to a target failed");
            }
        });
        Ok(Connection {
            sender,
            request_line,
            key,
            dial_version,
            opened,
            dialled_by: dial.trace,
            is_single_use,
            keep_alive: None,
        })
    }

    async fn dial(
        &self,
        scheme: Scheme,
        request: &DialRequest,
        until: Instant,
    ) -> Result<UpstreamIo, DialError> {
        let tunnel = self.router.dial(request, DialScope::Mesh, None).await?;
        if scheme == Scheme::Http {
            return Ok(UpstreamIo::new(Transport::Plain(tunnel)));
        }
        let name = target_tls::server_name(&request.target)
            .map_err(|why| request.error(Reason::BadTarget, why))?;
        let handshake = TlsConnector::from(self.tls.clone()).connect(name, tunnel);
        match tokio::time::timeout_at(until, handshake).await {
            Ok(Ok(stream)) => Ok(UpstreamIo::new(Transport::Tls(Box::new(stream)))),
            Ok(Err(error)) => Err(request.error(
                Reason::Unreachable,
                format!(
                    "TLS with the target failed: {error}; use `http` for a target that speaks plain HTTP; if the system does not trust the certificate, add it or its authority to the ingress's upstream_ca"
                ),
            )),
            Err(_) => Err(request.error(
                Reason::Timeout,
                format!(
                    "TLS with the target was not established within {:?}; check whether the target is overloaded, or raise proxy.dial_deadline",
                    request.deadline
                ),
            )),
        }
    }
}

/// Whether a request is part of an authentication that applies to its connection.
fn authenticates_connection(headers: &HeaderMap) -> bool {
    headers.get_all(AUTHORIZATION).iter().any(|value| {
        let scheme = value.as_bytes().trim_ascii_start();
        let end = scheme.iter().position(|byte| !byte.is_ascii_alphanumeric());
        let scheme = &scheme[..end.unwrap_or(scheme.len())];
        [&b"ntlm"[..], b"negotiate"]
            .iter()
            .any(|scheme_of_connection| scheme.eq_ignore_ascii_case(scheme_of_connection))
    })
}

fn without_body(
    request: &Request<RequestBody>,
    access: &Arc<AccessLogEntry>,
) -> Request<RequestBody> {
    let mut repeated = Request::new(RequestBody::new(None, access.clone()));
    *repeated.method_mut() = request.method().clone();
    *repeated.uri_mut() = request.uri().clone();
    *repeated.headers_mut() = request.headers().clone();
    *repeated.extensions_mut() = request.extensions().clone();
    repeated
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;

    #[test]
    fn authentication_of_connections() {
        for (value, expected) in [
            ("NTLM TlRMTVNTUAAB", true),
            ("ntlm", true),
            ("Negotiate YII=", true),
            (" negotiate  YII=", true),
            ("Basic bnRsbTp4", false),
            ("Bearer ntlm", false),
            ("NTLMv3 x", false),
        ] {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, value.parse().unwrap())]);
            assert_eq!(authenticates_connection(&headers), expected, "{value}");
        }
        assert!(!authenticates_connection(&HeaderMap::new()));
    }
}
