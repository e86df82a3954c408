//! Cancelled streams, and floods of frames. The peer writes its frames itself, so that their order is exact.

use std::future::pending;
use std::sync::Arc;

use futures_util::future::join_all;
use h2::Reason;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::service::service_fn;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{SECOND, post};
use crate::http::body::ReceivedBody;
use crate::http::executor::TrackedExecutor;
use crate::http::http2::server::STREAMS_MAX;
use crate::http::http2::{Http2Sender, Http2Server, REQUESTS_MAX};
use crate::http::idle::IdleTimer;
use crate::http::transparent::{RelayBody, full};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;

const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// Heads in HPACK. The server keeps the body of the first, and refuses the second.
const KEPT: &[u8] = b"\x83\x86\x84";
const REFUSED: &[u8] = b"\x83\x86\x85";
const WITHOUT_METHOD: &[u8] = b"\x86\x84";
const LENGTH_60000: &[u8] = b"\x0f\x0d\x0560000";
const STATUS_200: &[u8] = b"\x88";

struct Peer {
    socket: DuplexStream,
    unsent: Vec<u8>,
}

impl Peer {
    /// Returns the peer, and the other end of its socket.
    async fn new(preface: &[u8]) -> (Self, DuplexStream) {
        let (socket, far) = duplex(16 << 20);
        let unsent = preface.to_vec();
        let mut peer = Self { socket, unsent };
        peer.queue(SETTINGS, 0, 0, &[]);
        peer.flush().await;
        (peer, far)
    }

    fn queue(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.unsent
            .extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        self.unsent.extend_from_slice(&[kind, flags]);
        self.unsent.extend_from_slice(&stream.to_be_bytes());
        self.unsent.extend_from_slice(payload);
    }

    fn queue_cancelled(&mut self, stream: u32) {
        self.queue(HEADERS, END_HEADERS, stream, KEPT);
        self.queue(
            RST_STREAM,
            0,
            stream,
            &u32::from(Reason::CANCEL).to_be_bytes(),
        );
    }

    fn queue_small_frames(&mut self, stream: u32, count: usize) {
        for _ in 0..count {
            self.queue(DATA, 0, stream, b"x");
        }
    }

    async fn flush(&mut self) {
        let unsent = std::mem::take(&mut self.unsent);
        self.socket.write_all(&unsent).await.unwrap();
        sleep(SECOND).await;
    }

    /// Sends the queued frames at once. Returns the reason of a GOAWAY if the connection does not survive them.
    async fn send(&mut self) -> Result<(), Reason> {
        self.queue(PING, 0, 0, &[0; 8]);
        self.flush().await;
        loop {
            let mut head = [0; 9];
            self.socket.read_exact(&mut head).await.unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            self.socket.read_exact(&mut payload).await.unwrap();
            match (head[3], head[4]) {
                (PING, ACK) => return Ok(()),
                (GOAWAY, _) => return Err(u32::from(payload[7]).into()),
                _ => {}
            }
        }
    }
}

/// Returns the ids of the `round`th group of `count` streams.
fn ids(round: u32, count: u32) -> impl Iterator<Item = u32> {
    (round * count..(round + 1) * count).map(|number| 2 * number + 1)
}

/// Returns a client of the server, and the bodies that the service keeps.
async fn client() -> (Peer, Arc<Mutex<Vec<ReceivedBody>>>) {
    let (peer, socket) = Peer::new(PREFACE).await;
    let bodies = Arc::new(Mutex::new(Vec::new()));
    let kept = bodies.clone();
    let service = service_fn(move |request: Request<ReceivedBody>| {
        let is_kept = request.uri().path() == "/";
        kept.lock().extend(is_kept.then(|| request.into_body()));
        async move {
            if is_kept {
                pending::<()>().await;
            }
            Err::<Response<RelayBody>, h2::Error>(Reason::CANCEL.into())
        }
    });
    let server = Http2Server::new(TrackedExecutor::new(CancellationToken::new()));
    tokio::spawn(server.serve(socket, service, pending()));
    (peer, bodies)
}

async fn target() -> (Peer, Http2Sender) {
    let (mut peer, socket) = Peer::new(&[]).await;
    let executor = TrackedExecutor::new(CancellationToken::new());
    let sender = Http2Sender::start(socket, IdleTimer::default(), &executor).await;
    peer.socket
        .read_exact(&mut [0; PREFACE.len()])
        .await
        .unwrap();
    (peer, sender.unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_client_cancels_all_its_requests_and_none_is_served() {
    let (mut client, bodies) = client().await;
    for round in 0..4 {
        ids(round, STREAMS_MAX).for_each(|id| client.queue_cancelled(id));
        assert_eq!(client.send().await, Ok(()), "round {round}");
    }
    assert!(bodies.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn late_frames_of_refused_uploads_close_nothing() {
    let (mut client, _) = client().await;
    for round in 0..4 {
        ids(round, STREAMS_MAX).for_each(|id| client.queue(HEADERS, END_HEADERS, id, REFUSED));
        assert_eq!(client.send().await, Ok(()), "round {round}");
        ids(round, STREAMS_MAX).for_each(|id| client.queue_small_frames(id, 10));
        assert_eq!(client.send().await, Ok(()), "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_frames_of_cancelled_responses_close_nothing() {
    let (mut target, sender) = target().await;
    // More streams than the connection remembers.
    for round in 0..20 {
        let requests = (0..REQUESTS_MAX).map(|_| sender.send(post(full(""))));
        assert!(timeout(SECOND, join_all(requests)).await.is_err());
        sleep(SECOND).await;
        for id in ids(round, REQUESTS_MAX) {
            target.queue(HEADERS, END_HEADERS, id, STATUS_200);
            target.queue_small_frames(id, 30);
        }
        assert_eq!(target.send().await, Ok(()), "round {round}");
    }
    assert!(!sender.is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_cancelled_requests_closes_its_connection() {
    let (mut client, bodies) = client().await;
    ids(0, 3 * STREAMS_MAX).for_each(|id| client.queue_cancelled(id));
    assert_eq!(client.send().await, Err(Reason::ENHANCE_YOUR_CALM));
    assert!(bodies.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_invalid_requests_closes_its_connection() {
    let (mut client, _) = client().await;
    ids(0, 17 * STREAMS_MAX).for_each(|id| client.queue(HEADERS, END_HEADERS, id, WITHOUT_METHOD));
    assert_eq!(client.send().await, Err(Reason::ENHANCE_YOUR_CALM));
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_frames_for_ended_requests_closes_the_connection_to_a_target() {
    const ROUNDS: u32 = 17;
    let (mut target, sender) = target().await;
    for round in 0..ROUNDS {
        ids(round, REQUESTS_MAX).for_each(|id| target.queue(RST_STREAM, 0, id, &[0; 4]));
        let requests = (0..REQUESTS_MAX).map(|_| sender.send(post(full(""))));
        let (_, sent) = tokio::join!(join_all(requests), async {
            sleep(SECOND).await;
            target.send().await
        });
        assert_eq!(sent, Ok(()));
    }
    ids(0, ROUNDS * REQUESTS_MAX).for_each(|id| target.queue_small_frames(id, 1));
    assert_eq!(target.send().await, Err(Reason::ENHANCE_YOUR_CALM));
}

/// The body is short, and its request waits behind others.
#[tokio::test(start_paused = true)]
async fn a_flood_of_small_frames_is_joined() {
    let (mut client, bodies) = client().await;
    let head = [KEPT, LENGTH_60000].concat();
    ids(0, 20).for_each(|id| client.queue(HEADERS, END_HEADERS, id, &head));
    client.queue_small_frames(39, 40_000);
    assert_eq!(client.send().await, Ok(()));
    let mut body = bodies.lock().pop().unwrap();
    let (mut frames, mut bytes) = (0, 0);
    while bytes < 40_000 {
        bytes += body
            .frame()
            .await
            .unwrap()
            .unwrap()
            .into_data()
            .unwrap()
            .len();
        frames += 1;
    }
    assert!(frames < 10_000, "{frames}");
}
