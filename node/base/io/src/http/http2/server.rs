//! Serves an HTTP/2 connection.

use std::convert::Infallible;
use std::error::Error;
use std::future::{pending, poll_fn};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{PingPong, Reason};
use http::header::{DATE, TE};
use http::{HeaderValue, Request, Response};
use http_body::Body;
use hyper::rt::Executor as _;
use hyper::service::Service;
use parking_lot::Mutex;
use time::OffsetDateTime;
use time::macros::format_description;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};

use super::inbox::{CollectingIo, DATA_FRAME_BUDGET};
use super::send::{BodySender, prepare_head};
use super::windows::{STREAM_BYTES_MIN, USERS_BUDGET, WindowBudget, Windows};
use super::{HEAD_BYTES_MAX, Http2Body, SEND_BUFFER_BYTES_MAX, server_builder};
use crate::http::body::ReceivedBody;
use crate::http::executor::TrackedExecutor;

/// The maximum number of concurrent requests on a connection.
pub(super) const STREAMS_MAX: u32 = 256;

/// The window of a connection before it grows, in bytes.
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// The interval of pings. Their responses show that a client with a quiet stream still exists. They have no timeout,
/// because a ping waits behind all data that a slow client has not read yet.
const PING_INTERVAL: Duration = Duration::from_secs(20);

/// The settings for connections of users.
#[derive(Debug, Clone)]
pub(crate) struct Http2Server {
    executor: TrackedExecutor,
    pub(super) budget: &'static WindowBudget,
    /// Adds no `Date`, and sends no ping except the one that measures the path.
    pub(crate) is_transparent: bool,
}

impl Http2Server {
    pub(crate) fn new(executor: TrackedExecutor) -> Self {
        Self {
            executor,
            budget: &USERS_BUDGET,
            is_transparent: false,
        }
    }

    /// Serves requests until the connection ends. After `closing`, only those that have begun are completed.
    pub(crate) async fn serve<S, B>(
        self,
        io: impl AsyncRead + AsyncWrite + Unpin,
        service: S,
        closing: impl Future<Output = ()>,
    ) -> Result<(), h2::Error>
    where
        S: Service<Request<ReceivedBody>, Response = Response<B>, Error = h2::Error>,
        S::Future: Send + 'static,
        B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + Unpin + 'static,
    {
        let windows = Windows::new(self.budget, CONNECTION_WINDOW_BYTES);
        let handshake = server_builder(STREAMS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX)
            .data_frame_budget(DATA_FRAME_BUDGET)
            .initial_window_size(STREAM_BYTES_MIN)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buffer_size(SEND_BUFFER_BYTES_MAX)
            .handshake(CollectingIo::new(io, windows.clone()));
        // Boxed, so that the connection does not keep memory for its handshake.
        let connection = Mutex::new(Box::pin(handshake).await?);
        let pings = connection.lock().ping_pong();
        let tuning = windows.tune(
            |bytes| connection.lock().set_initial_window_size(bytes).is_ok(),
            |bytes| connection.lock().set_target_window_size(bytes),
        );
        let closing = async {
            closing.await;
            connection.lock().graceful_shutdown();
            pending::<Infallible>().await
        };
        let (connection, windows, server) = (&connection, &windows, &self);
        let accepting = poll_fn(move |cx| {
            loop {
                let accepted = connection.lock().poll_accept(cx);
                windows.set_accepting(accepted.is_ready());
                let Some((request, mut reply)) = ready!(accepted).transpose()? else {
                    return Poll::Ready(Ok(()));
                };
                // A request that is already cancelled must not cost a dial.
                let reset = reply.poll_reset(&mut Context::from_waker(Waker::noop()));
                if reset.is_ready() {
                    continue;
                }
                let (head, stream) = request.into_parts();
                let mut body = Http2Body::new(stream, &head.headers, windows, None);
                if !server.is_transparent {
                    body = body.discard_on_drop(&server.executor);
                }
                let answer = service.call(Request::from_parts(head, ReceivedBody::Http2(body)));
                server
                    .executor
                    .execute(respond(answer, reply, !server.is_transparent));
            }
        });
        tokio::select! {
            // The connection is last, so that it sends the frames of the others.
            biased;
            never = tuning => match never {},
            never = ping(pings, windows, !self.is_transparent) => match never {},
            never = closing => match never {},
            served = accepting => served,
        }
    }
}

/// Measures the path when the first large body begins, and with `repeats` at each [`PING_INTERVAL`].
async fn ping(pings: Option<PingPong>, windows: &Windows, repeats: bool) -> Infallible {
    if let Some(mut pings) = pings {
        if repeats {
            let _ = timeout(PING_INTERVAL, windows.first_body()).await;
        } else {
            windows.first_body().await;
        }
        while windows.measure(&mut pings).await.is_ok() && repeats {
            sleep(PING_INTERVAL).await;
        }
    }
    pending().await
}

/// An error of `answer` resets the request with its code. A reset by the client cancels `answer`.
async fn respond<B>(
    answer: impl Future<Output = Result<Response<B>, h2::Error>>,
    mut reply: SendResponse<Bytes>,
    adds_date: bool,
) where
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin,
{
    let (stream, body) = {
        let answered = tokio::select! {
            biased;
            answered = answer => answered,
            _ = poll_fn(|cx| reply.poll_reset(cx)) => return,
        };
        let sent = answered.and_then(|response| {
            let (mut head, body) = response.into_parts();
            prepare_head(&mut head.headers, &body);
            head.headers.remove(TE);
            if adds_date
                && !head.headers.contains_key(DATE)
                && let Some(date) = date()
            {
                head.headers.insert(DATE, date);
            }
            let is_complete = body.is_end_stream();
            let stream = reply.send_response(Response::from_parts(head, ()), is_complete)?;
            Ok((!is_complete).then_some((stream, body)))
        });
        match sent {
            Ok(Some(rest)) => rest,
            Ok(None) => return,
            Err(error) => {
                return reply.send_reset(error.reason().unwrap_or(Reason::INTERNAL_ERROR));
            }
        }
    };
    let mut sender = BodySender::new(stream, body);
    poll_fn(|cx| sender.poll(cx)).await;
}

/// Returns the value of `Date` (RFC 9110, section 5.6.7).
fn date() -> Option<HeaderValue> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the same clock as hyper's for HTTP/1"
    )]
    let now = OffsetDateTime::from(SystemTime::now());
    let format = format_description!(
        "[weekday repr:short], [day] [month repr:short] [year] [hour]:[minute]:[second] GMT"
    );
    HeaderValue::try_from(now.format(format).ok()?).ok()
}
