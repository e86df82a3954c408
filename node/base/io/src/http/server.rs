//! Serves HTTP/1 and HTTP/2 on the socket of a user.

use std::error::Error;
use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{Request, Response};
use http_body::Body;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::AsyncReadExt as _;

use super::batch::batched;
use super::body::ReceivedBody;
use super::connection::{ConnectionState, UserIo};
use super::error::HttpError;
use super::executor::TrackedExecutor;
use super::http2::Http2Server;
use super::transparent::RelayBody;
use crate::log_target;
use crate::net::{BoxFuture, Socket};

/// The maximum idle time of a user's connection between requests.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The limit of hyper's buffer for a connection, in bytes. One read may exceed it.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// The maximum size of a request's head, in bytes.
pub const HEAD_BYTES_MAX: usize = 64 << 10;

/// The maximum number of headers in a request.
pub(super) const HEADERS_MAX: usize = 128;

/// The interval at which an HTTP/2 connection is checked for progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// The number of consecutive checks without progress after which it is closed: 5 min.
const STALLED_CHECKS_MAX: u32 = 10;

/// The first bytes of an HTTP/2 connection (RFC 9113, section 3.4).
pub const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Answers the requests of one connection.
pub type RelayService = Box<
    dyn Fn(Request<ReceivedBody>) -> BoxFuture<'static, Result<Response<RelayBody>, h2::Error>>
        + Send,
>;

/// The settings for connections of users.
#[derive(Debug)]
pub struct HttpServer {
    http1: http1::Builder,
    http2: Http2Server,
}

impl HttpServer {
    pub fn new(executor: TrackedExecutor) -> Self {
        let mut http1 = http1::Builder::new();
        http1
            .timer(TokioTimer::new())
            // This limits the time between requests, because hyper has no separate setting for it.
            // `UserIo` limits the time for a head.
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(BUFFER_BYTES_MAX)
            .max_header_size(HEAD_BYTES_MAX)
            .max_headers(HEADERS_MAX)
            // Some clients and devices compare header names case-sensitively.
            .preserve_header_case(true)
            .title_case_headers(true);
        let http2 = Http2Server::new(executor);
        Self { http1, http2 }
    }

    /// Adds no `Date`, and sends no regular pings, which a client in a debugger would miss. HTTP/1 does not read while it waits
    /// for a response, so the caller must watch for a reset.
    pub(super) fn transparent(executor: TrackedExecutor) -> Self {
        let mut server = Self::new(executor);
        server.http1.auto_date_header(false).half_close(true);
        server.http2.is_transparent = true;
        server
    }

    /// As [`Self::serve`], but compiled once for all relays.
    pub fn relay<'a>(
        &self,
        io: UserIo,
        answer: RelayService,
        leaving: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Result<(), HttpError>> {
        self.serve(io, service_fn(answer), leaving)
    }

    /// Serves requests until the connection ends or is upgraded. After `leaving`, only those that have begun are
    /// completed. An error of `service` resets an HTTP/2 request with that code.
    pub fn serve<'a, S, B>(
        &self,
        io: UserIo,
        service: S,
        leaving: impl Future<Output = ()> + Send + 'a,
    ) -> BoxFuture<'a, Result<(), HttpError>>
    where
        S: Service<Request<ReceivedBody>, Response = Response<B>, Error = h2::Error>
            + Send
            + 'static,
        S::Future: Send + 'static,
        B: Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let state = io.state();
        if state.is_http1() {
            let io = TokioIo::new(io);
            let service = service_fn(move |request: Request<Incoming>| {
                state.request_dispatched();
                service.call(request.map(ReceivedBody::Http1))
            });
            let mut connection = Box::pin(self.http1.serve_connection(io, service).with_upgrades());
            return Box::pin(async move {
                tokio::select! {
                    served = connection.as_mut() => served?,
                    () = leaving => {
                        connection.as_mut().graceful_shutdown();
                        connection.as_mut().await?;
                    }
                }
                Ok(())
            });
        }
        io.limit_unsent_bytes();
        let (io, flusher) = batched(io);
        let requests = state.clone();
        let closing = async move {
            tokio::select! {
                biased;
                () = leaving => {}
                () = idle(&requests) => {}
            }
        };
        let served = flusher.run(self.http2.clone().serve(io, service, closing));
        let sends_pings = !self.http2.is_transparent;
        Box::pin(async move {
            tokio::select! {
                biased;
                served = served => Ok(served?),
                () = stalled(&state, sends_pings) => {
                    tracing::debug!(target: log_target::HTTP, "closed an HTTP/2 connection whose client neither reads nor responds");
                    Ok(())
                }
            }
        })
    }
}

/// Completes when no byte has passed in either direction for [`STALLED_CHECKS_MAX`] checks. This also limits a graceful
/// shutdown, which waits for the client. Without pings, the silence of an open request proves nothing.
async fn stalled(state: &ConnectionState, sends_pings: bool) {
    let mut checks = 0;
    while checks < STALLED_CHECKS_MAX {
        let before = state.totals();
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let is_stalled = state.totals() == before && (sends_pings || state.idle_since().is_some());
        checks = if is_stalled { checks + 1 } else { 0 };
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
pub async fn preface(socket: &mut dyn Socket) -> io::Result<Option<(Bytes, bool)>> {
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

#[cfg(test)]
mod tests;
