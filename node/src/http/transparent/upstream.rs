//! Sends relayed requests to a target, in the HTTP version of the client.

use std::io;
use std::sync::Arc;

use http::{Request, Response, Version};
use http_body::Body as _;
use hyper::client::conn::{TrySendError, http1};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OnceCell;

use super::Handler;
use super::body::{RelayBody, full, received};
use super::half_close::{HalfClose, TargetSocket};
use crate::http::body::ReceivedBody;
use crate::http::executor::TrackedExecutor;
use crate::http::http2::{Http2Sender, SendFailure};
use crate::http::target_io::RequestLine;
use crate::http::{client, hop_by_hop, request_target};
use crate::io::net::Socket;

/// The most connections that one request is tried on.
const ATTEMPTS_MAX: usize = 3;

/// The connection of one client to the default target. It is replaced when the target has closed it.
pub(crate) struct Upstream {
    connection: Mutex<KeptConnection>,
    executor: TrackedExecutor,
}

#[derive(Default)]
struct KeptConnection {
    unused: Option<Box<dyn Socket>>,
    http1: Option<Http1Sender>,
    http2: Arc<OnceCell<Http2Sender>>,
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
            executor,
        }
    }

    /// Returns the executor whose tasks end with the client's connection.
    pub(crate) fn executor(&self) -> &TrackedExecutor {
        &self.executor
    }

    /// Sends a request, and returns the head of its response. Errors of [`Handler::connect`] are returned unchanged.
    pub(crate) async fn send(
        &self,
        request: Request<RelayBody>,
        handler: &impl Handler,
    ) -> io::Result<Response<RelayBody>> {
        if request.version() == Version::HTTP_2 {
            Box::pin(self.send_http2(request, handler)).await
        } else {
            Box::pin(self.send_http1(request, handler)).await
        }
    }

    pub(super) fn close(&self) {
        *self.lock() = KeptConnection::default();
    }

    async fn send_http1(
        &self,
        mut request: Request<RelayBody>,
        handler: &impl Handler,
    ) -> io::Result<Response<RelayBody>> {
        for _ in 0..ATTEMPTS_MAX {
            let kept = self.lock().http1.take();
            let kept = kept.filter(|sender| !sender.half_close.has_begun());
            // A target may close a kept connection while a request is on its way (RFC 9112, section 9.3.1).
            let (head, body) = request.into_parts();
            let may_repeat = kept.is_some() && head.method.is_idempotent() && body.is_end_stream();
            let repetition = may_repeat.then(|| Request::from_parts(head.clone(), full("")));
            let mut sender = match kept {
                Some(sender) => sender,
                None => Http1Sender::start(self.socket(handler).await?, &self.executor).await?,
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
        mut request: Request<RelayBody>,
        handler: &impl Handler,
    ) -> io::Result<Response<RelayBody>> {
        for _ in 0..ATTEMPTS_MAX {
            let shared = self.lock().http2.clone();
            let start = || async { start_http2(self.socket(handler).await?, &self.executor).await };
            request = match shared.get_or_try_init(start).await?.send(request).await {
                Ok(response) => return Ok(relayed(response)),
                Err(SendFailure { error, unsent }) => {
                    *unsent.ok_or_else(|| io::Error::other(error))?
                }
            };
            let mut connection = self.lock();
            if Arc::ptr_eq(&connection.http2, &shared) {
                connection.http2 = Arc::default();
            }
        }
        Err(io::ErrorKind::ConnectionAborted.into())
    }

    async fn socket(&self, handler: &impl Handler) -> io::Result<Box<dyn Socket>> {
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
pub(crate) async fn send_once(
    socket: Box<dyn Socket>,
    request: Request<RelayBody>,
    executor: &TrackedExecutor,
) -> io::Result<Response<RelayBody>> {
    let response = if request.version() == Version::HTTP_2 {
        let sent = start_http2(socket, executor).await?.send(request).await;
        sent.map_err(|failure| io::Error::other(failure.error))
    } else {
        let sent = Http1Sender::start(socket, executor)
            .await?
            .send(request)
            .await;
        sent.map_err(|error| io::Error::other(error.into_error()))
    };
    response.map(relayed)
}

struct Http1Sender {
    sender: http1::SendRequest<RelayBody>,
    request_line: RequestLine,
    half_close: HalfClose,
}

impl Http1Sender {
    async fn start(socket: Box<dyn Socket>, executor: &TrackedExecutor) -> io::Result<Self> {
        // This has no effect after both sides have closed in order.
        socket.set_reset_on_close(true);
        let half_close = HalfClose::default();
        let socket: Box<dyn Socket> = Box::new(TargetSocket {
            socket,
            half_close: half_close.clone(),
        });
        let (sender, request_line, _) = client::http1(socket, executor)
            .await
            .map_err(io::Error::other)?;
        Ok(Self {
            sender,
            request_line,
            half_close,
        })
    }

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
        let request = self.half_close.follow(request);
        let response = self.sender.try_send_request(request).await?;
        Ok(response.map(ReceivedBody::Http1))
    }
}

async fn start_http2(
    socket: Box<dyn Socket>,
    executor: &TrackedExecutor,
) -> io::Result<Http2Sender> {
    // Frames show whether a message is complete.
    socket.set_reset_on_close(false);
    let sender = Http2Sender::start(socket, executor).await;
    sender.ok_or_else(|| io::Error::other("the server does not speak HTTP/2"))
}

fn relayed(mut response: Response<ReceivedBody>) -> Response<RelayBody> {
    hop_by_hop::remove_overridden_length(response.headers_mut());
    response.map(received)
}
