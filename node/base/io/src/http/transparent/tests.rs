use futures_util::stream;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::*;
use crate::http::idle::IdleTimer;
use crate::net::pipe;

const GET: &str = "GET / HTTP/1.1\r\nHost: web\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\nhi";
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// Virtual time, shorter than the idle timeout.
const PATIENCE: Duration = Duration::from_secs(30);

/// Passes the other end of each connection to the test. Connecting takes a while.
struct TestHandler(mpsc::Sender<Box<dyn Socket>>, Arc<HalfClosedClients>);

impl Handler for TestHandler {
    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            sleep(Duration::from_secs(3)).await;
            let (near, far) = pipe::pair();
            self.0.try_send(far).unwrap();
            Ok(near)
        })
    }

    fn half_closed_clients(&self) -> Option<(&HalfClosedClients, ApplicationId)> {
        Some((&self.1, ApplicationId::default()))
    }

    fn exchange<'a>(
        &'a self,
        request: Request<RelayBody>,
        target: &'a Upstream,
    ) -> BoxFuture<'a, io::Result<Response<RelayBody>>> {
        Box::pin(async move {
            if request.uri().path() == "/once" {
                return send_once(self.connect().await?, request, target.executor()).await;
            }
            target.send(request, self).await
        })
    }
}

fn start(
    leaving: impl Future<Output = ()> + Send + 'static,
) -> (Box<dyn Socket>, mpsc::Receiver<Box<dyn Socket>>) {
    let (client, accepted) = pipe::pair();
    let (connected, targets) = mpsc::channel(8);
    tokio::spawn(serve(
        accepted,
        None,
        Box::new(TestHandler(connected, Arc::default())),
        Box::pin(leaving),
    ));
    (client, targets)
}

/// Sends `text`, and returns the new connection at which it has arrived unchanged.
async fn open(
    client: &mut Box<dyn Socket>,
    targets: &mut mpsc::Receiver<Box<dyn Socket>>,
    text: &str,
) -> Box<dyn Socket> {
    client.write_all(text.as_bytes()).await.unwrap();
    let mut target = timeout(PATIENCE, targets.recv()).await.unwrap().unwrap();
    expect(&mut target, text).await;
    target
}

async fn expect(socket: &mut Box<dyn Socket>, text: &str) {
    let mut read = vec![0; text.len()];
    timeout(PATIENCE, socket.read_exact(&mut read))
        .await
        .expect(text)
        .expect(text);
    assert_eq!(String::from_utf8_lossy(&read), text);
}

async fn pass(from: &mut Box<dyn Socket>, to: &mut Box<dyn Socket>, text: &str) {
    from.write_all(text.as_bytes()).await.unwrap();
    expect(to, text).await;
}

async fn rest(socket: &mut Box<dyn Socket>) -> io::Result<String> {
    let mut text = String::new();
    timeout(PATIENCE, socket.read_to_string(&mut text))
        .await
        .unwrap()?;
    Ok(text)
}

#[tokio::test(start_paused = true)]
async fn messages_pass_unchanged_on_one_connection() {
    let (mut client, mut targets) = start(std::future::pending());
    let mut target = open(
        &mut client,
        &mut targets,
        "GET /?q={a=\"b\"} HTTP/1.1\r\nhOsT: web\r\nConnection: keep-alive\r\n\r\n",
    )
    .await;
    pass(
        &mut target,
        &mut client,
        "HTTP/1.1 200 Fine\r\nx-ODD: 1\r\ncontent-length: 0\r\n\r\n",
    )
    .await;
    for (request, response) in [
        (POST, OK),
        (
            "HEAD / HTTP/1.1\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n",
        ),
        (
            "PUT / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n",
            "HTTP/1.1 100 Continue\r\n\r\n",
        ),
        ("hi", "HTTP/1.1 204 No Content\r\n\r\n"),
        (
            "GET / HTTP/1.1\r\nTE: trailers\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTrailer: Sum\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nb\r\n0\r\nSum: 1\r\n\r\n",
        ),
        (GET, "HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok"),
    ] {
        pass(&mut client, &mut target, request).await;
        pass(&mut target, &mut client, response).await;
    }
    assert_eq!(rest(&mut client).await.unwrap(), "");
    assert_eq!(rest(&mut target).await.unwrap(), "");
}

#[tokio::test(start_paused = true)]
async fn other_protocols_and_upgrades_pass_with_half_closes() {
    for (first, answer) in [
        ("\x16\x03\x01", "hello"),
        ("PING", "PONG"),
        (
            "CONNECT db:1 HTTP/1.1\r\nContent-Length: 4\r\n\r\nearly",
            OK,
        ),
        ("", "220 ready\r\n"),
        ("GET / HTTP/1.1\r\nFolded: a\r\n b\r\n\r\n", OK),
        (
            "CONNECT db:1 HTTP/1.1\r\n\r\n",
            "HTTP/1.1 200 OK\r\n\r\nearly",
        ),
        (
            "GET /once HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
            "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nearly",
        ),
    ] {
        let (mut client, mut targets) = start(std::future::pending());
        let mut target = open(&mut client, &mut targets, first).await;
        pass(&mut target, &mut client, answer).await;
        pass(&mut client, &mut target, "\"more\"").await;
        client.shutdown().await.unwrap();
        assert_eq!(rest(&mut target).await.unwrap(), "");
        pass(&mut target, &mut client, "last").await;
        drop(target);
        assert_eq!(rest(&mut client).await.unwrap(), "");
    }
}

#[tokio::test(start_paused = true)]
async fn early_bytes_after_connect_pass_unchanged() {
    const CONNECT: &str = "CONNECT db:1 HTTP/1.1\r\n\r\n";
    const EARLY: &str = "<\"früh\">";
    let (mut client, mut targets) = start(std::future::pending());
    let sent = format!("{CONNECT}{EARLY}");
    client.write_all(sent.as_bytes()).await.unwrap();
    let mut target = timeout(PATIENCE, targets.recv()).await.unwrap().unwrap();
    expect(&mut target, CONNECT).await;
    pass(&mut target, &mut client, "HTTP/1.1 200 OK\r\n\r\n").await;
    expect(&mut target, EARLY).await;
}

#[tokio::test(start_paused = true)]
async fn a_later_connect_with_a_length_is_refused() {
    let (mut client, mut targets) = start(std::future::pending());
    let mut target = open(&mut client, &mut targets, "GET / HTTP/1.1\r\n\r\n").await;
    pass(&mut target, &mut client, OK).await;
    let connect = b"CONNECT db:1 HTTP/1.1\r\nContent-Length: 4\r\n\r\nearly";
    client.write_all(connect).await.unwrap();
    let response = rest(&mut client).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
}

#[tokio::test(start_paused = true)]
async fn resets_pass_in_both_directions() {
    for client_resets in [false, true] {
        let (mut client, mut targets) = start(std::future::pending());
        let mut target = open(&mut client, &mut targets, "GET / HTTP/1.0\r\n\r\n").await;
        pass(&mut target, &mut client, "HTTP/1.0 200 OK\r\n\r\npart").await;
        let (cut, mut other) = if client_resets {
            (client, target)
        } else {
            (target, client)
        };
        cut.set_reset_on_close(true);
        drop(cut);
        timeout(PATIENCE, other.broken()).await.unwrap();
        assert!(client_resets || rest(&mut other).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_cut_upload_does_not_end_in_order() {
    let (mut client, mut targets) = start(std::future::pending());
    let mut target = open(
        &mut client,
        &mut targets,
        "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n",
    )
    .await;
    drop(client);
    assert!(rest(&mut target).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_half_closed_client_gets_its_response_while_the_relay_leaves() {
    let (mut client, mut targets) = start(async {});
    client.write_all(POST.as_bytes()).await.unwrap();
    client.shutdown().await.unwrap();
    let mut target = targets.recv().await.unwrap();
    expect(&mut target, POST).await;
    target.write_all(OK.as_bytes()).await.unwrap();
    assert!(
        rest(&mut client)
            .await
            .unwrap()
            .ends_with("Connection: close\r\n\r\nok")
    );
}

#[tokio::test(start_paused = true)]
async fn the_oldest_half_closed_client_of_a_hung_target_is_reset() {
    let (connected, mut targets) = mpsc::channel(8);
    let (half_closed, mut ends) = (Arc::default(), Vec::new());
    for _ in 0..257 {
        let (mut client, accepted) = pipe::pair();
        let handler = TestHandler(connected.clone(), Arc::clone(&half_closed));
        tokio::spawn(serve(
            accepted,
            None,
            Box::new(handler),
            Box::pin(std::future::pending()),
        ));
        let target = open(&mut client, &mut targets, GET).await;
        client.shutdown().await.unwrap();
        ends.push((client, target));
    }
    assert!(rest(&mut ends[0].0).await.is_err());
    let (client, target) = &mut ends[1];
    pass(target, client, OK).await;
}

#[tokio::test(start_paused = true)]
async fn a_half_close_follows_the_whole_request_and_slow_responses_still_arrive() {
    let large = format!(
        "PUT /once HTTP/1.1\r\nContent-Length: 100000\r\n\r\n{}",
        "a".repeat(100_000)
    );
    let chunked = "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n";
    for requests in [
        &[GET][..],
        &[chunked],
        &[large.as_str()],
        &[GET, POST, POST],
    ] {
        let (mut client, mut targets) = start(std::future::pending());
        let call = async {
            client
                .write_all(requests.concat().as_bytes())
                .await
                .unwrap();
            client.shutdown().await.unwrap();
        };
        let answer = async {
            for request in requests {
                let mut target = targets.recv().await.unwrap();
                sleep(PATIENCE).await;
                assert!(rest(&mut target).await.unwrap() == *request);
                target.write_all(OK.as_bytes()).await.unwrap();
            }
        };
        timeout(PATIENCE * 10, futures_util::future::join(call, answer))
            .await
            .unwrap();
        assert_eq!(rest(&mut client).await.unwrap(), OK.repeat(requests.len()));
    }
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_request_is_not_repeated() {
    let (mut client, mut targets) = start(std::future::pending());
    let mut target = open(&mut client, &mut targets, GET).await;
    pass(&mut target, &mut client, OK).await;
    pass(&mut client, &mut target, GET).await;
    drop(client);
    assert_eq!(rest(&mut target).await.unwrap(), "");
    drop(target);
    assert!(targets.recv().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn closed_connections_are_replaced_and_only_idempotent_requests_are_repeated() {
    let (mut client, mut targets) = start(std::future::pending());
    pass(
        &mut open(&mut client, &mut targets, GET).await,
        &mut client,
        OK,
    )
    .await;
    sleep(Duration::from_secs(1)).await;
    let mut target = open(&mut client, &mut targets, POST).await;
    pass(&mut target, &mut client, OK).await;
    pass(&mut client, &mut target, GET).await;
    drop(target);
    let mut target = targets.recv().await.unwrap();
    expect(&mut target, GET).await;
    pass(&mut target, &mut client, OK).await;
    pass(&mut client, &mut target, POST).await;
    drop(target);
    assert!(rest(&mut client).await.is_err());
    assert!(targets.recv().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_post_avoids_a_connection_that_the_target_may_be_closing() {
    for (first, is_replaced) in [
        (GET, true),
        ("GET / HTTP/1.1\r\nAuthorization: NTLM a\r\n\r\n", false),
    ] {
        let (mut client, mut targets) = start(std::future::pending());
        let mut target = open(&mut client, &mut targets, first).await;
        pass(&mut target, &mut client, OK).await;
        sleep(Duration::from_millis(990)).await;
        if is_replaced {
            open(&mut client, &mut targets, POST).await;
        } else {
            pass(&mut client, &mut target, POST).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn http2_passes_trailers_and_reset_codes_and_reconnects() {
    let (client, mut targets) = start(std::future::pending());
    tokio::spawn(async move {
        while let Some(target) = targets.recv().await {
            let echo =
                hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async {
                    if request.uri().path() == "/refuse" {
                        return Err(h2::Error::from(h2::Reason::REFUSED_STREAM));
                    }
                    Ok(Response::new(request.into_body()))
                });
            let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            let connection = server
                .auto_date_header(false)
                .serve_connection(TokioIo::new(target), echo);
            tokio::spawn(timeout(Duration::from_secs(1), connection));
        }
    });
    let executor = TrackedExecutor::new(CancellationToken::new());
    let sender = crate::http::http2::Http2Sender::start(client, IdleTimer::default(), &executor)
        .await
        .unwrap();
    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
    let data = Bytes::from(vec![7; 1 << 20]);
    for path in ["/", "/", "/once", "/"] {
        let frames = [Frame::data(data.clone()), Frame::trailers(trailers.clone())];
        let body: RelayBody = StreamBody::new(stream::iter(frames.map(Ok))).boxed_unsync();
        let request = Request::post(format!("http://web{path}"))
            .body(body)
            .unwrap();
        let response = sender.send(request).await.unwrap();
        assert!(response.headers().is_empty());
        let body = response.collect().await.unwrap();
        assert_eq!(body.trailers(), Some(&trailers));
        assert!(body.to_bytes() == data);
    }
    let request = Request::get("http://web/refuse").body(full("")).unwrap();
    let error = sender.send(request).await.unwrap_err();
    assert_eq!(
        reset_reason(&io::Error::other(error)),
        h2::Reason::REFUSED_STREAM
    );
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_closed_before_its_first_use_is_replaced() {
    let (mut client, accepted) = pipe::pair();
    let (closed, _) = pipe::pair();
    let (connected, mut targets) = mpsc::channel(1);
    client.write_all(POST.as_bytes()).await.unwrap();
    tokio::spawn(serve(
        accepted,
        Some(closed),
        Box::new(TestHandler(connected, Arc::default())),
        Box::pin(std::future::pending()),
    ));
    expect(&mut targets.recv().await.unwrap(), POST).await;
}

#[tokio::test(start_paused = true)]
async fn chunks_override_a_length_in_both_directions() {
    let chunks = "Transfer-Encoding: chunked\r\n\r\nB\r\nhello world\r\n0\r\n\r\n";
    let (mut client, mut targets) = start(std::future::pending());
    let request = format!("PUT / HTTP/1.1\r\nContent-Length: 5\r\n{chunks}");
    client.write_all(request.as_bytes()).await.unwrap();
    let mut target = targets.recv().await.unwrap();
    expect(&mut target, &format!("PUT / HTTP/1.1\r\n{chunks}")).await;
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n{chunks}");
    target.write_all(response.as_bytes()).await.unwrap();
    let received = rest(&mut client).await.unwrap();
    assert!(
        received.ends_with("\r\nB\r\nhello world\r\n0\r\n\r\n"),
        "{received}"
    );
    assert!(!received.contains("Content-Length"), "{received}");
}

#[tokio::test(start_paused = true)]
async fn only_end_stream_completes_an_http2_body() {
    for (is_upload, is_complete) in [(true, false), (false, false), (false, true)] {
        let (client, mut targets) = start(std::future::pending());
        let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
        tokio::spawn(connection);
        let request = Request::post("http://web/").body(()).unwrap();
        let (response, upload) = sender.send_request(request, false).unwrap();
        let target = targets.recv().await.unwrap();
        let mut target = h2::server::handshake(target).await.unwrap();
        let (request, mut respond) = target.accept().await.unwrap().unwrap();
        tokio::spawn(async move { target.accept().await.map(drop) });
        let download = respond.send_response(Response::new(()), false).unwrap();
        let mut directions = [
            (download, response.await.unwrap().into_body()),
            (upload, request.into_body()),
        ];
        let (sent, received) = &mut directions[usize::from(is_upload)];
        sent.send_data(Bytes::from("part"), is_complete).unwrap();
        assert_eq!(received.data().await.unwrap().unwrap(), "part");
        sent.send_reset(h2::Reason::NO_ERROR);
        match received.data().await {
            None => assert!(is_complete),
            Some(data) => {
                assert!(!is_complete);
                assert_ne!(data.unwrap_err().reason(), Some(h2::Reason::NO_ERROR));
            }
        }
    }
}
