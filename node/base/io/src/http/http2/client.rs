//! Sends requests to a target over HTTP/2.

use std::error::Error;
use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::client::{Connection, SendRequest};
use http::{Request, Response};
use http_body::Body;
use hyper::rt::Executor as _;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::inbox::{CollectingIo, DATA_FRAME_BUDGET};
use super::load::{ConnectionLoad, CountedRequest};
use super::receive::SentRequest;
use super::send::{BodySender, prepare_head};
use super::windows::{STREAM_BYTES_MIN, TARGETS_BUDGET, WindowBudget, Windows};
use super::{HEAD_BYTES_MAX, Http2Body, ReplayBody, SEND_BUFFER_BYTES_MAX, client_builder};
use crate::http::body::ReceivedBody;
use crate::http::error::HttpError;
use crate::http::executor::TrackedExecutor;
use crate::http::hop_by_hop;
use crate::http::idle::IdleTimer;
use crate::http::target_io::TargetIo;
use crate::log_target;

/// The maximum number of concurrent requests on a connection, unless the target permits fewer.
pub const REQUESTS_MAX: u32 = 100;

/// The window of a connection before that of its streams grows, in bytes. It covers all requests, so that users who do
/// not read cannot block the others.
const CONNECTION_WINDOW_BYTES: u32 = STREAM_BYTES_MIN * REQUESTS_MAX;

/// The most connections that one request is sent on.
const ATTEMPTS_MAX: usize = 4;

/// Counts the attempts to send one request.
#[derive(Debug, Default)]
pub struct Attempts(usize);

impl Attempts {
    /// The last attempt needs a connection of its own, which no other request can use up.
    pub fn is_last(&self) -> bool {
        self.0 + 1 >= ATTEMPTS_MAX
    }

    /// Records a failure. If the connection is still open, it would refuse again, so the next attempt is the last.
    pub fn failed(&mut self, sender: &Http2Sender) {
        self.0 = if sender.is_closed() {
            self.0 + 1
        } else {
            ATTEMPTS_MAX
        };
    }
}

/// Why a request got no response.
#[derive(Debug)]
pub struct SendFailure<B> {
    pub error: HttpError,
    /// The request, if the target has not processed it, and it can be sent again.
    pub unprocessed: Option<Box<Request<ReplayBody<B>>>>,
}

/// A connection to a target, which ends when this and its last exchange are dropped.
#[derive(Debug)]
pub struct Http2Sender {
    requests: SendRequest<Bytes>,
    load: Arc<ConnectionLoad>,
    windows: Arc<Windows>,
    executor: TrackedExecutor,
}

/// The room for one request on a connection.
#[derive(Debug)]
pub struct RequestSlot<'a> {
    sender: &'a Http2Sender,
    counted: Arc<CountedRequest>,
}

impl Http2Sender {
    /// Starts a connection, and waits for the target's settings. Returns `None` if the target sends other data or
    /// closes the connection.
    pub async fn start(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        idle: IdleTimer,
        executor: &TrackedExecutor,
    ) -> Option<Self> {
        Box::pin(Self::with_budget(stream, idle, executor, &TARGETS_BUDGET)).await
    }

    pub(super) async fn with_budget(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        idle: IdleTimer,
        executor: &TrackedExecutor,
        budget: &'static WindowBudget,
    ) -> Option<Self> {
        let windows = Windows::new(budget, CONNECTION_WINDOW_BYTES);
        let handshake = client_builder(REQUESTS_MAX)
            .data_frame_budget(DATA_FRAME_BUDGET)
            // The settings of the target raise it.
            .initial_max_send_streams(0)
            .max_header_list_size(HEAD_BYTES_MAX)
            .initial_window_size(STREAM_BYTES_MIN)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buffer_size(SEND_BUFFER_BYTES_MAX)
            .handshake(CollectingIo::new(TargetIo::new(stream), windows.clone()));
        // The handshake only writes, so it succeeds with any target.
        let (requests, connection) = handshake.await.ok()?;
        let (ready, is_ready) = oneshot::channel();
        let load = Arc::new(ConnectionLoad::new(idle));
        executor.execute(drive(
            Box::new(Mutex::new(connection)),
            windows.clone(),
            Arc::downgrade(&load),
            ready,
        ));
        is_ready.await.ok()?;
        Some(Self {
            requests,
            load,
            windows,
            executor: executor.clone(),
        })
    }

    /// Returns whether the connection has ended, or the target accepts no further requests on it.
    pub fn is_closed(&self) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        matches!(
            self.requests.clone().poll_ready(&mut cx),
            Poll::Ready(Err(_))
        )
    }

    /// Returns the limit of concurrent requests.
    pub fn requests_max(&self) -> usize {
        self.requests
            .current_max_send_streams()
            .min(REQUESTS_MAX as usize)
    }

    /// Returns whether a further request would not wait: for the target's limit, behind the data of a large response, or
    /// for a window of the connection that unread uploads have filled.
    pub fn has_room(&self) -> bool {
        self.load.open_requests() < self.requests_max()
            && !self.load.has_blocked_upload()
            && !self.windows.has_bulk_transfer()
    }

    /// Returns whether the connection is idle, and the target may close it before `request` arrives. A gRPC server would
    /// send GOAWAY, after which the call is repeated.
    pub fn is_too_idle(&self, request: &Request<impl Body>) -> bool {
        let Some(idle) = self.load.idle().filter(|_| !self.is_closed()) else {
            return false;
        };
        idle.still_open();
        !(idle.is_safe(Instant::now())
            || hop_by_hop::is_repeatable(request)
            || hop_by_hop::is_grpc(request.headers(), request.version()))
    }

    /// Returns `None` at the limit of concurrent requests.
    pub fn reserve(&self) -> Option<RequestSlot<'_>> {
        Some(RequestSlot {
            sender: self,
            counted: Arc::new(self.load.begin(self.requests_max())?),
        })
    }

    /// Like [`RequestSlot::send`], for a caller that has no other connection.
    pub(crate) async fn send<B>(
        &self,
        request: Request<B>,
    ) -> Result<Response<ReceivedBody>, HttpError>
    where
        B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + Unpin + 'static,
    {
        let slot = self
            .reserve()
            .ok_or(h2::Error::from(h2::Reason::REFUSED_STREAM))?;
        let sent = slot.send(request.map(ReplayBody::new)).await;
        sent.map_err(|failure| failure.error)
    }
}

impl RequestSlot<'_> {
    /// Sends a request, and returns the head of its response. Dropping the future resets the request.
    pub async fn send<B>(
        self,
        request: Request<ReplayBody<B>>,
    ) -> Result<Response<ReceivedBody>, SendFailure<B>>
    where
        B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + Unpin + 'static,
    {
        let Self { sender, counted } = self;
        let (mut head, mut body) = request.into_parts();
        prepare_head(&mut head.headers, &body);
        let mut is_sent = body.is_end_stream();
        let first = Request::from_parts(head.clone(), ());
        let (mut response, stream) = match sender.requests.clone().send_request(first, is_sent) {
            Ok(opened) => opened,
            Err(error) => {
                let unprocessed = sender
                    .is_closed()
                    .then(|| Box::new(Request::from_parts(head, body)));
                return Err(SendFailure {
                    error: error.into(),
                    unprocessed,
                });
            }
        };
        body.record();
        let mut upload = BodySender::new(stream, body);
        let response = poll_fn(|cx| {
            is_sent = is_sent || poll_upload(&mut upload, &counted, cx).is_ready();
            Pin::new(&mut response).poll(cx)
        });
        let (head, stream) = match response.await.map_err(HttpError::from) {
            Ok(response) => response.into_parts(),
            Err(error) => {
                let may_repeat = error.is_unprocessed() && upload.body.rewind();
                let unprocessed =
                    may_repeat.then(|| Box::new(Request::from_parts(head, upload.body)));
                return Err(SendFailure { error, unprocessed });
            }
        };
        let cancel_upload = (!is_sent).then(|| {
            upload.body.forget();
            let (counted, (cancel, cancelled)) = (counted.clone(), oneshot::channel());
            sender.executor.execute(async move {
                // h2 resets the stream when both of its halves are dropped.
                tokio::select! {
                    biased;
                    Ok(()) = cancelled => {}
                    () = poll_fn(|cx| poll_upload(&mut upload, &counted, cx)) => {}
                }
            });
            cancel
        });
        let request = SentRequest {
            _counted: counted,
            cancel_upload,
        };
        let body = Http2Body::new(stream, &head.headers, &sender.windows, Some(request));
        Ok(Response::from_parts(head, ReceivedBody::Http2(body)))
    }
}

fn poll_upload<B>(
    upload: &mut BodySender<B>,
    counted: &CountedRequest,
    cx: &mut Context<'_>,
) -> Poll<()>
where
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin,
{
    let polled = upload.poll(cx);
    counted.set_waiting(upload.is_waiting());
    counted.set_blocked(upload.is_blocked());
    polled
}

/// `ready` is notified when the target has permitted the first request.
async fn drive<T>(
    connection: Box<Mutex<Connection<T>>>,
    windows: Arc<Windows>,
    load: Weak<ConnectionLoad>,
    ready: oneshot::Sender<()>,
) where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let pings = connection.lock().ping_pong();
    let measuring = async {
        // Before any data can delay it. Only once, because gRPC servers close connections with too many pings.
        if let Some(mut pings) = pings {
            let _ = windows.measure(&mut pings).await;
        }
        pending::<std::convert::Infallible>().await
    };
    let tuning = windows.tune(
        |bytes| connection.lock().set_initial_window_size(bytes).is_ok(),
        |bytes| connection.lock().set_target_window_size(bytes),
    );
    let mut ready = Some(ready);
    let running = poll_fn(|cx| {
        let connection = &mut *connection.lock();
        let polled = Pin::new(&mut *connection).poll(cx);
        if let Some(ready) = ready.take_if(|_| connection.max_concurrent_send_streams() > 0) {
            let _ = ready.send(());
        }
        polled
    });
    let ended = tokio::select! {
        // The connection is last, so that it sends the frames of the others.
        biased;
        never = measuring => match never {},
        never = tuning => match never {},
        ended = running => ended,
    };
    // Without a sender, this side has closed the connection.
    if let Some(idle) = load.upgrade().as_deref().and_then(ConnectionLoad::idle) {
        idle.closed();
    }
    if let Err(error) = ended {
        tracing::debug!(target: log_target::HTTP, %error, "a connection to a target failed");
    }
}
