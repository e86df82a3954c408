//! Serves the HTTP/2 connection that a session keeps for its events, files and names.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::{Extension, Router};
use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{Request, Response};
use http_body_util::BodyExt as _;
use mesh_api::workload::EVENTS_DURATION;
use mesh_io::http::http2::server_builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tower::ServiceExt as _;

use super::IdleEnd;

/// The protocol inside TLS.
pub(super) const ALPN: &[u8] = b"h2";

/// The most concurrent requests of a connection.
const REQUESTS_MAX: u32 = 100;

/// The requests that a connection runs without a shared permit: its stream of events, and one other.
const RESERVED_REQUESTS: usize = 2;

/// The maximum size of a request's head, in bytes. A path of 4,096 bytes fits even if each byte is percent-encoded.
const HEAD_BYTES_MAX: u32 = 16 << 10;

/// The maximum of unsent data that h2 holds for a response, in bytes. Data in flight does not count.
const SEND_BUFFER_BYTES_MAX: usize = 16 << 10;

/// The time after which a connection accepts no more requests, so that proxies check their grants again. A session
/// replaces it earlier, when its stream of events ends.
const LIFETIME: Duration = EVENTS_DURATION.saturating_add(Duration::from_secs(10));

/// Serves requests concurrently until the connection ends. Dropping the future cancels them.
///
/// `shared` holds the permits of all connections: see [`RequestPermits`]. The first request must arrive within
/// `head_timeout`.
pub(super) async fn serve(
    routes: Router,
    socket: impl AsyncRead + AsyncWrite + Unpin,
    shared: &Semaphore,
    head_timeout: Duration,
    idle_end: IdleEnd,
) -> io::Result<()> {
    let closing = timeout(LIFETIME, idle_end.token.clone().cancelled_owned());
    let mut closing = pin!(closing.fuse());
    let routes = routes.layer(Extension(idle_end));
    let permits = RequestPermits {
        reserved: Semaphore::new(RESERVED_REQUESTS),
        shared,
    };
    let respond = |(request, reply)| respond(&permits, &routes, request, reply);

    // The first request is served even if the connection is already closing.
    let opening = async {
        let handshake = server_builder(REQUESTS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX)
            .max_send_buffer_size(SEND_BUFFER_BYTES_MAX)
            .handshake(socket);
        let mut connection = handshake.await?;
        let first = connection.accept().await.transpose()?;
        Ok::<_, h2::Error>((connection, first))
    };
    let opened = timeout(head_timeout, opening).await?;
    let (mut connection, first) = opened.map_err(io::Error::other)?;
    let mut responses: FuturesUnordered<_> = first.into_iter().map(respond).collect();
    loop {
        tokio::select! {
            biased;
            Some(_) = responses.next() => {}
            _ = &mut closing => connection.graceful_shutdown(),
            accepted = connection.accept() => match accepted {
                Some(accepted) => responses.push(respond(accepted.map_err(io::Error::other)?)),
                None => return Ok(()),
            },
        }
    }
}

/// Limits how many responses are in memory.
///
/// A request holds a permit from the start of its handler until h2 has accepted the end of its response. Before that,
/// it holds only its head, and afterwards at most [`SEND_BUFFER_BYTES_MAX`]. A client that does not read its responses
/// can hold the shared permits for minutes, so each connection also has reserved ones.
struct RequestPermits<'a> {
    reserved: Semaphore,
    shared: &'a Semaphore,
}

impl RequestPermits<'_> {
    async fn acquire(&self) -> Option<SemaphorePermit<'_>> {
        tokio::select! {
            biased;
            permit = self.reserved.acquire() => permit.ok(),
            permit = self.shared.acquire() => permit.ok(),
        }
    }
}

/// Returns `None` if the request was reset.
async fn respond(
    permits: &RequestPermits<'_>,
    routes: &Router,
    request: Request<RecvStream>,
    mut reply: SendResponse<Bytes>,
) -> Option<()> {
    let request = request.map(|_| Body::empty());
    let handling = async {
        let permit = permits.acquire().await;
        let Ok(response) = routes.clone().oneshot(request).await;
        (permit, response)
    };
    let (_permit, response) = tokio::select! {
        biased;
        _ = poll_fn(|cx| reply.poll_reset(cx)) => return None,
        handled = handling => handled,
    };
    let (head, mut body) = response.into_parts();
    let head = Response::from_parts(head, ());
    let mut stream = reply.send_response(head, false).ok()?;
    loop {
        let frame = tokio::select! {
            biased;
            _ = poll_fn(|cx| stream.poll_reset(cx)) => return None,
            frame = body.frame() => frame,
        };
        match frame {
            Some(frame) => send(&mut stream, frame.ok()?.into_data().ok()?).await?,
            None => return stream.send_data(Bytes::new(), true).ok(),
        }
    }
}

/// Sends `data` as the session's windows permit. Returns `None` if the request was reset.
async fn send(stream: &mut SendStream<Bytes>, mut data: Bytes) -> Option<()> {
    while !data.is_empty() {
        stream.reserve_capacity(data.len());
        while stream.capacity() == 0 {
            poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
        }
        let part = data.split_to(stream.capacity().min(data.len()));
        // A slice would keep the whole response in memory after its permit is released.
        let part = Bytes::copy_from_slice(&part);
        stream.send_data(part, false).ok()?;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use futures_util::stream;
    use h2::client::SendRequest;
    use http::StatusCode;
    use tokio_util::sync::CancellationToken;

    use super::*;

    const FILE_BYTES: usize = 256 << 10;

    /// Runs `work` on a connection to an agent whose shared permits are all taken.
    async fn without_shared_permits(work: impl AsyncFnOnce(SendRequest<Bytes>)) {
        let events = async || Body::from_stream(stream::pending::<io::Result<Bytes>>());
        let routes = Router::new()
            .route("/events", get(events))
            .route("/file", get(async || vec![0_u8; FILE_BYTES]));
        let idle_end = IdleEnd {
            token: CancellationToken::new(),
            is_late: false,
        };
        let shared = Semaphore::new(0);
        let (near, far) = tokio::io::duplex(1 << 16);
        let (requests, connection) = h2::client::handshake(near).await.unwrap();
        tokio::select! {
            biased;
            () = work(requests) => {}
            ended = serve(routes, far, &shared, LIFETIME, idle_end) => panic!("{ended:?}"),
            ended = connection => panic!("{ended:?}"),
        }
    }

    /// Returns `None` if the request waits, in virtual time.
    async fn fetch(requests: &SendRequest<Bytes>, path: &str) -> Option<Response<RecvStream>> {
        let request = Request::get(format!("https://workloads{path}"));
        let request = request.body(()).unwrap();
        let mut requests = requests.clone().ready().await.unwrap();
        let (response, _) = requests.send_request(request, true).unwrap();
        let response = timeout(Duration::from_secs(1), response).await.ok()?;
        Some(response.unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_runs_two_requests_without_shared_permits() {
        without_shared_permits(async |requests| {
            let _events = fetch(&requests, "/events").await.unwrap();
            let mut file = fetch(&requests, "/file").await.unwrap().into_body();
            assert!(fetch(&requests, "/file").await.is_none());

            let mut received = 0;
            while let Some(chunk) = file.data().await {
                let length = chunk.unwrap().len();
                file.flow_control().release_capacity(length).unwrap();
                received += length;
            }
            assert_eq!(received, FILE_BYTES);
            assert!(fetch(&requests, "/file").await.is_some());
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_head_has_room_for_the_longest_path() {
        without_shared_permits(async |requests| {
            let path = format!("/file?path={}", "%2F".repeat(4096));
            let response = fetch(&requests, &path).await.unwrap();
            assert_eq!(response.status(), StatusCode::OK);
        })
        .await;
    }
}
