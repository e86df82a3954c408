//! Takes the sockets back from hyper after a request for an upgrade.

use std::io;

use bytes::Bytes;
use http::{Method, Request, StatusCode, Version};
use http_body::Body;
use hyper::upgrade::{OnUpgrade, Parts};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use super::connection::{ConnectionState, UserIo};
use super::target_io::TargetIo;

/// Rejects an HTTP/1 `CONNECT` that announces a body, because hyper consumes the first bytes of its tunnel as that body.
pub fn check_connect(request: &Request<impl Body>) -> Result<(), &'static str> {
    if request.method() == Method::CONNECT
        && request.version() < Version::HTTP_2
        && !request.body().is_end_stream()
    {
        return Err(
            "CONNECT has no body: remove Content-Length and Transfer-Encoding, or send it on a new connection",
        );
    }
    Ok(())
}

/// Whether raw bytes follow a response with this status.
pub(super) fn is_accepted(is_connect: bool, status: StatusCode) -> bool {
    status == StatusCode::SWITCHING_PROTOCOLS || (is_connect && status.is_success())
}

/// Returns the stream to a target, and the bytes that hyper has read beyond the head of the response.
pub async fn target_stream<T: AsyncRead + AsyncWrite + Unpin + 'static>(
    upgrade: OnUpgrade,
) -> io::Result<(T, Bytes)> {
    let parts = parts::<TargetIo<T>>(upgrade).await?;
    Ok((parts.io.into_inner().transport, parts.read_buf))
}

/// Returns the socket of a user, which sends `write_first` before other data.
pub async fn user_socket(
    upgrade: OnUpgrade,
    state: &ConnectionState,
    write_first: Bytes,
) -> io::Result<UserIo> {
    let parts = parts::<UserIo>(upgrade).await?;
    state.upgraded();
    let mut socket = parts.io.into_inner();
    // Copied, so that hyper's buffer is released.
    socket.after_upgrade(Bytes::copy_from_slice(&parts.read_buf), write_first);
    Ok(socket)
}

async fn parts<T: AsyncRead + AsyncWrite + Unpin + 'static>(
    upgrade: OnUpgrade,
) -> io::Result<Parts<TokioIo<T>>> {
    let upgraded = upgrade.await.map_err(io::Error::other)?;
    upgraded
        .downcast()
        .map_err(|_| io::Error::other("hyper returned a stream of another type"))
}
