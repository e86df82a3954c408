//! Slow and dead clients, in virtual time.

use std::convert::Infallible;
use std::future::pending;

use futures_util::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::service::service_fn;
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::net::pipe;

const MINUTE: Duration = Duration::from_secs(60);

/// SETTINGS and WINDOW_UPDATE, which open the windows to 1 GiB, as curl does.
const LARGE_WINDOWS: &[u8] =
    b"\0\0\x06\x04\0\0\0\0\0\0\x04\x40\0\0\0\0\0\x04\x08\0\0\0\0\0\x40\0\0\0";

/// HEADERS with a complete `GET /`.
const GET: &[u8] = b"\0\0\x03\x01\x05\0\0\0\x01\x82\x86\x84";

/// Serves a connection whose responses have `bytes` bytes, and then stay open.
fn start(
    server: fn(TrackedExecutor) -> HttpServer,
    bytes: usize,
) -> (Box<dyn Socket>, JoinHandle<()>) {
    let (client, accepted) = pipe::pair();
    let served = tokio::spawn(async move {
        let state = ConnectionState::new(false);
        let io = UserIo::new(accepted, Bytes::new(), state.clone());
        let service = service_fn(move |_| {
            state.request_began(true);
            let data = Ok::<_, Infallible>(Frame::data(Bytes::from(vec![0; bytes])));
            let body = StreamBody::new(stream::iter([data]).chain(stream::pending()));
            std::future::ready(Ok::<_, h2::Error>(Response::new(body)))
        });
        let server = server(TrackedExecutor::new(CancellationToken::new()));
        let _ = server.serve(io, service, pending()).await;
    });
    (client, served)
}

async fn begin(client: &mut Box<dyn Socket>, request: &[u8]) {
    let bytes = [HTTP2_PREFACE, LARGE_WINDOWS, request].concat();
    client.write_all(&bytes).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_download_continues_while_its_ping_waits() {
    let (mut client, served) = start(HttpServer::new, 4 << 20);
    begin(&mut client, GET).await;
    for _ in 0..20 {
        sleep(4 * MINUTE).await;
        client.read_exact(&mut vec![0; 100_000]).await.unwrap();
    }
    assert!(!served.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_dead_client_is_disconnected() {
    for bytes in [1, 4 << 20] {
        let (mut client, served) = start(HttpServer::new, bytes);
        begin(&mut client, GET).await;
        sleep(6 * MINUTE).await;
        assert!(served.is_finished(), "{bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_quiet_stream_stays_open_while_its_client_responds() {
    let (client, served) = start(HttpServer::new, 1);
    let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
    tokio::spawn(connection);
    let request = Request::get("http://web/").body(()).unwrap();
    let _open = sender.send_request(request, true).unwrap();
    sleep(60 * MINUTE).await;
    assert!(!served.is_finished());
}

#[tokio::test(start_paused = true)]
async fn without_pings_only_a_silent_client_without_a_request_is_disconnected() {
    for request in [GET, b""] {
        let (mut client, served) = start(HttpServer::transparent, 1);
        begin(&mut client, request).await;
        sleep(10 * MINUTE).await;
        assert_eq!(served.is_finished(), request.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_declined_upgrade_only_a_whole_response_ends_in_order() {
    for is_whole in [true, false] {
        let (mut client, accepted) = pipe::pair();
        let state = ConnectionState::new(true);
        let io = UserIo::new(accepted, Bytes::new(), state.clone());
        let service = service_fn(move |_| {
            state.request_began(true);
            if is_whole {
                state.response_ended();
            }
            let data = Ok(Frame::data(Bytes::from_static(b"text")));
            let error = (!is_whole).then(|| Err(io::Error::other("the target has failed")));
            let body = StreamBody::new(stream::iter([data].into_iter().chain(error)));
            std::future::ready(Ok::<_, h2::Error>(Response::new(body)))
        });
        let request = b"GET / HTTP/1.1\r\nConnection: upgrade, close\r\nUpgrade: h2c\r\n\r\n";
        client.write_all(request).await.unwrap();
        let server = HttpServer::new(TrackedExecutor::new(CancellationToken::new()));
        assert_eq!(server.serve(io, service, pending()).await.is_ok(), is_whole);
        let read = client.read_to_end(&mut Vec::new()).await;
        assert_eq!(read.is_ok(), is_whole, "{read:?}");
    }
}
