//! HTTP/2 requests without a length, as an HTTP/1 target receives them.

use std::io;

use anyhow::ensure;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_harness::probe::PATIENCE;
use mesh_harness::{Result, web};
use serde_json::Value;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::support::{Websites, site};

type Piece = io::Result<Frame<Bytes>>;
type Upload = StreamBody<BoxStream<'static, Piece>>;

async fn connect(mesh: &Websites) -> Result<(SendRequest<Upload>, JoinSet<hyper::Result<()>>)> {
    let socket = TcpStream::connect(mesh.plain).await?;
    socket.set_nodelay(true)?;
    let (client, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(socket)).await?;
    Ok((client, JoinSet::from_iter([connection])))
}

fn data(text: &str) -> Piece {
    Ok(Frame::data(text.to_owned().into()))
}

async fn read_until(socket: &mut TcpStream, end: &str) -> Result {
    let mut read = Vec::new();
    while !read.to_ascii_lowercase().ends_with(end.as_bytes()) {
        let count = timeout(PATIENCE, socket.read_buf(&mut read)).await??;
        ensure!(count > 0, "{}", String::from_utf8_lossy(&read));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn short_bodies_get_a_length() -> Result {
    let web = web::start().await?;
    let mesh = Websites::serving(&[site("app", web.addr, "")])?;
    let (mut client, _tasks) = connect(&mesh).await?;
    let post = || Request::post(mesh.http("app", "/"));
    for (request, bytes, framing) in [
        (post(), 8, [Some("8"), None]),
        (post(), 0, [Some("0"), None]),
        (post().method("DELETE"), 0, [None, None]),
        (post(), 300_000, [None, Some("chunked")]),
        (
            post().header("expect", "100-continue"),
            8,
            [None, Some("chunked")],
        ),
    ] {
        let half = "x".repeat(bytes / 2);
        let body = StreamBody::new(stream::iter([data(&half), data(&half)]).boxed());
        let response = client.send_request(request.body(body)?).await?;
        let echo: Value = serde_json::from_slice(&response.collect().await?.to_bytes())?;
        let fields = ["content-length", "transfer-encoding"];
        assert_eq!(fields.map(|it| echo["headers"][it][0].as_str()), framing);
        assert_eq!(echo["body_bytes"], bytes);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn streams_and_trailers_stay_chunked() -> Result {
    let target = TcpListener::bind("127.0.0.1:0").await?;
    let mesh = Websites::serving(&[site("app", target.local_addr()?, "")])?;
    let (mut client, _tasks) = connect(&mesh).await?;
    let post = || Request::post(mesh.http("app", "/"));

    let (pieces, mut receiver) = mpsc::channel(1);
    pieces.send(data("first")).await?;
    let body = StreamBody::new(stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed());
    let _response = client.send_request(post().body(body)?);
    let (mut socket, _) = timeout(PATIENCE, target.accept()).await??;
    read_until(&mut socket, "5\r\nfirst\r\n").await?;
    pieces.send(data("second")).await?;
    read_until(&mut socket, "6\r\nsecond\r\n").await?;
    pieces.send(Err(io::Error::other("cut"))).await?;
    let mut rest = Vec::new();
    let _ = timeout(PATIENCE, socket.read_to_end(&mut rest)).await?;
    assert_eq!(rest, b"", "a cut body has no final chunk");

    let mut trailers = HeaderMap::new();
    trailers.insert("x-sum", 7.into());
    let body = StreamBody::new(stream::iter([data("a"), Ok(Frame::trailers(trailers))]).boxed());
    let _response = client.send_request(post().header("trailer", "x-sum").body(body)?);
    let (mut socket, _) = timeout(PATIENCE, target.accept()).await??;
    read_until(&mut socket, "1\r\na\r\n0\r\nx-sum: 7\r\n\r\n").await
}
