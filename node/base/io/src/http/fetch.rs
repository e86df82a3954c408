//! Sends one HTTP/1.1 request over a stream.

use std::io;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;

use crate::net::{BoxFuture, ByteStream};
use crate::tasks::Tasks;

/// The largest response that is read into memory, in bytes.
pub(crate) const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Sends a request. The body of the response can be read until the returned task is dropped.
pub fn send(
    stream: impl ByteStream + 'static,
    request: Request<Full<Bytes>>,
) -> BoxFuture<'static, io::Result<(Response<Incoming>, Tasks)>> {
    send_boxed(Box::new(stream), request)
}

fn send_boxed(
    stream: Box<dyn ByteStream>,
    request: Request<Full<Bytes>>,
) -> BoxFuture<'static, io::Result<(Response<Incoming>, Tasks)>> {
    Box::pin(async move {
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut client, connection) = handshake.await.map_err(io::Error::other)?;
        let mut task = Tasks::new("HTTP connection");
        // The response and its body return the errors of the connection.
        task.spawn(async { drop(connection.with_upgrades().await) });
        let response = client.send_request(request).await;
        Ok((response.map_err(io::Error::other)?, task))
    })
}

/// Reads a body of at most `bytes_max` bytes.
pub async fn read_body(response: Response<Incoming>, bytes_max: usize) -> io::Result<Bytes> {
    let body = Limited::new(response.into_body(), bytes_max)
        .collect()
        .await;
    Ok(body.map_err(io::Error::other)?.to_bytes())
}

/// Sends a request, and returns the status and the body of its response.
pub async fn exchange(
    stream: impl ByteStream + 'static,
    request: Request<Full<Bytes>>,
) -> anyhow::Result<(StatusCode, Bytes)> {
    let (response, _connection) = send(stream, request).await?;
    Ok((
        response.status(),
        read_body(response, RESPONSE_BYTES_MAX).await?,
    ))
}
