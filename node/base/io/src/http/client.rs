//! HTTP/1 to a target, over a connected stream.

use std::error::Error;

use bytes::Bytes;
use http_body::Body;
use hyper::client::conn::http1;
use hyper::rt::Executor as _;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::executor::TrackedExecutor;
use super::target_io::{RequestLine, TargetIo};
use crate::log_target;
use crate::tasks::when_woken;

/// The limit of hyper's buffer for a connection, in bytes. The head of a response must fit.
pub(super) const BUFFER_BYTES_MAX: usize = 256 << 10;

/// The maximum number of headers in a response.
const HEADERS_MAX: usize = 256;

/// Receives the time at which a connection has ended, or an error if its task was cut.
pub type Ended = oneshot::Receiver<Instant>;

/// Starts an HTTP/1.1 connection, which ends when the sender and its last response are dropped.
/// hyper first writes what it has buffered, which a target can delay for ever; `cut` drops the stream at once.
///
/// Once the future of a response is dropped, hyper ends the stream in order, even in the middle of a request's body.
/// To prevent that, cancel `cut` before dropping that future.
pub async fn http1<T, B>(
    stream: T,
    executor: &TrackedExecutor,
    cut: CancellationToken,
) -> hyper::Result<(http1::SendRequest<B>, RequestLine, Ended)>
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
        // Old and embedded servers send all three, and browsers accept them. NUL and a bare CR remain errors.
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .handshake(TokioIo::new(io))
        .await?;
    let (running, ended) = oneshot::channel();
    executor.execute(async move {
        let served = tokio::select! {
            biased;
            () = when_woken(cut.cancelled()) => return,
            served = connection.with_upgrades() => served,
        };
        if let Err(error) = served {
            tracing::debug!(target: log_target::HTTP, %error, "a connection to a target failed");
        }
        let _ = running.send(Instant::now());
    });
    Ok((sender, request_line, ended))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::io::ErrorKind;
    use std::time::Duration;

    use futures_util::stream;
    use http::Request;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use socket2::SockRef;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn a_cut_upload_has_no_orderly_end() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let socket = TcpStream::connect(address).await.unwrap();
        // As with a tunnel, only a shutdown ends it in order.
        let linger = Some(Duration::ZERO);
        SockRef::from(&socket).set_linger(linger).unwrap();
        let (mut target, _) = listener.accept().await.unwrap();

        let executor = TrackedExecutor::new(CancellationToken::new());
        let cut = CancellationToken::new();
        let (mut sender, _, ended) = http1(socket, &executor, cut.clone()).await.unwrap();
        let body = StreamBody::new(stream::pending::<Result<Frame<Bytes>, Infallible>>());
        let response = sender.send_request(Request::put("/").body(body).unwrap());
        target.read_u8().await.unwrap();

        cut.cancel();
        drop(response);
        ended.await.unwrap_err();
        let rest = target.read_to_end(&mut Vec::new()).await;
        assert_eq!(rest.unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}
