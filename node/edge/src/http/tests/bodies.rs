//! Forwarding of bodies and trailers.

use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;

use super::*;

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

/// One that names the client is removed.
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
            "POST TARGET/ HTTP/1.1\r\nHOST\r\nTE: trailers\r\nTrailer: X-Sum, X-Real-IP\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n1\r\na\r\n0\r\nX-Sum: 1\r\nX-Real-IP: 192.0.2.1\r\n\r\n",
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

    let (_reserved, gone) = closed_port();
    let answer = mesh.fetch(gone, head).await;
    assert!(
        answer.starts_with("HTTP/1.1 502"),
        "the body must not be requested: {answer}"
    );
    assert!(answer.contains("X-Mesh-Error: refused\r\n"), "{answer}");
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
