//! Sends relayed requests to a target, in the HTTP version of the client.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response, Version};
use http_body::Body;
use hyper::client::conn::{TrySendError, http1};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Handler;
use super::body::{RelayBody, full, received};
use super::half_close::{HalfClose, TargetSocket};
use crate::http::body::ReceivedBody;
use crate::http::executor::TrackedExecutor;
use crate::http::http2::{Attempts, Http2Sender, ReplayBody, SendFailure};
use crate::http::idle::{IdleLimit, IdleTimer};
use crate::http::target_io::RequestLine;
use crate::http::{client, hop_by_hop, request_target};
use crate::net::{BoxFuture, Socket};

/// The most connections that one HTTP/1 request is tried on.
const ATTEMPTS_MAX: usize = 3;

/// The connection of one client to the default target. It is replaced when the target has closed it or is about to. With
/// HTTP/2, further ones take the requests for which it has no room.
pub struct Upstream {
    connection: Mutex<KeptConnection>,
    idle_limit: Arc<IdleLimit>,
    executor: TrackedExecutor,
}

#[derive(Default)]
struct KeptConnection {
    unused: Option<Box<dyn Socket>>,
    http1: Option<Http1Sender>,
    http2: Vec<Arc<OnceCell<Http2Sender>>>,
}

impl Upstream {
    pub(super) fn new(unused: Option<Box<dyn Socket>>, executor: TrackedExecutor) -> Self {
        if let Some(socket) = &unused {
            socket.set_reset_on_close(false);
        }
        Self {
            connection: Mutex::new(KeptConnection {
                unused,
                ..KeptConnection::default()
            }),
            idle_limit: Arc::default(),
            executor,
        }
    }

    /// Returns the executor whose tasks end with the client's connection.
    pub fn executor(&self) -> &TrackedExecutor {
        &self.executor
    }

    /// Sends a request, and returns the head of its response. Errors of [`Handler::connect`] are returned unchanged.
    pub fn send<'a>(
        &'a self,
        request: Request<RelayBody>,
        handler: &'a dyn Handler,
    ) -> BoxFuture<'a, io::Result<Response<RelayBody>>> {
        if request.version() == Version::HTTP_2 {
            Box::pin(self.send_http2(request, handler))
        } else {
            Box::pin(self.send_http1(request, handler))
        }
    }

    /// Closes the connection that the relay has started with, unless a request has used it.
    pub fn close_unused(&self) {
        self.lock().unused = None;
    }

    pub(super) fn close(&self) {
        *self.lock() = KeptConnection::default();
    }

    async fn send_http1(
        &self,
        mut request: Request<RelayBody>,
        handler: &dyn Handler,
    ) -> io::Result<Response<RelayBody>> {
        for _ in 0..ATTEMPTS_MAX {
            let kept = self.lock().http1.take();
            // A target may close a kept connection while a request is on its way (RFC 9112, section 9.3.1).
            let is_repeatable = hop_by_hop::is_repeatable(&request);
            let (head, body) = request.into_parts();
            let kept =
                kept.and_then(|mut sender| sender.may_serve(is_repeatable).then_some(sender));
            let may_repeat = kept.is_some() && is_repeatable;
            let repetition = may_repeat.then(|| Request::from_parts(head.clone(), full("")));
            let mut sender = match kept {
                Some(sender) => sender,
                None => {
                    let socket = self.socket(handler).await?;
                    Http1Sender::start(socket, self.idle_limit.clone(), &self.executor).await?
                }
            };
            request = match sender.send(Request::from_parts(head, body)).await {
                Ok(response) => {
                    self.lock().http1 = Some(sender);
                    return Ok(relayed(response));
                }
                Err(mut error) => error
                    .take_message()
                    .or(repetition.filter(|_| !sender.half_close.has_begun()))
                    .ok_or_else(|| io::Error::other(error.into_error()))?,
            };
        }
        Err(io::ErrorKind::ConnectionAborted.into())
    }

    async fn send_http2(
        &self,
        request: Request<RelayBody>,
        handler: &dyn Handler,
    ) -> io::Result<Response<RelayBody>> {
        let (mut request, mut attempts) = (request.map(ReplayBody::new), Attempts::default());
        loop {
            let is_last = attempts.is_last();
            let connection = if is_last {
                Arc::default()
            } else {
                self.shared_http2(&request)
            };
            let start = || async {
                let began = Instant::now();
                let socket = self.socket(handler).await?;
                let idle = IdleTimer::new(self.idle_limit.clone(), began.elapsed());
                start_http2(socket, idle, &self.executor).await
            };
            let sender = connection.get_or_try_init(start).await?;
            let sent = match sender.reserve() {
                Some(slot) => slot.send(request).await,
                None if sender.requests_max() == 0 => {
                    return Err(io::ErrorKind::ConnectionRefused.into());
                }
                None => continue,
            };
            match sent {
                Ok(response) => return Ok(relayed(response)),
                Err(SendFailure { error, unprocessed }) => {
                    let unprocessed = unprocessed.filter(|_| !is_last);
                    request = *unprocessed.ok_or_else(|| io::Error::other(error))?;
                }
            }
            attempts.failed(sender);
        }
    }

    /// Returns a connection with room for a request, which may not be started yet.
    fn shared_http2(&self, request: &Request<impl Body>) -> Arc<OnceCell<Http2Sender>> {
        let connections = &mut self.lock().http2;
        connections.retain(|connection| {
            connection
                .get()
                .is_none_or(|sender| !sender.is_closed() && !sender.is_too_idle(request))
        });
        let mut usable = connections
            .iter()
            .filter(|it| it.get().is_none_or(Http2Sender::has_room));
        usable
            .next()
            .cloned()
            .unwrap_or_else(|| connections.push_mut(Arc::default()).clone())
    }

    async fn socket(&self, handler: &dyn Handler) -> io::Result<Box<dyn Socket>> {
        let unused = self.lock().unused.take();
        match unused {
            Some(socket) => Ok(socket),
            None => handler.connect().await,
        }
    }

    fn lock(&self) -> MutexGuard<'_, KeptConnection> {
        self.connection.lock()
    }
}

/// Sends one request in its own HTTP version. The socket closes after the response.
pub fn send_once(
    socket: Box<dyn Socket>,
    request: Request<RelayBody>,
    executor: &TrackedExecutor,
) -> BoxFuture<'_, io::Result<Response<RelayBody>>> {
    Box::pin(async move {
        let response = if request.version() == Version::HTTP_2 {
            let sent = start_http2(socket, IdleTimer::default(), executor)
                .await?
                .send(request)
                .await;
            sent.map_err(io::Error::other)
        } else {
            let sent = Http1Sender::start(socket, Arc::default(), executor)
                .await?
                .send(request)
                .await;
            sent.map_err(|error| io::Error::other(error.into_error()))
        };
        response.map(relayed)
    })
}

struct Http1Sender {
    sender: http1::SendRequest<RelayBody>,
    request_line: RequestLine,
    half_close: HalfClose,
    ended: client::Ended,
    idle: IdleTimer,
    /// Whether the client has logged in on this connection, so that it cannot be replaced.
    has_login: bool,
}

impl Http1Sender {
    async fn start(
        socket: Box<dyn Socket>,
        idle_limit: Arc<IdleLimit>,
        executor: &TrackedExecutor,
    ) -> io::Result<Self> {
        // This has no effect after both sides have closed in order.
        socket.set_reset_on_close(true);
        let half_close = HalfClose::default();
        let socket: Box<dyn Socket> = Box::new(TargetSocket {
            socket,
            half_close: half_close.clone(),
        });
        let (sender, request_line, ended) =
            client::http1(socket, executor, CancellationToken::new())
                .await
                .map_err(io::Error::other)?;
        Ok(Self {
            sender,
            request_line,
            half_close,
            ended,
            idle: IdleTimer::new(idle_limit, Duration::MAX),
            has_login: false,
        })
    }

    fn may_serve(&mut self, is_repeatable: bool) -> bool {
        !self.half_close.has_begun()
            && self.idle.check(&mut self.ended)
            && (is_repeatable || self.has_login || self.idle.is_safe(Instant::now()))
    }

    #[expect(
        clippy::result_large_err,
        reason = "hyper returns the request in its error"
    )]
    async fn send(
        &mut self,
        request: Request<RelayBody>,
    ) -> Result<Response<ReceivedBody>, TrySendError<Request<RelayBody>>> {
        // If the connection is closed, `try_send_request` returns the request.
        let _ = self.sender.ready().await;
        if request
            .uri()
            .path_and_query()
            .is_some_and(|path| request_target::has_replacements(path.as_str()))
        {
            self.request_line.restore_next();
        }
        self.has_login |= hop_by_hop::authenticates_connection(request.headers());
        let (request, sent_at) = (self.half_close.follow(request), Instant::now());
        let response = self.sender.try_send_request(request).await;
        let response = response.inspect_err(|_| self.idle.failed(sent_at))?;
        self.idle.answered(response.headers(), sent_at);
        Ok(response.map(ReceivedBody::Http1))
    }
}

async fn start_http2(
    socket: Box<dyn Socket>,
    idle: IdleTimer,
    executor: &TrackedExecutor,
) -> io::Result<Http2Sender> {
    // Frames show whether a message is complete.
    socket.set_reset_on_close(false);
    let sender = Http2Sender::start(socket, idle, executor).await;
    sender.ok_or_else(|| io::Error::other("the server does not speak HTTP/2"))
}

fn relayed(mut response: Response<ReceivedBody>) -> Response<RelayBody> {
    hop_by_hop::remove_overridden_length(response.headers_mut());
    response.map(received)
}
