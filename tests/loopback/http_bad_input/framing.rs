//! Messages that two HTTP implementations could interpret differently.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http::{Request, Version};
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_harness::{Result, http as client, probe, web};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::http_bad_input::support::{Target, begin, pair, path};

const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// An ambiguous request is answered with 400 and not forwarded, and the connection is closed.
#[tokio::test]
async fn ambiguous_requests_are_refused() -> Result {
    let (pair, ingress) = pair().await?;
    let target = Target::start(OK).await?;
    let path = path(target.service.addr, "/in");
    let smuggled = "GET /smuggled HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let cases: Vec<(&str, Vec<u8>)> = [
        ("two lengths", format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\nContent-Length: 44\r\n\r\n{smuggled}")),
        ("a list of lengths", format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0, 44\r\n\r\n{smuggled}")),
        ("a signed length", format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: +5\r\n\r\nhello{smuggled}")),
        ("a negative length", format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: -1\r\n\r\n{smuggled}")),
        ("a hexadecimal length", format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0x0\r\n\r\n{smuggled}")),
        ("an endless length", format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999999999999999999\r\n\r\n{smuggled}")),
        ("an unknown coding", format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: xchunked\r\n\r\n0\r\n\r\n{smuggled}")),
        ("chunks and then another coding", format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked, identity\r\n\r\n0\r\n\r\n{smuggled}")),
        ("a coding in HTTP/1.0", format!("POST {path} HTTP/1.0\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n{smuggled}")),
        ("a space in a name", format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length : 44\r\n\r\n{smuggled}")),
        ("a folded line", format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nX-A: b\r\n c: d\r\n\r\n")),
        ("a bare CR", format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nX-A: b\rX-B: c\r\n\r\n")),
        ("a NUL in a value", format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nX-A: b\0c\r\n\r\n")),
        ("a NUL in a name", format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nX-\0: b\r\n\r\n")),
        ("a line without a colon", format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nX-A\r\n\r\n")),
        ("a control character in the path", format!("GET {path}\u{1}x HTTP/1.1\r\nHost: localhost\r\n\r\n")),
        ("no host", format!("GET {path} HTTP/1.1\r\n\r\n")),
        ("two hosts", format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nHost: localhost\r\n\r\n")),
        ("a URI without a host", format!("GET http:{path} HTTP/1.1\r\nHost: localhost\r\n\r\n")),
        ("a version that is none", format!("GET {path} HTTP/9.9\r\nHost: localhost\r\n\r\n")),
        ("no version", format!("GET {path}\r\n\r\n")),
        ("noise", "\u{16}\u{3}\u{1}\0\u{7f}not HTTP at all\r\n\r\n".to_owned()),
    ]
    .into_iter()
    .map(|(what, text)| (what, text.into_bytes()))
    .collect();
    for (what, mut request) in cases {
        // These two do not end the connection, so the request must ask for that.
        let keeps_connection = ["no host", "two hosts"].contains(&what);
        if keeps_connection {
            let text =
                String::from_utf8(request)?.replace("\r\n\r\n", "\r\nConnection: close\r\n\r\n");
            request = text.into_bytes();
        }
        let answer = client::raw(ingress, &request).await.context(what)?;
        ensure!(answer.starts_with("HTTP/1.1 400 "), "{what}: {answer}");
        ensure!(
            answer.matches("HTTP/1.1 ").count() == 1,
            "{what}: more than one answer: {answer}"
        );
    }
    ensure!(
        target.received().is_empty(),
        "the target received {}",
        target.received()
    );
    ensure!(target.service.accepted() == 0);
    // Servers accept a whole URI in the request line (RFC 9112, section 3.2.2).
    let whole = format!(
        "GET http://localhost{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    );
    let answer = client::raw(ingress, whole.as_bytes()).await?;
    ensure!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    pair.stop().await;
    Ok(())
}

/// With a length and chunks, the chunks count (RFC 9112, section 6.3). The length is not forwarded, and the rest is not
/// taken for another request.
#[tokio::test]
async fn a_length_beside_chunks_smuggles_nothing() -> Result {
    let (pair, ingress) = pair().await?;
    for (what, codings) in [
        (
            "length first",
            "Content-Length: 4\r\nTransfer-Encoding: chunked\r\n",
        ),
        (
            "chunks first",
            "Transfer-Encoding: chunked\r\nContent-Length: 4\r\n",
        ),
        (
            "odd case",
            "content-LENGTH: 4\r\ntransfer-ENCODING: Chunked\r\n",
        ),
        (
            "named as of the connection",
            "Content-Length: 4\r\nTransfer-Encoding: chunked\r\nConnection: close, transfer-encoding, content-length\r\n",
        ),
        (
            "length named as of the connection",
            "Content-Length: 5\r\nConnection: content-length\r\n",
        ),
    ] {
        let target = Target::start(OK).await?;
        let path = path(target.service.addr, "/in");
        let body = if codings.contains("hunked") {
            "5\r\nhello\r\n0\r\n\r\n"
        } else {
            "hello"
        };
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: localhost\r\n{codings}\r\n{body}GET /smuggled HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        );
        let answer = client::raw(ingress, request.as_bytes())
            .await
            .context(what)?;
        let refused = answer.starts_with("HTTP/1.1 400 ") && target.received().is_empty();
        // `/smuggled`, if it is read at all, is a request to the ingress, which serves no such path.
        ensure!(
            refused || answer.starts_with("HTTP/1.1 200 "),
            "{what}: {answer}"
        );
        ensure!(
            answer.matches("HTTP/1.1 200 ").count() <= 1,
            "{what}: {answer}"
        );
        let received = target.received().to_ascii_lowercase();
        ensure!(
            !received.contains("smuggled"),
            "{what}: the target received {received}"
        );
        if !refused {
            let lengths = received.matches("content-length:").count();
            let codings = received.matches("transfer-encoding:").count();
            ensure!(
                lengths + codings == 1 && received.contains("hello"),
                "{what}: {received}"
            );
        }
    }
    pair.stop().await;
    Ok(())
}

/// Heads that are too large are rejected, and their connections are closed.
#[tokio::test]
async fn endless_heads_are_refused() -> Result {
    let (pair, ingress) = pair().await?;
    let target = Target::start(OK).await?;
    let path = path(target.service.addr, "/in");
    let big = "x".repeat(1 << 20);
    let many: String = (0..1000).map(|index| format!("X-{index}: y\r\n")).collect();
    for (what, request) in [
        (
            "a value of 1 MiB",
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nX-A: {big}\r\n\r\n"),
        ),
        (
            "a name of 1 MiB",
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nX-{big}: a\r\n\r\n"),
        ),
        (
            "a path of 1 MiB",
            format!("GET {path}/{big} HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        ),
        (
            "a method of 1 MiB",
            format!("{big} {path} HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        ),
        (
            "1000 fields",
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{many}\r\n"),
        ),
    ] {
        let answer = client::raw(ingress, request.as_bytes())
            .await
            .context(what)?;
        let status = answer.get(9..12).unwrap_or_default();
        ensure!(
            ["400", "414", "431"].contains(&status),
            "{what}: {}",
            answer.lines().next().unwrap_or("")
        );
    }
    // The client sends an endless head and reads nothing, until the connection is closed.
    let head = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n");
    let mut stream = begin(ingress, head.as_bytes()).await?;
    let line = [b"X-A: ", &[b'x'; 8000][..], b"\r\n"].concat();
    let cut_off = async { while stream.write_all(&line).await.is_ok() {} };
    tokio::time::timeout(probe::PATIENCE, cut_off)
        .await
        .context("an endless head is still accepted")?;
    ensure!(target.received().is_empty());
    let answer = client::get(ingress, &path).await?;
    ensure!(answer.status == 200);
    pair.stop().await;
    Ok(())
}

/// Request targets that are not paths.
#[tokio::test]
async fn other_forms_of_request_targets() -> Result {
    let (pair, ingress) = pair().await?;
    let target = Target::start(OK).await?;
    for (request, status, part) in [
        (
            format!(
                "CONNECT {} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
                target.service.addr
            ),
            "405",
            "does not accept CONNECT",
        ),
        (
            "OPTIONS * HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".into(),
            "404",
            "nothing is served here",
        ),
        (
            format!(
                "GET http://{}/ HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
                target.service.addr
            ),
            "404",
            "nothing is served here",
        ),
    ] {
        let answer = client::raw(ingress, request.as_bytes()).await?;
        ensure!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")) && answer.contains(part),
            "{request}: {answer}"
        );
        ensure!(
            answer.contains("/client/<agent>/<http or https>/<host:port>/<path>"),
            "{answer}"
        );
    }
    ensure!(target.service.accepted() == 0);
    pair.stop().await;
    Ok(())
}

/// Invalid data after the HTTP/2 preface ends the connection, and valid HTTP/2 is served.
#[tokio::test]
async fn http2_garbage_ends() -> Result {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let (pair, ingress) = pair().await?;
    let echo = web::start().await?;
    // Settings, followed by an invalid frame: one of 16 MiB, HEADERS that are not HPACK, DATA on stream 0, or a frame
    // for an idle stream.
    let settings = b"\0\0\0\x04\0\0\0\0\0";
    for (what, bytes) in [
        ("noise", &[0xff; 500][..]),
        ("HTTP/1.1", b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        (
            "a frame of 16 MiB",
            &[settings, &b"\xff\xff\xff\x00\0\0\0\0\x01"[..]].concat(),
        ),
        (
            "no HPACK",
            &[settings, &b"\0\0\x04\x01\x05\0\0\0\x01\xff\xff\xff\xff"[..]].concat(),
        ),
        (
            "data on stream 0",
            &[settings, &b"\0\0\x01\x00\x01\0\0\0\0x"[..]].concat(),
        ),
        (
            "an idle stream",
            &[settings, &b"\0\0\x04\x08\0\0\0\0\x07\0\0\0\x01"[..]].concat(),
        ),
    ] {
        let mut stream = begin(ingress, &[PREFACE, bytes].concat()).await?;
        let mut answer = Vec::new();
        // The connection may end with or without an error.
        let _ = stream.read_to_end(&mut answer).await;
        let text = String::from_utf8_lossy(&answer);
        ensure!(!text.contains("HTTP/1.1 200"), "{what}: {text}");
    }
    // Half of the preface, followed by the end of the stream.
    let mut stream = begin(ingress, &PREFACE[..10]).await?;
    stream.shutdown().await?;
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    ensure!(!String::from_utf8_lossy(&answer).contains(" 200 "));

    let stream = TcpStream::connect(ingress).await?;
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let connection = tokio::spawn(connection);
    let uri = format!("http://{ingress}{}", path(echo.addr, "/two"));
    let request = Request::get(uri)
        .version(Version::HTTP_2)
        .body(Full::<Bytes>::default())?;
    let answer = sender.send_request(request).await?;
    ensure!(answer.status() == 200);
    let reported: serde_json::Value =
        serde_json::from_slice(&answer.into_body().collect().await?.to_bytes())?;
    ensure!(
        reported["path"] == "/two" && reported["headers"]["via"][0] == "2 mesh",
        "{reported}"
    );
    drop(sender);
    connection.await??;
    pair.stop().await;
    Ok(())
}

/// As `printf … | nc -N` does.
#[tokio::test]
async fn each_request_before_a_half_close_is_answered() -> Result {
    let (pair, ingress) = pair().await?;
    let echo = web::start().await?;
    let path = path(echo.addr, "/");
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    for count in 1..=3 {
        let mut stream = TcpStream::connect(ingress).await?;
        stream.write_all(request.repeat(count).as_bytes()).await?;
        stream.shutdown().await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        ensure!(answer.matches("HTTP/1.1 200 ").count() == count, "{answer}");
    }
    pair.stop().await;
    Ok(())
}

/// The client is still sending when the response ends the connection.
#[tokio::test]
async fn a_declined_upgrade_ends_without_a_reset() -> Result {
    const CODED: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\nTransfer-Encoding: gzip\r\n\r\nraw";
    let (pair, ingress) = pair().await?;
    for (answer, status) in [(OK, "200"), (CODED, "502")] {
        let target = Target::start(answer).await?;
        let path = path(target.service.addr, "/");
        let mut stream = TcpStream::connect(ingress).await?;
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade, close\r\nUpgrade: websocket\r\n\r\n{}",
            "x".repeat(100_000)
        );
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        ensure!(response.split(' ').nth(1) == Some(status), "{response}");
        ensure!(!response.ends_with("raw"), "{response}");
    }
    pair.stop().await;
    Ok(())
}

/// Pipelined requests are answered in order.
#[tokio::test]
async fn pipelined_requests_keep_their_order() -> Result {
    let (pair, ingress) = pair().await?;
    let echo = web::start().await?;
    let mut all = String::new();
    for index in 0..5 {
        all.push_str(&format!(
            "POST {} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {index}\r\n\r\n{}",
            path(echo.addr, &format!("/nr-{index}")),
            "x".repeat(index)
        ));
    }
    all.push_str("GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    let answer = client::raw(ingress, all.as_bytes()).await?;
    let places: Vec<_> = (0..5)
        .map(|index| answer.find(&format!("/nr-{index}\"")))
        .collect();
    ensure!(
        places.iter().all(Option::is_some) && places.is_sorted(),
        "{places:?}: {answer}"
    );
    ensure!(
        answer.matches("HTTP/1.1 200 ").count() == 5
            && answer.matches("HTTP/1.1 404 ").count() == 1
    );
    pair.stop().await;
    Ok(())
}
