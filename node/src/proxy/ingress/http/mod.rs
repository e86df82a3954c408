//! HTTP: a user requests `/client/<agent>/<http or https>/<host:port>/<path>` from a proxy, and
//! receives the response of the agent's target to `<path>`.
//!
//! | file | subject |
//! |---|---|
//! | `path` | the parser for request paths |
//! | `request_target` | URLs that `http::Uri` rejects |
//! | `hosts` | the host names of an ingress |
//! | `headers` | conversion of header fields |
//! | `exchange` | one request and its response |
//! | `respond` | responses of the proxy itself |
//! | `upstream` | requests to targets, and their connections |
//! | `pool` | idle connections to targets |
//! | `target_io` | the socket of a target, as hyper sees it |
//! | `target_tls` | TLS with targets |
//! | `executor` | the tasks that hyper spawns |
//! | `connection` | the socket of a user, as hyper sees it |
//! | `body` | forwarding of bodies |
//! | `upgrade` | forwarding after `101 Switching Protocols` |
//! | `access` | the access log |

mod access;
mod body;
mod connection;
mod exchange;
mod executor;
mod headers;
mod hosts;
mod path;
mod pool;
mod request_target;
mod respond;
mod target_io;
mod target_tls;
#[cfg(test)]
mod tests;
mod upgrade;
mod upstream;

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::Either;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::AsyncReadExt as _;
use tokio::sync::broadcast::error::RecvError;

use self::connection::{ConnectionState, HEAD_TIMEOUT, UserIo};
use self::exchange::UserConnection;
use self::executor::TrackedExecutor;
use self::upgrade::AfterHttp;
use self::upstream::Upstream;
use super::{Ingress, IngressError, ServeConnection};
use crate::config::IngressKind;
use crate::net::Socket;

/// The maximum idle time of a user's connection between requests.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The limit of hyper's buffer for a connection, in bytes. One read may exceed it.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// The maximum size of a request's head, in bytes.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// The maximum number of header fields in a request.
const HEADERS_MAX: usize = 128;

/// The maximum size of an HTTP/2 request's head, in bytes.
const HTTP2_HEADER_BYTES_MAX: u32 = 64 << 10;

/// The maximum number of concurrent requests on an HTTP/2 connection.
const HTTP2_STREAMS_MAX: u32 = 256;

/// The flow-control window of an HTTP/2 stream, in bytes.
const HTTP2_STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// The flow-control window of an HTTP/2 connection, in bytes. It is large enough that several
/// stalled uploads do not block the others.
const HTTP2_CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// The maximum of unsent data of an HTTP/2 stream, in bytes.
const HTTP2_SEND_BUFFER_BYTES_MAX: usize = 256 << 10;

/// The interval of HTTP/2 pings, and the timeout of their responses.
const HTTP2_PING: Duration = Duration::from_secs(20);

/// The first bytes of an HTTP/2 connection (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Serves an `http` ingress.
pub(super) struct Server {
    ingress: Arc<Ingress>,
    upstream: Upstream,
    executor: TrackedExecutor,
}

impl Server {
    async fn serve_http1(self: &Arc<Self>, io: TokioIo<UserIo>, user: Arc<UserConnection>) {
        let service = self.service(&user);
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            // This limits the time between requests, because hyper has no separate setting for it.
            // `UserIo` limits the time for a head.
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(BUFFER_BYTES_MAX)
            .max_header_size(HEAD_BYTES_MAX)
            .max_headers(HEADERS_MAX)
            // Some clients and devices compare header names case-sensitively.
            .preserve_header_case(true)
            .title_case_headers(true)
            .serve_connection(io, service)
            .with_upgrades();
        {
            let mut connection = pin!(connection);
            let served = tokio::select! {
                served = connection.as_mut() => served,
                () = self.ingress.leaving() => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            };
            if let Err(error) = served {
                self.log_failure(&user, &error);
            }
        }
        match user.take_upgrade() {
            Some(AfterHttp::Target(upgrade)) => upgrade.forward(&user.state).await,
            Some(AfterHttp::Node(request)) => {
                upgrade::hand_over(request, &user.state, &self.ingress.context.websocket).await;
            }
            None => {}
        }
    }

    async fn serve_http2(self: &Arc<Self>, io: TokioIo<UserIo>, user: Arc<UserConnection>) {
        let connection = http2::Builder::new(self.executor.clone())
            .timer(TokioTimer::new())
            .max_header_list_size(HTTP2_HEADER_BYTES_MAX)
            .max_concurrent_streams(HTTP2_STREAMS_MAX)
            .initial_stream_window_size(HTTP2_STREAM_WINDOW_BYTES)
            .initial_connection_window_size(HTTP2_CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(HTTP2_SEND_BUFFER_BYTES_MAX)
            .keep_alive_interval(HTTP2_PING)
            .keep_alive_timeout(HTTP2_PING)
            .serve_connection(io, self.service(&user));
        let mut connection = pin!(connection);
        let served = tokio::select! {
            served = connection.as_mut() => served,
            () = async {
                tokio::select! {
                    () = self.ingress.leaving() => {}
                    () = idle(&user.state) => {}
                }
            } => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = served {
            self.log_failure(&user, &error);
        }
    }

    fn service(
        self: &Arc<Self>,
        user: &Arc<UserConnection>,
    ) -> impl hyper::service::Service<
        http::Request<hyper::body::Incoming>,
        Response = http::Response<Either<body::ResponseBody, String>>,
        Error = Infallible,
        Future: Send + 'static,
    > + Send
    + 'static {
        let (server, user) = (self.clone(), user.clone());
        service_fn(move |mut request| {
            let (server, user) = (server.clone(), user.clone());
            Box::pin(async move {
                Ok(match server.answer_node(&user, &mut request) {
                    Some(response) => response.map(Either::Right),
                    None => server.answer(&user, request).await.map(Either::Left),
                })
            })
        })
    }

    /// Logs a connection that ended with an error, and counts a request that hyper rejected.
    fn log_failure(&self, user: &UserConnection, error: &hyper::Error) {
        if error.is_parse() {
            // hyper has sent the response itself.
            self.ingress
                .context
                .env
                .metrics
                .http_request(if error.is_parse_too_large() { 431 } else { 400 });
        }
        tracing::debug!(listen = %self.ingress.address, peer = ?user.peer, %error, "a connection of a user failed");
    }
}

/// Completes when an HTTP/2 connection has had no request for `IDLE_TIMEOUT`.
async fn idle(state: &ConnectionState) {
    loop {
        let before = state.idle_since();
        tokio::time::sleep(IDLE_TIMEOUT).await;
        if before.is_some() && before == state.idle_since() {
            return;
        }
    }
}

/// Reads until the HTTP version is known. Returns the read bytes, and whether it is HTTP/2; `None`
/// if the user closed the connection without sending anything.
async fn preface(socket: &mut dyn Socket) -> io::Result<Option<(Bytes, bool)>> {
    let mut read = BytesMut::with_capacity(8 << 10);
    loop {
        let ended = socket.read_buf(&mut read).await? == 0;
        if read.is_empty() {
            return Ok(None);
        }
        let compared = read.len().min(HTTP2_PREFACE.len());
        let is_http2 = read[..compared] == HTTP2_PREFACE[..compared];
        if ended || !is_http2 || compared == HTTP2_PREFACE.len() {
            return Ok(Some((
                read.freeze(),
                is_http2 && compared == HTTP2_PREFACE.len(),
            )));
        }
    }
}

impl ServeConnection for Server {
    const ALPN: &[&[u8]] = &[b"h2", b"http/1.1"];

    fn new(ingress: Arc<Ingress>) -> Result<Self, IngressError> {
        let (context, config) = (&ingress.context, &ingress.settings().config);
        let authorities = if let IngressKind::Http { upstream_ca } = &config.kind {
            upstream_ca.as_deref()
        } else {
            None
        };
        let address = config.listen;
        let tls = target_tls::client_config(authorities, &context.env.clock)
            .map_err(|why| IngressError::Tls { address, why })?;
        let executor = TrackedExecutor::new(context.lifecycle.cut.clone());
        Ok(Self {
            upstream: Upstream::new(context.router.clone(), Arc::new(tls), executor.clone()),
            executor,
            ingress,
        })
    }

    async fn serve(self: Arc<Self>, socket: Box<dyn Socket>) {
        let peer = socket.peer_addr();
        let (mut socket, identity) = match self.ingress.accept_tls(socket).await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::info!(listen = %self.ingress.address, ?peer, %error, "TLS with a user failed");
                return;
            }
        };
        let preface = tokio::select! {
            biased;
            () = self.ingress.leaving() => return,
            preface = tokio::time::timeout(HEAD_TIMEOUT, preface(&mut *socket)) => preface,
        };
        match preface {
            Ok(Ok(Some((first, is_http2)))) => {
                let who = identity.clone();
                let served = async {
                    let state = ConnectionState::new(!is_http2);
                    let user = Arc::new(UserConnection::new(
                        state.clone(),
                        socket.peer_addr(),
                        identity,
                    ));
                    let io = TokioIo::new(UserIo::new(socket, first, state));
                    if is_http2 {
                        Box::pin(self.serve_http2(io, user)).await;
                    } else {
                        Box::pin(self.serve_http1(io, user)).await;
                    }
                };
                tokio::select! {
                    () = served => {}
                    why = self.ingress.context.settings.denied(who.as_ref()) => {
                        tracing::warn!(listen = %self.ingress.address, ?peer, why, "ended a connection of a user");
                    }
                }
            }
            // Health checks connect without sending anything.
            Ok(Ok(None)) => {}
            Ok(Err(error)) => {
                tracing::debug!(listen = %self.ingress.address, ?peer, %error, "a connection of a user failed");
            }
            Err(_) => {
                tracing::debug!(listen = %self.ingress.address, ?peer, "a user connected and sent no request");
            }
        }
    }

    async fn background(self: Arc<Self>) {
        let mut changed = self.ingress.context.router.agent_changes();
        let mut leaving = pin!(self.ingress.leaving());
        let mut sweep = pin!(self.upstream.sweep());
        loop {
            tokio::select! {
                () = &mut leaving => break,
                () = &mut sweep => {}
                agent = changed.recv() => match agent {
                    Ok(Some(agent)) => self.upstream.evict(&agent),
                    Ok(None) | Err(RecvError::Lagged(_)) => self.upstream.evict_all(),
                    Err(RecvError::Closed) => break,
                },
            }
        }
        self.upstream.close();
    }

    async fn finish(self: Arc<Self>) {
        self.upstream.close();
        self.executor.join().await;
    }
}
