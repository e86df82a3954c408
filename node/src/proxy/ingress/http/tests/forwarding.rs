//! Forwarding of requests and responses.

use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::*;

#[tokio::test]
async fn a_request_is_forwarded_unchanged() {
    let mesh = Mesh::start().await;
    let target = Target::mirror("\r\n\r\n").await;
    let answer = mesh
        .fetch(
            target.addr,
            "GET TARGET/a/../b//%2f%2F?q=%20&x=/client HTTP/1.1\r\nHOST\r\nX-One: 1\r\nConnection: close, X-Hop\r\nX-Hop: 2\r\n\
             traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\n\r\n",
        )
        .await;
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    assert!(answer.contains("Connection: close\r\n"), "{answer}");
    let (_, request) = answer.split_once("\r\n\r\n").unwrap();
    let mut lines: Vec<_> = request.trim_end().lines().map(str::to_owned).collect();
    assert_eq!(
        lines.remove(0),
        "GET /a/../b//%2f%2F?q=%20&x=/client HTTP/1.1"
    );
    lines.sort();
    assert_eq!(
        lines,
        [
            format!(
                "Forwarded: for=127.0.0.1;host=\"{}\";proto=http",
                mesh.ingress
            ),
            format!("Host: {}", target.addr),
            "Via: 1.1 mesh".to_owned(),
            "X-Forwarded-For: 127.0.0.1".to_owned(),
            format!("X-Forwarded-Host: {}", mesh.ingress),
            format!("X-Forwarded-Prefix: /client/a1/http/{}", target.addr),
            "X-Forwarded-Proto: http".to_owned(),
            "X-One: 1".to_owned(),
            "traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned(),
        ]
    );
    mesh.stop().await;
}

/// Some devices and old clients compare header names case-sensitively.
#[tokio::test]
async fn header_names_keep_their_case() {
    let mesh = Mesh::start().await;
    let target = Target::start(|mut stream, _| async move {
        let request = read_until(&mut stream, "\r\n\r\n").await;
        assert!(
            request.contains("\r\nx-LOWER: 1\r\n") && request.contains("\r\nHOST: "),
            "{request}"
        );
        let answer =
            "HTTP/1.1 200 OK\r\nContent-length : 2\r\nWWW-Thing: 1\r\nX-Folded: a\r\n b\r\n\r\nok";
        stream.write_all(answer.as_bytes()).await.unwrap();
    })
    .await;
    let request = format!(
        "GET TARGET/ HTTP/1.1\r\nHOST: {}\r\nx-LOWER: 1\r\nConnection: close\r\n\r\n",
        mesh.ingress
    );
    let request = request.replace("TARGET", &format!("/client/a1/http/{}", target.addr));
    let mut stream = mesh.connect().await;
    stream.write_all(request.as_bytes()).await.unwrap();
    let answer = read_all(&mut stream).await.unwrap();
    for line in ["Content-length: 2", "WWW-Thing: 1", "Connection: close"] {
        assert!(answer.contains(&format!("\r\n{line}\r\n")), "{answer}");
    }
    assert!(answer.ends_with("\r\n\r\nok"), "{answer}");
    mesh.stop().await;
}

/// URLs as people and old programs write them, pipelined on one connection.
#[tokio::test]
async fn urls_reach_the_target_byte_by_byte() {
    let mesh = Mesh::start().await;
    let target = Target::mirror("\r\n\r\n").await;
    let mut stream = mesh.connect().await;
    for target_path in [
        &b"/api/v1/query?query=up{job=\"mesh\"}"[..],
        b"/x?q={\"a\":[1,2]}|b\\c^d`e",
        b"/x?a<b>c#d",
        "/Pr\u{fc}fung?\u{65e5}".as_bytes(),
        b"/latin\xfc?\xe9",
        b"/%zz/%",
    ] {
        let mut request = format!("GET /client/a1/http/{}", target.addr).into_bytes();
        request.extend(target_path);
        request.extend(format!(" HTTP/1.1\r\nHost: {}\r\n\r\n", mesh.ingress).as_bytes());
        stream.write_all(&request).await.unwrap();
        read_until(&mut stream, "\r\n\r\n").await;
        let mut line = Vec::new();
        while !line.ends_with(b" HTTP/1.1\r\n") {
            line.push(stream.read_u8().await.unwrap());
        }
        let path = &line[b"GET ".len()..line.len() - b" HTTP/1.1\r\n".len()];
        // The target responds with one character for each byte.
        let expected: String = target_path.iter().copied().map(char::from).collect();
        assert_eq!(path, expected.as_bytes());
        read_until(&mut stream, "\r\n\r\n").await;
    }
    assert_eq!(target.accepted(), 1);
    mesh.stop().await;
}

#[tokio::test]
async fn connections_to_the_target_are_reused() {
    let mesh = Mesh::start().await;
    let target = Target::mirror("\r\n\r\n").await;
    for _ in 0..5 {
        let answer = mesh
            .fetch(
                target.addr,
                "GET TARGET/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n",
            )
            .await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
    assert_eq!(target.accepted(), 1);
    mesh.stop().await;
}

#[tokio::test]
async fn bodies_without_length_are_forwarded_for_all_methods() {
    let mesh = Mesh::start().await;
    let target = Target::mirror("0\r\n\r\n").await;
    for method in ["GET", "POST", "DELETE", "PROPFIND"] {
        let request = format!(
            "{method} TARGET/ HTTP/1.1\r\nHOST\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n"
        );
        let answer = mesh.fetch(target.addr, &request).await;
        assert!(
            answer.contains("Transfer-Encoding: chunked\r\n"),
            "{answer}"
        );
        assert!(
            answer.ends_with("\r\n\r\n5\r\nhello\r\n0\r\n\r\n"),
            "{answer}"
        );
    }
    mesh.stop().await;
}

/// Two lengths for one body enable request smuggling. Whichever hyper uses, the target receives
/// only one length, and the user's connection ends.
#[tokio::test]
async fn forwarded_requests_have_one_length() {
    let mesh = Mesh::start().await;
    let target = Target::mirror("0\r\n\r\n").await;
    for lengths in [
        "Content-Length: 5\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: chunked\r\nContent-Length: 5",
        "Transfer-Encoding: chunked\r\nContent-Length: 5\r\nContent-Length: 7",
    ] {
        let request = format!(
            "POST TARGET/ HTTP/1.1\r\nHOST\r\n{lengths}\r\n\r\n2\r\nab\r\n0\r\n\r\nGET TARGET/smuggled HTTP/1.1\r\nHOST\r\n\r\n"
        );
        let answer = mesh.fetch(target.addr, &request).await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        assert!(
            !answer.contains("Content-Length: 5") && !answer.contains("smuggled"),
            "{answer}"
        );
        assert!(answer.ends_with("\r\n\r\n2\r\nab\r\n0\r\n\r\n"), "{answer}");
    }
    for refused in [
        "Content-Length: 5\r\nContent-Length: 6",
        "Transfer-Encoding: chunked, identity",
        "Content-Length: +5",
    ] {
        let request = format!("POST TARGET/ HTTP/1.1\r\nHOST\r\n{refused}\r\n\r\nhello");
        let answer = mesh.fetch(target.addr, &request).await;
        assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");
    }
    assert!(target.accepted() <= 3);
    mesh.stop().await;
}

#[tokio::test]
async fn trailers_are_forwarded_in_both_directions() {
    let mesh = Mesh::start().await;
    let target = Target::start(|mut stream, _| async move {
        let request = read_until(&mut stream, "0\r\nX-Sum: 1\r\n\r\n").await;
        assert!(request.contains("TE: trailers\r\n") && request.contains("Connection: te\r\n"), "{request}");
        let answer = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: X-Back\r\n\r\n2\r\nok\r\n0\r\nX-Back: 2\r\n\r\n";
        stream.write_all(answer.as_bytes()).await.unwrap();
    })
    .await;
    let answer = mesh
        .fetch(
            target.addr,
            "POST TARGET/ HTTP/1.1\r\nHOST\r\nTE: trailers\r\nTrailer: X-Sum\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n1\r\na\r\n0\r\nX-Sum: 1\r\n\r\n",
        )
        .await;
    assert!(
        answer.ends_with("2\r\nok\r\n0\r\nX-Back: 2\r\n\r\n"),
        "{answer}"
    );
    mesh.stop().await;
}

#[tokio::test]
async fn continue_is_sent_after_the_target_was_reached() {
    let mesh = Mesh::start().await;
    let target = Target::mirror("hello").await;
    let head = "PUT TARGET/ HTTP/1.1\r\nHOST\r\nExpect: 100-continue\r\nContent-Length: 5\r\nConnection: close\r\n\r\n";
    let mut stream = mesh.send(target.addr, head).await;
    assert_eq!(
        read_until(&mut stream, "\r\n\r\n").await,
        "HTTP/1.1 100 Continue\r\n\r\n"
    );
    stream.write_all(b"hello").await.unwrap();
    let answer = read_all(&mut stream).await.unwrap();
    assert!(
        answer.starts_with("HTTP/1.1 200") && answer.ends_with("hello"),
        "{answer}"
    );

    let gone = TcpListener::bind(("127.0.0.1", 0))
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let answer = mesh.fetch(gone, head).await;
    assert!(
        answer.starts_with("HTTP/1.1 502"),
        "the body must not be requested: {answer}"
    );
    assert!(answer.contains("X-Mesh-Error: refused\r\n"), "{answer}");
    mesh.stop().await;
}

#[tokio::test]
async fn http2_to_the_ingress() {
    let mesh = Mesh::start().await;
    let target = Target::start(|mut stream, _| async move {
        loop {
            let request = read_until(&mut stream, "\r\n\r\n").await;
            if request.starts_with("POST") {
                read_until(&mut stream, "0\r\n\r\n").await;
            }
            let answer = format!(
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: grpc-status\r\nConnection: keep-alive\r\n\r\n{:x}\r\n{request}\r\n0\r\ngrpc-status: 0\r\n\r\n",
                request.len()
            );
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    })
    .await;
    let stream = mesh.connect().await;
    let (mut sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
        .handshake(TokioIo::new(stream))
        .await
        .unwrap();
    let connection = tokio::spawn(connection);
    let uri = format!("http://{}/client/a1/http/{}/x?y", mesh.ingress, target.addr);
    for method in ["GET", "POST"] {
        let chunks = (method == "POST")
            .then(|| Ok::<_, std::convert::Infallible>(Frame::data(bytes::Bytes::from("hi"))));
        let body = StreamBody::new(futures_util::stream::iter(chunks));
        let request = http::Request::builder()
            .method(method)
            .uri(&uri)
            .header("cookie", "a=1")
            .header("cookie", "b=2")
            .body(body)
            .unwrap();
        let response = sender.send_request(request).await.unwrap();
        assert_eq!(response.status(), 200);
        let body = response.into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        let request = String::from_utf8(body.to_bytes().to_vec()).unwrap();
        assert!(
            request.starts_with(&format!("{method} /x?y HTTP/1.1\r\n")),
            "{request}"
        );
        assert!(
            request.contains("Cookie: a=1; b=2\r\n") && request.contains("Via: 2 mesh\r\n"),
            "{request}"
        );
        assert!(
            request.contains(&format!("X-Forwarded-Host: {}\r\n", mesh.ingress)),
            "{request}"
        );
    }
    drop(sender);
    connection.await.unwrap().unwrap();
    mesh.stop().await;
}

#[tokio::test]
async fn refusals_have_a_status_and_a_reason() {
    let mesh = Mesh::start().await;
    let gone = TcpListener::bind(("127.0.0.1", 0))
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let garbage = Target::start(|mut stream, _| async move {
        stream.write_all(b"SSH-2.0-x\r\n").await.unwrap();
        let _ = read_all(&mut stream).await;
    })
    .await;
    for (path, host, more, status, error) in [
        ("/", "", "", 404, ""),
        ("/client/a1/http", "", "", 400, "bad_target"),
        ("/client/a1/http/10.0.0.1:80/", "", "", 403, "not_allowed"),
        ("/client/ghost/http/127.0.0.1:80/", "", "", 502, "no_agent"),
        (&format!("/client/a1/http/{gone}/"), "", "", 502, "refused"),
        (
            &format!("/client/a1/https/{}/", garbage.addr),
            "",
            "",
            502,
            "unreachable",
        ),
        (
            &format!("/client/a1/http/{}/", garbage.addr),
            "",
            "",
            502,
            "unsupported",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "evil.example.com",
            "",
            403,
            "not_allowed",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Origin: http://evil.example.com\r\n",
            403,
            "not_allowed",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Origin: null\r\n",
            403,
            "not_allowed",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Host: localhost\r\n",
            400,
            "",
        ),
        (
            "http://127.0.0.1/client/ghost/http/127.0.0.1:80/",
            "ignored.example.com",
            "",
            502,
            "no_agent",
        ),
        (
            "http://evil.example.com/client/ghost/http/127.0.0.1:80/",
            "",
            "",
            403,
            "not_allowed",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Origin: null\r\nSec-Fetch-Site: cross-site\r\n",
            403,
            "not_allowed",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Origin: null\r\nSec-Fetch-Site: same-origin\r\n",
            502,
            "no_agent",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Transfer-Encoding: gzip, chunked\r\n",
            501,
            "unsupported",
        ),
    ] {
        let own = mesh.ingress.to_string();
        let host = if host.is_empty() { &own } else { host };
        for (method, has_body) in [("GET", true), ("HEAD", false)] {
            let request = format!(
                "{method} {path} HTTP/1.1\r\nHost: {host}\r\n{more}Connection: close\r\n\r\n"
            );
            let answer = mesh.fetch(gone, &request).await;
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status} ")),
                "{path} {host}: {answer}"
            );
            let (head, body) = answer.split_once("\r\n\r\n").unwrap();
            let named = head
                .lines()
                .find_map(|line| line.strip_prefix("X-Mesh-Error: "));
            assert_eq!(named.unwrap_or_default(), error, "{path}: {answer}");
            if has_body {
                assert!(
                    body.ends_with('\n') && body.starts_with(error),
                    "{path}: {answer}"
                );
            } else {
                assert_eq!(body, "");
            }
        }
    }
    let answer = mesh
        .fetch(
            gone,
            "CONNECT a1:80 HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n",
        )
        .await;
    assert!(answer.starts_with("HTTP/1.1 405 "), "{answer}");
    assert!(answer.contains("\r\nAllow: "), "{answer}");
    let answer = mesh
        .fetch(gone, "GET TARGET/ HTTP/1.1\r\nConnection: close\r\n\r\n")
        .await;
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
    let answer = mesh
        .fetch(
            gone,
            &format!(
                "GET / HTTP/1.1\r\nHOST\r\nConnection: close\r\nX: {}\r\n\r\n",
                "x".repeat(80 << 10)
            ),
        )
        .await;
    assert!(answer.starts_with("HTTP/1.1 431 "), "{answer}");
    mesh.stop().await;
}

#[tokio::test]
async fn a_response_without_body_keeps_its_length() {
    let mesh = Mesh::start().await;
    let target = Target::start(|mut stream, _| async move {
        read_until(&mut stream, "\r\n\r\n").await;
        stream
            .write_all(b"HTTP/1.1 200 Fine\r\nContent-Length: 1234\r\nX-Mesh-Error: lost\r\n\r\n")
            .await
            .unwrap();
        read_until(&mut stream, "\r\n\r\n").await;
        stream
            .write_all(b"HTTP/1.1 304 Not Modified\r\nContent-Length: 1234\r\nETag: x\r\n\r\n")
            .await
            .unwrap();
        let _ = read_all(&mut stream).await;
    })
    .await;
    let mut stream = mesh
        .send(target.addr, "HEAD TARGET/ HTTP/1.1\r\nHOST\r\n\r\n")
        .await;
    let head = read_until(&mut stream, "\r\n\r\n").await;
    assert!(
        head.starts_with("HTTP/1.1 200 Fine\r\n") && head.contains("Content-Length: 1234\r\n"),
        "{head}"
    );
    assert!(
        !head.to_ascii_lowercase().contains("x-mesh-error"),
        "{head}"
    );
    let next = mesh.fill(target.addr, "GET TARGET/ HTTP/1.1\r\nHOST\r\n\r\n");
    stream.write_all(next.as_bytes()).await.unwrap();
    let head = read_until(&mut stream, "\r\n\r\n").await;
    assert!(
        head.starts_with("HTTP/1.1 304 ") && head.contains("ETag: x\r\n"),
        "{head}"
    );
    // The connection can still be used.
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    assert!(
        read_all(&mut stream)
            .await
            .unwrap()
            .starts_with("HTTP/1.1 404 ")
    );
    mesh.stop().await;
}

#[tokio::test]
async fn requests_are_repeated_if_the_pooled_connection_was_closed() {
    let mesh = Mesh::start().await;
    // Closes the connection instead of responding to its second request.
    let target = Target::start(|mut stream, _| async move {
        read_until(&mut stream, "\r\n\r\n").await;
        stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            .await
            .unwrap();
        read_until(&mut stream, "\r\n\r\n").await;
    })
    .await;
    for (method, status) in [("GET", 200), ("GET", 200), ("PUT", 200), ("POST", 502)] {
        let request = format!("{method} TARGET/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n");
        let answer = mesh.fetch(target.addr, &request).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")),
            "{method}: {answer}"
        );
        assert_eq!(
            answer.contains("X-Mesh-Error: lost"),
            status == 502,
            "{answer}"
        );
    }
    mesh.stop().await;
}

#[tokio::test]
async fn pools_are_emptied_when_the_agent_leaves() {
    let mesh = Mesh::start().await;
    let closed = Arc::new(tokio::sync::Notify::new());
    let notify = closed.clone();
    let target = Target::start(move |mut stream, _| {
        let notify = notify.clone();
        async move {
            read_until(&mut stream, "\r\n\r\n").await;
            stream
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
                .await
                .unwrap();
            assert_eq!(read_all(&mut stream).await.expect("a reset"), "");
            notify.notify_one();
        }
    })
    .await;
    let answer = mesh
        .fetch(
            target.addr,
            "GET TARGET/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n",
        )
        .await;
    assert!(answer.ends_with("ok"), "{answer}");
    let leaving = mesh.agent.shutdown();
    tokio::time::timeout(STEP_TIMEOUT, async {
        tokio::join!(leaving, closed.notified())
    })
    .await
    .unwrap();
    mesh.proxy.shutdown().await;
}

#[tokio::test]
async fn large_bodies_are_forwarded_completely() {
    let mesh = Mesh::start().await;
    let target = Target::start(|mut stream, _| async move {
        let head = read_until(&mut stream, "\r\n\r\n").await;
        assert!(head.contains("content-length: 8388608\r\n"), "{head}");
        let (mut read, mut write) = stream.split();
        write.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.unwrap();
        let mut body = (&mut read).take(8 << 20);
        tokio::io::copy(&mut body, &mut write).await.unwrap();
        // Without a length, the end of the connection ends the body.
        write.shutdown().await.unwrap();
    })
    .await;
    let stream = mesh.connect().await;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    let connection = tokio::spawn(connection);
    let sent: bytes::Bytes = (0..8_u32 << 20).map(|at| (at % 251) as u8).collect();
    let request = http::Request::put(format!("/client/a1/http/{}/", target.addr))
        .header("host", mesh.ingress.to_string())
        .body(Full::new(sent.clone()))
        .unwrap();
    let response = sender.send_request(request).await.unwrap();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    assert!(body == sent, "{} bytes came back", body.len());
    drop(sender);
    connection.await.unwrap().unwrap();
    mesh.stop().await;
}

#[tokio::test]
async fn the_list_of_open_streams_keeps_its_limit() {
    let mesh = Mesh::start().await;
    let target = Target::start(|mut stream, _| async move {
        let _ = read_all(&mut stream).await;
    })
    .await;
    let dialer = mesh.proxy.dialer("a1").unwrap();
    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(dialer.dial(&target.addr.to_string()).await.unwrap());
    }
    for (limit, listed) in [(Some(2), 2), (Some(4), 3), (None, 3)] {
        let query = crate::admin_api::StreamsQuery {
            limit,
            ..Default::default()
        };
        let report = mesh.proxy.observer().streams(&query).unwrap();
        assert_eq!((report.fitting, report.streams.len()), (3, listed));
    }
    drop(open);
    mesh.stop().await;
}
