//! The tap's socket to the application.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use mesh_io::net::{Socket, delegate};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;

/// The most bytes of one read. Buffers grow with the reads, and those of a slow client count against the pod's memory.
const READ_BYTES_MAX: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct ApplicationSocket {
    pub(super) socket: Box<dyn Socket>,
    /// Cancelled when the application closes the connection before the tap does.
    pub(super) closed: Option<CancellationToken>,
}

impl AsyncRead for ApplicationSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buf.remaining().min(READ_BYTES_MAX);
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(room));
        let result = ready!(Pin::new(&mut self.socket).poll_read(cx, &mut part));
        let length = part.filled().len();
        if let Some(closed) = self.closed.take_if(|_| length == 0 && room > 0) {
            closed.cancel();
        }
        buf.advance(length);
        Poll::Ready(result)
    }
}

impl AsyncWrite for ApplicationSocket {
    delegate!(socket: writes, poll_flush);

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.closed = None;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

impl Socket for ApplicationSocket {
    delegate!(socket: wrapped, set_reset_on_close, peer_addr);

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        Ok(self)
    }
}
