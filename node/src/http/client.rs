//! HTTP/1 and HTTP/2 to a target, over a connected stream.

use std::error::Error;

use bytes::Bytes;
use http_body::Body;
use hyper::client::conn::{http1, http2};
use hyper::rt::Executor as _;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio_util::io::InspectReader;

use super::executor::TrackedExecutor;
use super::target_io::{RequestLine, TargetIo};
use super::{HTTP2_HEADER_BYTES_MAX, HTTP2_SEND_BUFFER_BYTES_MAX, HTTP2_STREAM_WINDOW_BYTES};

/// The limit of hyper's buffer for a connection, in bytes. The head of a response must fit.
const BUFFER_BYTES_MAX: usize = 256 << 10;

/// The maximum number of header fields in a response.
const HEADERS_MAX: usize = 256;

/// The maximum number of concurrent requests on an HTTP/2 connection, which the caller must observe. The connection's
/// window covers all of them, so that users who do not read cannot block the others.
pub(crate) const HTTP2_REQUESTS_MAX: u32 = 100;

/// The type of a SETTINGS frame, with which a server must begin (RFC 9113, section 3.4).
const SETTINGS_FRAME: u8 = 4;

/// The position of the type in a frame, in bytes.
const FRAME_TYPE_OFFSET: usize = 3;

/// Starts an HTTP/1.1 connection, which ends when the sender and its last response are dropped.
pub(crate) async fn http1<T, B>(
    stream: T,
    executor: &TrackedExecutor,
) -> hyper::Result<(http1::SendRequest<B>, RequestLine)>
where
    T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    B: Body<Data = Bytes, Error: Error + Send + Sync> + Send + 'static,
{
    let io = TargetIo::new(stream);
    let request_line = io.request_line.clone();
    let (sender, connection) = http1::Builder::new()
        .max_buf_size(BUFFER_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .preserve_header_case(true)
        .title_case_headers(true)
        // Old and embedded servers send both.
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .handshake(TokioIo::new(io))
        .await?;
    executor.execute(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "a connection to a target failed");
        }
    });
    Ok((sender, request_line))
}

/// Starts an HTTP/2 connection, and waits for the target's first frame. Returns `None` if the target sends other data
/// or closes the connection.
pub(crate) async fn http2<T, B>(
    stream: T,
    executor: &TrackedExecutor,
) -> Option<http2::SendRequest<B>>
where
    T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    B: Body<Data = Bytes, Error: Error + Send + Sync> + Send + Unpin + 'static,
{
    // hyper's handshake only writes, so it succeeds with any target.
    let (report, first_frame) = oneshot::channel();
    let (mut report, mut offset) = (Some(report), FRAME_TYPE_OFFSET);
    let io = InspectReader::new(TargetIo::new(stream), move |read: &[u8]| {
        if let Some(frame_type) = read.get(offset)
            && let Some(report) = report.take()
        {
            let _ = report.send(*frame_type);
        }
        offset = offset.saturating_sub(read.len());
    });
    // No pings, because gRPC servers close connections with too many of them.
    let (sender, connection) = http2::Builder::new(executor.clone())
        .max_header_list_size(HTTP2_HEADER_BYTES_MAX)
        .initial_stream_window_size(HTTP2_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_STREAM_WINDOW_BYTES * HTTP2_REQUESTS_MAX)
        .max_send_buf_size(HTTP2_SEND_BUFFER_BYTES_MAX)
        .handshake(TokioIo::new(io))
        .await
        .ok()?;
    executor.execute(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "a connection to a target failed");
        }
    });
    (first_frame.await == Ok(SETTINGS_FRAME)).then_some(sender)
}
