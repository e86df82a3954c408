//! Connections of users during the notice of a drain.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::*;

const CLOSE: &str = "Connection: close\r\n";

/// A target that answers by path: `/upgrade` then echoes bytes, and `/login` refuses.
async fn target() -> Target {
    Target::start(|mut stream, _| async move {
        let head = read_until(&mut stream, "\r\n\r\n").await;
        let answer = match head.split(' ').nth(1).unwrap() {
            "/upgrade" => "101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo",
            "/login" => "401 Unauthorized\r\nConnection: close\r\nContent-Length: 0",
            _ => "200 OK\r\nConnection: close\r\nContent-Length: 0",
        };
        let answer = format!("HTTP/1.1 {answer}\r\n\r\n");
        stream.write_all(answer.as_bytes()).await.unwrap();
        let (mut read, mut write) = stream.split();
        let _ = tokio::io::copy(&mut read, &mut write).await;
    })
    .await
}

/// Sends a request, and returns the head of the response. `rest` follows the target in the request.
async fn ask(stream: &mut TcpStream, agent: &str, target: &Target, rest: &str) -> String {
    let (address, host) = (target.addr, stream.peer_addr().unwrap());
    let request = format!("GET /client/{agent}/http/{address}{rest}\r\nHost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    read_until(stream, "\r\n\r\n").await
}

async fn connect(mesh: &Mesh) -> TcpStream {
    TcpStream::connect(mesh.ingress).await.unwrap()
}

#[tokio::test]
async fn http1_responses_close_their_connection() {
    let mesh = Mesh::start().await;
    let target = target().await;
    for (agent, rest, status) in [
        ("a1", "/ HTTP/1.1", " 200 "),
        ("a1", "/ HTTP/1.0\r\nConnection: keep-alive", " 200 "),
        ("a1", "/login HTTP/1.1", " 401 "),
        ("no_name", "/ HTTP/1.1", " 400 "),
    ] {
        let (mut kept, mut idle) = (connect(&mesh).await, connect(&mesh).await);
        for stream in [&mut kept, &mut idle] {
            let head = ask(stream, "a1", &target, "/ HTTP/1.1").await;
            assert!(!head.contains(CLOSE), "{head}");
        }
        mesh.proxy.notice().await;
        for mut stream in [kept, connect(&mesh).await] {
            let head = ask(&mut stream, agent, &target, rest).await;
            assert!(head.contains(status) && head.contains(CLOSE), "{head}");
            read_all(&mut stream).await.unwrap();
        }
        mesh.proxy.cancel_notice();
        let head = ask(&mut idle, "a1", &target, "/ HTTP/1.1").await;
        assert!(head.contains(" 200 ") && !head.contains(CLOSE), "{head}");
    }
    mesh.stop().await;
}

#[tokio::test]
async fn upgrades_and_logins_keep_their_connection() {
    let mesh = Mesh::start().await;
    let target = target().await;
    mesh.proxy.notice().await;
    let mut stream = connect(&mesh).await;
    let login = "/login HTTP/1.1\r\nAuthorization: NTLM TlRMTVNTUAAB";
    let head = ask(&mut stream, "a1", &target, login).await;
    assert!(head.contains(" 401 ") && !head.contains("close"), "{head}");
    let upgrade = "/upgrade HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: echo";
    let head = ask(&mut stream, "a1", &target, upgrade).await;
    assert!(head.contains(" 101 ") && !head.contains("close"), "{head}");
    stream.write_all(b"ping").await.unwrap();
    read_until(&mut stream, "ping").await;
    drop(stream);
    mesh.stop().await;
}

/// An HTTP/2 connection, which ends only after GOAWAY, because the sender stays.
struct Http2Client {
    sender: http2::SendRequest<Empty<Bytes>>,
    connection: JoinSet<hyper::Result<()>>,
    base: String,
}

impl Http2Client {
    async fn connect(mesh: &Mesh) -> Self {
        let io = TokioIo::new(connect(mesh).await);
        let (sender, driver) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
        let mut connection = JoinSet::new();
        connection.spawn(driver);
        let base = format!("http://{}/client/a1/http", mesh.ingress);
        Self {
            sender,
            connection,
            base,
        }
    }

    async fn get(&mut self, target: &Target) -> hyper::body::Incoming {
        let request = http::Request::get(format!("{}/{}/", self.base, target.addr));
        let request = request.body(Empty::new()).unwrap();
        let response = self.sender.send_request(request).await.unwrap();
        assert_eq!(response.status(), 200);
        response.into_body()
    }

    async fn ends(mut self) {
        let ended = tokio::time::timeout(STEP_TIMEOUT, self.connection.join_next()).await;
        ended.expect("no GOAWAY").unwrap().unwrap().unwrap();
    }
}

#[tokio::test]
async fn http2_connections_receive_goaway() {
    let mesh = Mesh::start().await;
    let target = target().await;
    let proceed = Arc::new(tokio::sync::Notify::new());
    let notified = proceed.clone();
    let slow = Target::start(move |mut stream, _| {
        let notified = notified.clone();
        async move {
            read_until(&mut stream, "\r\n\r\n").await;
            let head = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlo";
            stream.write_all(head).await.unwrap();
            notified.notified().await;
            stream.write_all(b"ng").await.unwrap();
        }
    })
    .await;
    let mut idle = Http2Client::connect(&mesh).await;
    let _ = idle.get(&target).await;
    let mut busy = Http2Client::connect(&mesh).await;
    let download = busy.get(&slow).await;

    mesh.proxy.notice().await;
    idle.ends().await;
    // `late` has waited for a whole exchange of another client when it sends its first request.
    let late = Http2Client::connect(&mesh).await;
    for mut new in [Http2Client::connect(&mesh).await, late] {
        let _ = new.get(&target).await;
        new.ends().await;
    }
    proceed.notify_one();
    assert_eq!(download.collect().await.unwrap().to_bytes(), "long");
    busy.ends().await;

    mesh.proxy.cancel_notice();
    let mut after = Http2Client::connect(&mesh).await;
    for _ in 0..3 {
        let _ = after.get(&target).await;
    }
    drop(after);
    mesh.stop().await;
}

#[tokio::test]
async fn a_removed_ingress_ends_its_open_requests() {
    let mesh = Mesh::start().await;
    let (arrived, mut arrivals) = tokio::sync::mpsc::channel(1);
    let held = Target::start(move |mut stream, _| {
        let arrived = arrived.clone();
        async move {
            read_until(&mut stream, "\r\n\r\n").await;
            arrived.send(stream).await.unwrap();
        }
    })
    .await;
    let mut idle = Http2Client::connect(&mesh).await;
    let _ = idle.get(&target().await).await;
    let mut stream = connect(&mesh).await;
    let request = format!(
        "GET /client/a1/http/{}/ HTTP/1.1\r\nHost: localhost\r\n\r\n",
        held.addr
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let _unanswered = arrivals.recv().await.unwrap();
    let mut config = mesh_config::ProxySpec::clone(&mesh.proxy.settings().config());
    config.base.ingresses.clear();
    mesh.proxy.reload_handle().apply(config).unwrap();
    idle.ends().await;
    let error = stream.read(&mut [0]).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    mesh.stop().await;
}

#[tokio::test]
async fn a_removed_ingress_refuses_requests_of_a_client_that_ignores_goaway() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const GOAWAY: u8 = 7;
    /// Skips frames up to the next one of these kinds, and returns its kind and payload.
    async fn next_of(
        stream: &mut (impl tokio::io::AsyncRead + Unpin),
        kinds: &[u8],
    ) -> (u8, Vec<u8>) {
        loop {
            let mut head = [0; 9];
            stream.read_exact(&mut head).await.unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            stream.read_exact(&mut payload).await.unwrap();
            if kinds.contains(&head[3]) {
                return (head[3], payload);
            }
        }
    }
    // GET http://localhost/, as a whole request.
    let request = |id: u8| {
        let head = [0, 0, 14, HEADERS, 5, 0, 0, 0, id, 0x82, 0x86, 0x84, 1, 9];
        [head.as_slice(), b"localhost"].concat()
    };
    let mesh = Mesh::start().await;
    let mut stream = connect(&mesh).await;
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    stream.write_all(preface).await.unwrap();
    stream.write_all(&request(1)).await.unwrap();
    next_of(&mut stream, &[HEADERS]).await;
    let mut config = mesh_config::ProxySpec::clone(&mesh.proxy.settings().config());
    config.base.ingresses.clear();
    mesh.proxy.reload_handle().apply(config).unwrap();
    next_of(&mut stream, &[GOAWAY]).await;
    stream.write_all(&request(3)).await.unwrap();
    let refused = u32::from(h2::Reason::REFUSED_STREAM).to_be_bytes().to_vec();
    assert_eq!(
        next_of(&mut stream, &[HEADERS, RST_STREAM]).await,
        (RST_STREAM, refused)
    );
    drop(stream);
    mesh.stop().await;
}
