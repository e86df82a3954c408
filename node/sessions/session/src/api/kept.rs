//! The HTTP/2 connection that a session keeps to its agent, so that a request takes one round trip.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use h2::client::SendRequest;
use h2::{Ping, PingPong};
use http::Request;
use mesh_io::http::http2::client_builder;
use mesh_io::net::ByteStream;
use mesh_io::tasks::Tasks;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{ApiResponse, CLOSE_GRACE};

/// The protocol inside TLS.
pub(super) const ALPN: &[u8] = b"h2";

/// The most concurrent requests, which is also the agent's limit.
const REQUESTS_MAX: u32 = 100;

/// The windows, in bytes. That of the connection is larger, so that unread events block no other response.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const WINDOW_BYTES: u32 = 2 * STREAM_WINDOW_BYTES;

/// The interval of pings while a request has no response. An idle connection sends none.
const PING_INTERVAL: Duration = Duration::from_millis(500);

/// The wait for the response to a ping, in addition to the time that opening the connection took.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection that carries concurrent requests. It closes in order after its last clone and response are dropped.
///
/// A proxy or an agent that freezes does not close the connection. Pings distinguish that from a request that is only
/// slow: if one gets no response, the connection is *silent*, and accepts no further requests.
#[derive(Clone)]
pub(super) struct KeptConnection {
    requests: SendRequest<Bytes>,
    wants_ping: Arc<Notify>,
    silent: CancellationToken,
}

impl KeptConnection {
    /// Starts HTTP/2 in one of `tasks`, without waiting for the agent. `opening` is the time that the dial and the TLS
    /// handshake took.
    pub(super) fn start(
        mut stream: Box<dyn ByteStream>,
        opening: Duration,
        tasks: &mut Tasks,
    ) -> impl Future<Output = io::Result<Self>> + use<> {
        let (started, has_started) = oneshot::channel();
        tasks.reap_ended();
        tasks.spawn(async move {
            let handshake = client_builder(REQUESTS_MAX)
                .initial_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(WINDOW_BYTES)
                .handshake(&mut stream);
            let Ok((requests, mut connection)) = handshake.await else {
                return;
            };
            let wants_ping = Arc::new(Notify::new());
            let silent = CancellationToken::new();
            let _ = started.send(Self {
                requests,
                wants_ping: wants_ping.clone(),
                silent: silent.clone(),
            });
            let pings = connection.ping_pong();
            let watching = async {
                until_silent(pings, &wants_ping, opening + PING_TIMEOUT).await;
                // Responses that have begun may still complete.
                silent.cancel();
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = watching => {}
                // The requests return its errors.
                _ = connection => {}
            }
            let mut sink = tokio::io::sink();
            let _ = timeout(CLOSE_GRACE, tokio::io::copy(&mut stream, &mut sink)).await;
        });
        async { (has_started.await).map_err(|_| io::ErrorKind::ConnectionReset.into()) }
    }

    /// Returns whether the connection accepts requests.
    pub(super) fn is_usable(&self) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        let is_closed = matches!(
            self.requests.clone().poll_ready(&mut cx),
            Poll::Ready(Err(_))
        );
        !is_closed && !self.silent.is_cancelled()
    }

    /// Completes when a ping got no response.
    pub(super) async fn silent(&self) {
        self.silent.cancelled().await;
    }

    /// Like [`Self::send`], but also fails if the connection becomes silent before the head of the response.
    pub(super) async fn send_unless_silent(&self, request: Request<()>) -> io::Result<ApiResponse> {
        let mut response = std::pin::pin!(self.send(request));
        loop {
            tokio::select! {
                biased;
                response = &mut response => return response,
                () = self.silent() => return Err(io::ErrorKind::TimedOut.into()),
                () = sleep(PING_INTERVAL) => self.wants_ping.notify_one(),
            }
        }
    }

    /// Returns when the head of the response has arrived. Dropping the future or the body cancels the request.
    pub(super) async fn send(&self, request: Request<()>) -> io::Result<ApiResponse> {
        let exchange = async {
            let mut requests = self.requests.clone().ready().await?;
            let (response, _) = requests.send_request(request, true)?;
            response.await
        };
        let (head, mut body) = exchange.await.map_err(io::Error::other)?.into_parts();
        let chunks = stream::poll_fn(move |cx| {
            let received = ready!(body.poll_data(cx));
            if let Some(Ok(chunk)) = &received {
                // Fails only for more than was received.
                let _ = body.flow_control().release_capacity(chunk.len());
            }
            Poll::Ready(received.map(|chunk| chunk.map_err(io::Error::other)))
        });
        Ok(ApiResponse {
            status: head.status,
            body: chunks.boxed(),
            own_connection: None,
        })
    }
}

/// Sends a ping for each notification. Returns when one gets no response within `limit`.
async fn until_silent(mut pings: Option<PingPong>, wants_ping: &Notify, limit: Duration) {
    while let Some(pings) = &mut pings {
        wants_ping.notified().await;
        if timeout(limit, pings.ping(Ping::opaque())).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http::Response;

    use super::*;

    /// In virtual time.
    #[tokio::test(start_paused = true)]
    async fn a_slow_request_keeps_the_connection_and_a_frozen_agent_does_not() {
        let (near, far) = tokio::io::duplex(1 << 16);
        let mut tasks = Tasks::new("test");
        let starting = KeptConnection::start(Box::new(near), Duration::ZERO, &mut tasks);
        let kept = starting.await.unwrap();
        let mut agent = h2::server::handshake(far).await.unwrap();
        let get = |path: &str| {
            let request = Request::get(format!("https://workloads{path}"));
            kept.send_unless_silent(request.body(()).unwrap())
        };

        let mut slow = Box::pin(get("/slow"));
        let serving = async {
            let _unanswered = agent.accept().await;
            while let Some(Ok((_, mut reply))) = agent.accept().await {
                reply.send_response(Response::new(()), true).unwrap();
            }
        };
        let requesting = async {
            assert!(timeout(20 * PING_TIMEOUT, &mut slow).await.is_err());
            assert!(get("/quick").await.unwrap().status.is_success());
            assert!((&mut slow).now_or_never().is_none() && kept.is_usable());
        };
        tokio::select! {
            () = serving => panic!("the connection has ended"),
            () = requesting => {}
        }

        // The agent is no longer polled.
        let error = get("/quick").await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(!kept.is_usable());
    }
}
