//! Windows on a path of 300 Mbit/s, in virtual time. Each test checks uploads and downloads.

mod resets;
mod stalls;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::service::service_fn;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, duplex, split};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::windows::{GROWTH_BYTES_MAX, STREAM_BYTES_MIN, WindowBudget};
use super::{Http2Sender, Http2Server, ReplayBody, SEND_BUFFER_BYTES_MAX};
use crate::http::body::ReceivedBody;
use crate::http::executor::TrackedExecutor;
use crate::http::idle::{IdleLimit, IdleTimer};
use crate::http::transparent::{RelayBody, full};

const SECOND: Duration = Duration::from_secs(1);
const LONG: Duration = Duration::from_millis(150);
const BYTES_PER_SECOND: f64 = 300e6 / 8.0;
const BUDGET_BYTES: usize = 128 << 20;
const FRAME_BYTES: usize = 16 << 10;

/// The most bytes that a stalled stream takes from its source if its window has not grown.
const STALLED_BYTES: usize = STREAM_BYTES_MIN as usize + SEND_BUFFER_BYTES_MAX + 2 * FRAME_BYTES;

#[derive(Debug, Clone, Copy)]
enum Direction {
    Upload,
    Download,
}

const DIRECTIONS: [Direction; 2] = [Direction::Upload, Direction::Download];

/// A connection whose server passes each request to the test.
struct Path {
    direction: Direction,
    sender: Http2Sender,
    requests: mpsc::Receiver<(ReceivedBody, mpsc::Sender<RelayBody>)>,
    budget: &'static WindowBudget,
    /// Dropped at the next request, in the middle of a poll of the server.
    to_drop: Arc<Mutex<Vec<ReceivedBody>>>,
    tasks: JoinSet<()>,
}

impl Path {
    async fn new(direction: Direction, round_trip: Duration, budget_bytes: usize) -> Self {
        let budget = &*Box::leak(Box::new(WindowBudget::new(budget_bytes)));
        let ((client, near), (far, accepted)) = (duplex(64 << 10), duplex(64 << 10));
        let (near, far) = (split(near), split(far));
        let mut tasks = JoinSet::new();
        tasks.spawn(carry(near.0, far.1, round_trip / 2));
        tasks.spawn(carry(far.0, near.1, round_trip / 2));
        let (received, requests) = mpsc::channel(1);
        let to_drop = Arc::<Mutex<Vec<ReceivedBody>>>::default();
        let bodies = to_drop.clone();
        let service = service_fn(move |request: Request<ReceivedBody>| {
            bodies.lock().clear();
            let received = received.clone();
            async move {
                let (respond, mut response) = mpsc::channel(1);
                received.send((request.into_body(), respond)).await.unwrap();
                Ok::<_, h2::Error>(Response::new(response.recv().await.unwrap()))
            }
        });
        let executor = TrackedExecutor::new(CancellationToken::new());
        let mut server = Http2Server::new(executor.clone());
        server.budget = budget;
        tasks.spawn(async { drop(server.serve(accepted, service, pending()).await) });
        let sender =
            Http2Sender::with_budget(client, IdleTimer::default(), &executor, budget).await;
        Self {
            direction,
            sender: sender.unwrap(),
            requests,
            budget,
            to_drop,
            tasks,
        }
    }

    /// Sends `body`, and returns its receiving end.
    async fn send(&mut self, body: RelayBody) -> ReceivedBody {
        let (upload, download) = match self.direction {
            Direction::Upload => (body, full("")),
            Direction::Download => (full(""), body),
        };
        let request = Request::post("http://web/").body(upload).unwrap();
        let (response, upload) = tokio::join!(self.sender.send(request), async {
            let (upload, respond) = self.requests.recv().await.unwrap();
            respond.try_send(download).unwrap();
            upload
        });
        match self.direction {
            Direction::Upload => upload,
            Direction::Download => response.unwrap().into_body(),
        }
    }

    /// Sends an endless body. Also returns the number of bytes that were taken from it.
    async fn open(&mut self, frame_bytes: usize) -> (ReceivedBody, Arc<AtomicUsize>) {
        let taken = Arc::new(AtomicUsize::new(0));
        let (counter, data) = (taken.clone(), Bytes::from(vec![7; frame_bytes]));
        let frames = stream::repeat_with(move || {
            counter.fetch_add(frame_bytes, Ordering::Relaxed);
            Ok(Frame::data(data.clone()))
        });
        let body = self.send(StreamBody::new(frames).boxed_unsync()).await;
        (body, taken)
    }

    fn free_bytes(&self) -> usize {
        *self.budget.free_bytes.lock()
    }
}

/// One direction of the path. Its queue holds more than all windows.
async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    latency: Duration,
) {
    let (sent, mut arriving) = mpsc::channel(1 << 16);
    let sending = async move {
        let (mut busy_until, mut bytes) = (Instant::now(), BytesMut::new());
        loop {
            bytes.reserve(FRAME_BYTES);
            let Ok(length @ 1..) = from.read_buf(&mut bytes).await else {
                break;
            };
            busy_until =
                busy_until.max(Instant::now()) + SECOND.mul_f64(length as f64 / BYTES_PER_SECOND);
            let _ = sent.send((busy_until + latency, bytes.split())).await;
        }
    };
    let delivering = async {
        while let Some((at, bytes)) = arriving.recv().await {
            sleep_until(at).await;
            let _ = to.write_all(&bytes).await;
        }
        let _ = to.shutdown().await;
    };
    tokio::join!(sending, delivering);
}

/// Reads for `time`, and returns the number of bytes.
async fn read_for(body: &mut ReceivedBody, time: Duration) -> usize {
    let mut bytes = 0;
    let reading = async {
        loop {
            let frame = body.frame().await.unwrap().unwrap();
            bytes += frame.into_data().unwrap().len();
        }
    };
    let _: Result<Infallible, _> = timeout(time, reading).await;
    bytes
}

async fn megabits(body: &mut ReceivedBody) -> usize {
    read_for(body, SECOND).await * 8 / 1_000_000
}

#[tokio::test(start_paused = true)]
async fn one_stream_fills_a_long_path() {
    for direction in DIRECTIONS {
        let mut path = Path::new(direction, LONG, BUDGET_BYTES).await;
        let (mut body, _) = path.open(FRAME_BYTES).await;
        read_for(&mut body, 2 * SECOND).await;
        for _ in 0..3 {
            let rate = megabits(&mut body).await;
            assert!(rate >= 295, "{direction:?}: {rate} Mbit/s");
        }
        let is_download = matches!(direction, Direction::Download);
        assert!(!(is_download && path.sender.has_room()));
        drop(body);
        sleep(LONG).await;
        assert!(path.sender.has_room());
        sleep(3 * SECOND).await;
        assert_eq!(path.free_bytes(), BUDGET_BYTES, "{direction:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_budget_limits_growth_and_returns_when_a_connection_breaks() {
    for direction in DIRECTIONS {
        for (budget_bytes, rates) in [(0, 9..16), (2 << 20, 80..140)] {
            let mut path = Path::new(direction, LONG, budget_bytes).await;
            let (mut body, _) = path.open(FRAME_BYTES).await;
            read_for(&mut body, 2 * SECOND).await;
            let rate = megabits(&mut body).await;
            assert!(rates.contains(&rate), "{direction:?}: {rate} Mbit/s");
            assert_eq!(path.free_bytes(), 0);
            let budget = path.budget;
            path.tasks.shutdown().await;
            drop((path, body));
            sleep(LONG).await;
            assert_eq!(*budget.free_bytes.lock(), budget_bytes, "{direction:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unread_and_slow_streams_keep_small_windows() {
    for direction in DIRECTIONS {
        let mut path = Path::new(direction, LONG, BUDGET_BYTES).await;
        let mut unread = Vec::new();
        for _ in 0..10 {
            unread.push(path.open(FRAME_BYTES).await);
        }
        let (mut slow, _) = path.open(FRAME_BYTES).await;
        for _ in 0..100 {
            slow.frame().await.unwrap().unwrap();
            sleep(SECOND / 20).await;
            assert_eq!(path.free_bytes(), BUDGET_BYTES, "{direction:?}");
        }
        for (_, taken) in unread {
            assert!(taken.load(Ordering::Relaxed) <= STALLED_BYTES, "{taken:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn small_frames_wait_for_a_slow_reader_in_order() {
    const FRAMES: u32 = 100_000;
    for direction in DIRECTIONS {
        let mut path = Path::new(direction, Duration::ZERO, BUDGET_BYTES).await;
        let frame = |number: u32| Bytes::from([&[0][..], &number.to_be_bytes()].concat());
        let mut bodies = Vec::new();
        for _ in 0..2 {
            let frames =
                stream::iter((0..FRAMES).map(move |number| Ok(Frame::data(frame(number)))));
            bodies.push(path.send(StreamBody::new(frames).boxed_unsync()).await);
        }
        sleep(SECOND).await;
        let expected: Vec<u8> = (0..FRAMES).flat_map(frame).collect();
        for body in bodies {
            assert!(
                body.collect().await.unwrap().to_bytes() == expected,
                "{direction:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_with_a_blocked_upload_has_no_room() {
    let mut path = Path::new(Direction::Upload, Duration::ZERO, BUDGET_BYTES).await;
    let upload = path.open(FRAME_BYTES).await;
    sleep(SECOND).await;
    assert!(!path.sender.has_room());
    drop(upload);
    sleep(SECOND).await;
    assert!(path.sender.has_room());
}

/// Starts a connection to h2 with its default windows of 64 KiB, and returns the requests that it accepts.
async fn small_target(
    idle: IdleTimer,
) -> (
    Http2Sender,
    mpsc::Receiver<(Request<h2::RecvStream>, h2::server::SendResponse<Bytes>)>,
) {
    let (client, accepted) = duplex(64 << 10);
    let (received, requests) = mpsc::channel(100);
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(accepted).await.unwrap();
        while let Some(Some(Ok(request))) = tokio::select! { request = connection.accept() => Some(request), () = received.closed() => None }
        {
            received.try_send(request).unwrap();
        }
    });
    let executor = TrackedExecutor::new(CancellationToken::new());
    (
        Http2Sender::start(client, idle, &executor).await.unwrap(),
        requests,
    )
}

fn post(body: RelayBody) -> Request<RelayBody> {
    Request::post("http://web/").body(body).unwrap()
}

#[tokio::test(start_paused = true)]
async fn small_uploads_take_room_only_when_the_window_is_full() {
    for (uploads, has_room) in [(30, true), (40, false)] {
        let (sender, _requests) = small_target(IdleTimer::default()).await;
        let uploads = (0..uploads).map(|_| sender.send(post(full(vec![7; 2000]))));
        let mut uploads = std::pin::pin!(futures_util::future::join_all(uploads));
        assert!(timeout(SECOND, &mut uploads).await.is_err());
        // h2 buffers the uploads that got any room, so only a later one shows that the window is full.
        let mut later = std::pin::pin!(sender.send(post(full(vec![7; 10]))));
        assert!(timeout(SECOND, &mut later).await.is_err());
        assert_eq!(sender.has_room(), has_room);
    }
}

#[tokio::test(start_paused = true)]
async fn dropping_a_response_cancels_its_blocked_upload() {
    let (sender, mut requests) = small_target(IdleTimer::default()).await;
    let endless = stream::repeat_with(|| Ok(Frame::data(Bytes::from(vec![7; FRAME_BYTES]))));
    let (response, (_unread, mut download)) = tokio::join!(
        sender.send(post(StreamBody::new(endless).boxed_unsync())),
        async {
            let (request, mut respond) = requests.recv().await.unwrap();
            (
                request,
                respond.send_response(Response::new(()), false).unwrap(),
            )
        }
    );
    sleep(SECOND).await;
    drop(response);
    let reset = timeout(SECOND, std::future::poll_fn(|cx| download.poll_reset(cx))).await;
    assert_eq!(reset.unwrap().unwrap(), h2::Reason::CANCEL);
    assert!(sender.has_room());
}

#[tokio::test(start_paused = true)]
async fn a_post_avoids_a_connection_that_is_as_idle_as_one_that_was_closed() {
    let limit = Arc::<IdleLimit>::default();
    for is_known in [false, true] {
        let (sender, requests) = small_target(IdleTimer::new(limit.clone(), Duration::ZERO)).await;
        sleep(SECOND / 2).await;
        let mut request = post(full("text"));
        assert_eq!(sender.is_too_idle(&request), is_known);
        assert!(!sender.is_too_idle(&Request::new(full(""))));
        *request.version_mut() = http::Version::HTTP_2;
        request
            .headers_mut()
            .insert("content-type", "application/grpc".parse().unwrap());
        assert!(!sender.is_too_idle(&request));
        drop(requests);
        sleep(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_request_returns_whole_unless_it_is_too_large() {
    for (frames, is_returned) in [(0, true), (3, true), (256, true), (400, false)] {
        let (client, accepted) = duplex(64 << 10);
        let executor = TrackedExecutor::new(CancellationToken::new());
        let service = service_fn(|request: Request<ReceivedBody>| async {
            request.collect().await.unwrap();
            Err::<Response<RelayBody>, _>(h2::Reason::REFUSED_STREAM.into())
        });
        tokio::spawn(Http2Server::new(executor.clone()).serve(accepted, service, pending()));
        let sender = Http2Sender::start(client, IdleTimer::default(), &executor)
            .await
            .unwrap();
        let data: Vec<_> = (0..frames)
            .map(|number| Bytes::from(vec![number as u8; FRAME_BYTES]))
            .collect();
        let trailers = HeaderMap::from_iter([("sum".parse().unwrap(), 1.into())]);
        let body = data
            .clone()
            .into_iter()
            .map(Frame::data)
            .chain([Frame::trailers(trailers.clone())]);
        let body: RelayBody = StreamBody::new(stream::iter(body.map(Ok))).boxed_unsync();
        let mut request = Some(Box::new(
            Request::post("http://web/")
                .body(ReplayBody::new(body))
                .unwrap(),
        ));
        for _ in 0..2 {
            if let Some(sent) = request.take() {
                let failure = sender.reserve().unwrap().send(*sent).await.unwrap_err();
                assert!(failure.error.is_unprocessed());
                request = failure.unprocessed;
            }
        }
        assert_eq!(request.is_some(), is_returned, "{frames}");
        if let Some(request) = request {
            let body = request.collect().await.unwrap();
            assert_eq!(body.trailers(), Some(&trailers));
            assert!(body.to_bytes() == data.concat());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn fast_streams_that_stall_are_bounded_and_block_no_other() {
    const STREAMS: usize = 8;
    for direction in DIRECTIONS {
        let mut path = Path::new(direction, LONG, BUDGET_BYTES).await;
        let mut stalled = Vec::new();
        for _ in 0..STREAMS {
            let (mut body, taken) = path.open(FRAME_BYTES).await;
            let read = read_for(&mut body, 2 * SECOND).await;
            assert!(read > 1 << 20, "{direction:?}: {read}");
            stalled.push((body, taken, read));
        }
        sleep(5 * SECOND).await;
        let held = stalled
            .iter()
            .map(|(_, taken, read)| taken.load(Ordering::Relaxed) - read);
        let growth = held.sum::<usize>() - STREAMS * STALLED_BYTES;
        assert!(growth <= BUDGET_BYTES - path.free_bytes(), "{direction:?}");
        assert!(
            growth <= GROWTH_BYTES_MAX * 3 / 2,
            "{direction:?}: {growth}"
        );
        // Each continues after what it holds.
        for (mut body, ..) in stalled {
            read_for(&mut body, LONG).await;
            assert!(read_for(&mut body, 4 * LONG).await > 0, "{direction:?}");
        }
        sleep(5 * SECOND).await;
        assert_eq!(path.free_bytes(), BUDGET_BYTES, "{direction:?}");
    }
}

/// The pause comes at several amounts, because h2 has renewed another part of the window at each.
#[tokio::test(start_paused = true)]
async fn a_stream_continues_after_its_window_has_shrunk() {
    for direction in DIRECTIONS {
        for frames in [300, 350, 400] {
            let mut path = Path::new(direction, LONG, BUDGET_BYTES).await;
            let data = Bytes::from(vec![7; FRAME_BYTES]);
            let pause = stream::once(sleep(10 * SECOND)).map(|()| Bytes::from("end"));
            let source = stream::repeat(data).take(frames).chain(pause);
            let source = StreamBody::new(source.map(|data| Ok(Frame::data(data))));
            let body = path.send(source.boxed_unsync()).await;
            let body = timeout(15 * SECOND, body.collect()).await.unwrap().unwrap();
            assert_eq!(body.to_bytes().len(), frames * FRAME_BYTES + 3);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn responses_get_a_date_and_a_length_and_lose_forbidden_headers() {
    let (client, accepted) = duplex(1024);
    let executor = TrackedExecutor::new(CancellationToken::new());
    let service = service_fn(|_| async {
        let response = Response::builder().header("connection", "close");
        Ok::<_, h2::Error>(response.body(full("text")).unwrap())
    });
    tokio::spawn(Http2Server::new(executor.clone()).serve(accepted, service, pending()));
    let sender = Http2Sender::start(client, IdleTimer::default(), &executor)
        .await
        .unwrap();
    let request = Request::get("http://web/").header("te", "gzip");
    let response = sender.send(request.body(full("")).unwrap()).await.unwrap();
    assert_eq!(response.headers().len(), 2);
    assert_eq!(response.headers()["content-length"], "4");
    assert!(response.headers().contains_key("date"));
    // The connection ends with its last user.
    drop((sender, response));
    timeout(5 * SECOND, executor.join()).await.unwrap();
}
