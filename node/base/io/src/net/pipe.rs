//! Connected sockets in memory.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use mesh_quic::TunnelStream;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio_util::sync::CancellationToken;

use super::{BoxFuture, Socket, delegate};
use crate::forward::{self, ForwardError};

/// The capacity of each direction, in bytes.
const BUFFER_BYTES: usize = 64 << 10;

/// Returns two connected sockets, which half-close and reset like those of TCP.
pub fn pair() -> (Box<dyn Socket>, Box<dyn Socket>) {
    let (one, other) = tokio::io::duplex(BUFFER_BYTES);
    let state = Arc::new(PipeState::default());
    let socket = |stream, side| {
        Box::new(PipeSocket {
            stream,
            side,
            resets: AtomicBool::new(false),
            state: state.clone(),
        })
    };
    (socket(one, 0), socket(other, 1))
}

/// Returns `tunnel` as a socket, and the future that moves its bytes. The future delivers the remaining bytes after the
/// socket is dropped, so run it to its end.
pub fn from_tunnel(
    tunnel: TunnelStream,
) -> (
    Box<dyn Socket>,
    BoxFuture<'static, Result<(), ForwardError>>,
) {
    through(|far| forward::socket(far, tunnel))
}

/// Like [`from_tunnel`], for any function that forwards a socket.
pub fn through<F: Future + Send + 'static>(
    forward: impl FnOnce(Box<dyn Socket>) -> F,
) -> (Box<dyn Socket>, BoxFuture<'static, F::Output>) {
    let (near, far) = pair();
    far.set_reset_on_close(true);
    (near, Box::pin(forward(far)))
}

#[derive(Debug, Default)]
struct PipeState {
    /// Whether each side has ended its direction in order.
    finished: [AtomicBool; 2],
    reset: CancellationToken,
}

impl PipeState {
    fn has_finished(&self, side: usize) -> bool {
        self.finished[side].load(Ordering::Acquire)
    }
}

#[derive(Debug)]
struct PipeSocket {
    stream: DuplexStream,
    /// 0 or 1.
    side: usize,
    resets: AtomicBool,
    state: Arc<PipeState>,
}

impl Drop for PipeSocket {
    fn drop(&mut self) {
        if *self.resets.get_mut() && !(self.state.has_finished(0) && self.state.has_finished(1)) {
            self.state.reset.cancel();
        }
    }
}

impl Socket for PipeSocket {
    fn set_reset_on_close(&self, reset: bool) {
        self.resets.store(reset, Ordering::Relaxed);
    }

    fn peer_addr(&self) -> Option<SocketAddr> {
        None
    }

    fn broken(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.state.reset.clone().cancelled_owned())
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        Ok(self)
    }
}

impl AsyncRead for PipeSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buf.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let is_end = room > 0 && buf.remaining() == room;
        if is_end && self.state.reset.is_cancelled() && !self.state.has_finished(1 - self.side) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PipeSocket {
    delegate!(stream: writes);

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state.finished[self.side].store(true, Ordering::Release);
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::net::assert_writes_vectored;

    #[tokio::test]
    async fn writes_are_vectored() {
        assert_writes_vectored(|socket| socket).await;
    }

    #[tokio::test]
    async fn written_bytes_arrive_before_the_end_or_the_reset() {
        for (resets, finishes, is_whole) in [
            (false, false, true),
            (true, false, false),
            (true, true, true),
        ] {
            let (mut one, mut other) = pair();
            one.set_reset_on_close(resets);
            one.write_all(b"last").await.unwrap();
            if finishes {
                one.shutdown().await.unwrap();
            }
            drop(one);
            let mut read = Vec::new();
            assert_eq!(other.read_to_end(&mut read).await.is_ok(), is_whole);
            assert_eq!(read, b"last");
            assert_eq!(other.broken().now_or_never().is_some(), resets);
        }
    }
}
