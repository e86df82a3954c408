//! Forwarding of request and response heads.

use http_body_util::{BodyExt as _, StreamBody};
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

/// Some devices send such lines, and browsers ignore them.
#[tokio::test]
async fn invalid_header_lines_of_a_response_are_dropped() {
    let mesh = Mesh::start().await;
    let target = Target::start(|mut stream, _| async move {
        read_until(&mut stream, "\r\n\r\n").await;
        let answer = "HTTP/1.1 200 OK\r\nodd=1\r\nX odd: 2\r\nContent-Length: 2\r\n\r\nok";
        stream.write_all(answer.as_bytes()).await.unwrap();
    })
    .await;
    let request = format!(
        "GET /client/a1/http/{}/ HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n",
        target.addr, mesh.ingress
    );
    let mut stream = mesh.connect().await;
    stream.write_all(request.as_bytes()).await.unwrap();
    let answer = read_all(&mut stream).await.unwrap();
    assert!(answer.ends_with("\r\n\r\nok"), "{answer}");
    assert!(!answer.contains("odd"), "{answer}");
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
async fn http2_to_the_ingress() {
    let mesh = Mesh::start().await;
    let target = Target::start(|mut stream, _| async move {
        loop {
            let request = read_until(&mut stream, "\r\n\r\n").await;
            if request.starts_with("POST") {
                read_until(&mut stream, "hi").await;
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
