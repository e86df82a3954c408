//! Sends requests to a target over HTTP/2.

use std::error::Error;
use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::client::{Builder, Connection, SendRequest};
use http::{Request, Response};
use http_body::Body;
use hyper::rt::Executor as _;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, oneshot};
use tokio_util::io::InspectReader;

use super::send::{prepare_head, send_body};
use super::windows::{STREAM_BYTES_MIN, TARGETS_BUDGET, WindowBudget, Windows};
use super::{HEAD_BYTES_MAX, Http2Body, SEND_BUFFER_BYTES_MAX};
use crate::http::body::ReceivedBody;
use crate::http::error::HttpError;
use crate::http::executor::TrackedExecutor;
use crate::http::target_io::TargetIo;

/// The maximum number of concurrent requests on a connection, which the caller must observe.
pub(crate) const REQUESTS_MAX: u32 = 100;

/// The window of a connection before that of its streams grows, in bytes. It covers all requests, so that users who do
/// not read cannot block the others.
const CONNECTION_WINDOW_BYTES: u32 = STREAM_BYTES_MIN * REQUESTS_MAX;

/// The type of a SETTINGS frame, with which a server must begin (RFC 9113, section 3.4).
const SETTINGS_FRAME: u8 = 4;

/// The position of the type in a frame, in bytes.
const FRAME_TYPE_OFFSET: usize = 3;

/// Why a request got no response.
#[derive(Debug)]
pub(crate) struct SendFailure<B> {
    pub(crate) error: HttpError,
    /// The request, if the connection was closed before it.
    pub(crate) unsent: Option<Box<Request<B>>>,
}

impl<B> From<h2::Error> for SendFailure<B> {
    fn from(error: h2::Error) -> Self {
        Self {
            error: error.into(),
            unsent: None,
        }
    }
}

/// A connection to a target, which ends when this and its last exchange are dropped.
#[derive(Debug)]
pub(crate) struct Http2Sender {
    requests: SendRequest<Bytes>,
    /// Beyond the target's limit of streams, requests wait here, where they can still move to another connection.
    opening: Semaphore,
    windows: Arc<Windows>,
    executor: TrackedExecutor,
}

impl Http2Sender {
    /// Starts a connection, and waits for the target's first frame. Returns `None` if the target sends other data or
    /// closes the connection.
    pub(crate) async fn start(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        executor: &TrackedExecutor,
    ) -> Option<Self> {
        Box::pin(Self::with_budget(stream, executor, &TARGETS_BUDGET)).await
    }

    pub(super) async fn with_budget(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        executor: &TrackedExecutor,
        budget: &'static WindowBudget,
    ) -> Option<Self> {
        // The handshake only writes, so it succeeds with any target.
        let (report, first_frame) = oneshot::channel();
        let (mut report, mut offset) = (Some(report), FRAME_TYPE_OFFSET);
        let io = InspectReader::new(TargetIo::new(stream), move |read: &[u8]| {
            if let Some(frame_type) = read.get(offset)
                && let Some(report) = report.take()
            {
                let _ = report.send(*frame_type);
            }
            offset = offset.saturating_sub(read.len());
        });
        let handshake = Builder::new()
            .enable_push(false)
            .initial_max_send_streams(REQUESTS_MAX as usize)
            .max_header_list_size(HEAD_BYTES_MAX)
            .initial_window_size(STREAM_BYTES_MIN)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buffer_size(SEND_BUFFER_BYTES_MAX)
            .handshake(io);
        let (requests, connection) = handshake.await.ok()?;
        let windows = Windows::new(budget);
        executor.execute(drive(Box::new(Mutex::new(connection)), windows.clone()));
        (first_frame.await == Ok(SETTINGS_FRAME)).then(|| Self {
            requests,
            opening: Semaphore::new(1),
            windows,
            executor: executor.clone(),
        })
    }

    /// Returns whether the connection has ended, or the target accepts no further requests on it.
    pub(crate) fn is_closed(&self) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        matches!(
            self.requests.clone().poll_ready(&mut cx),
            Poll::Ready(Err(_))
        )
    }

    /// Returns whether a response has so much data in flight that others would wait behind it.
    pub(crate) fn has_bulk_transfer(&self) -> bool {
        self.windows.has_bulk_transfer()
    }

    /// Sends a request, and returns the head of its response. Dropping the future resets the request.
    pub(crate) async fn send<B>(
        &self,
        request: Request<B>,
    ) -> Result<Response<ReceivedBody>, SendFailure<B>>
    where
        B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + Unpin + 'static,
    {
        let turn = self.opening.acquire().await;
        let mut requests = match self.requests.clone().ready().await {
            Ok(requests) => requests,
            Err(error) => {
                let unsent = Some(Box::new(request));
                return Err(SendFailure {
                    unsent,
                    ..error.into()
                });
            }
        };
        let (mut head, body) = request.into_parts();
        prepare_head(&mut head.headers, &body);
        let is_complete = body.is_end_stream();
        let (mut response, stream) =
            requests.send_request(Request::from_parts(head, ()), is_complete)?;
        // Waits until the stream is open. If that fails, so does the response.
        drop(requests.ready().await);
        drop(turn);
        let mut upload = (!is_complete).then(|| Box::pin(send_body(stream, body)));
        let response = poll_fn(|cx| {
            upload.take_if(|upload| upload.as_mut().poll(cx).is_ready());
            Pin::new(&mut response).poll(cx)
        });
        let (head, stream) = response.await?.into_parts();
        if let Some(rest) = upload {
            self.executor.execute(rest);
        }
        let body = Http2Body::new(stream, &head.headers, &self.windows);
        Ok(Response::from_parts(head, ReceivedBody::Http2(body)))
    }
}

async fn drive<T>(connection: Box<Mutex<Connection<T>>>, windows: Arc<Windows>)
where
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
        |extra| {
            connection
                .lock()
                .set_target_window_size(CONNECTION_WINDOW_BYTES + extra);
        },
    );
    let ended = tokio::select! {
        // The connection is last, so that it sends the frames of the others.
        biased;
        never = measuring => match never {},
        never = tuning => match never {},
        ended = poll_fn(|cx| Pin::new(&mut *connection.lock()).poll(cx)) => ended,
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection to a target failed");
    }
}
