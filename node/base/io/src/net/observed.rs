//! A socket that shows its bytes to an observer.

use std::fmt;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{Socket, delegate};

/// Receives the bytes that have passed a socket, once for each read or write. It is dropped with the socket.
pub trait SocketObserver: Send + Unpin + 'static {
    /// `bytes` is empty at the end of the stream.
    fn on_read(&mut self, bytes: &[u8]);

    fn on_write<'a>(&mut self, slices: impl Iterator<Item = &'a [u8]>);
}

/// Returns a socket that passes all bytes unchanged, and shows them to `observer`.
pub fn observe(socket: Box<dyn Socket>, observer: impl SocketObserver) -> Box<dyn Socket> {
    Box::new(ObservedSocket { socket, observer })
}

/// Returns the parts of `bufs` that a vectored write of `written` bytes has taken. None of them is empty.
pub fn written_slices<'a>(
    bufs: &'a [IoSlice<'_>],
    mut written: usize,
) -> impl Iterator<Item = &'a [u8]> {
    let slices = bufs.iter().map(move |buf| {
        let bytes = written.min(buf.len());
        written -= bytes;
        &buf[..bytes]
    });
    slices.filter(|slice| !slice.is_empty())
}

struct ObservedSocket<O> {
    socket: Box<dyn Socket>,
    observer: O,
}

impl<O> fmt::Debug for ObservedSocket<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.socket.fmt(f)
    }
}

impl<O: SocketObserver> Socket for ObservedSocket<O> {
    delegate!(socket: wrapped, set_reset_on_close, peer_addr, rehome);
}

impl<O: SocketObserver> AsyncRead for ObservedSocket<O> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buf))?;
        self.observer.on_read(&buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<O: SocketObserver> AsyncWrite for ObservedSocket<O> {
    delegate!(socket: is_write_vectored, poll_flush, poll_shutdown);

    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, bufs))?;
        self.observer.on_write(written_slices(bufs, written));
        Poll::Ready(Ok(written))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::net::{assert_writes_vectored, pipe};

    /// The bytes that were read, and those that were written.
    #[derive(Clone, Default)]
    struct Transcript(Arc<Mutex<(Vec<u8>, Vec<u8>)>>);

    impl SocketObserver for Transcript {
        fn on_read(&mut self, bytes: &[u8]) {
            self.0.lock().0.extend(bytes);
        }

        fn on_write<'a>(&mut self, slices: impl Iterator<Item = &'a [u8]>) {
            self.0.lock().1.extend(slices.flatten());
        }
    }

    #[tokio::test]
    async fn writes_are_vectored() {
        assert_writes_vectored(|socket| observe(socket, Transcript::default())).await;
    }

    #[tokio::test]
    async fn only_bytes_that_have_passed_are_observed() {
        let (near, mut far) = pipe::pair();
        let transcript = Transcript::default();
        let mut socket = observe(near, transcript.clone()).rehome().unwrap();

        far.write_all(b"new").await.unwrap();
        let mut buffer = *b"old...";
        let mut buffer = ReadBuf::new(&mut buffer);
        buffer.advance(3);
        std::future::poll_fn(|cx| Pin::new(&mut socket).poll_read(cx, &mut buffer))
            .await
            .unwrap();

        // The pipe has no room for all of the second slice.
        let large = vec![7; 1 << 20];
        let slices = [&b"head"[..], &large, b"tail"].map(IoSlice::new);
        let written = socket.write_vectored(&slices).await.unwrap();
        assert!((5..large.len()).contains(&written));
        socket.shutdown().await.unwrap();
        let mut arrived = Vec::new();
        far.read_to_end(&mut arrived).await.unwrap();
        assert_eq!(*transcript.0.lock(), (b"new".to_vec(), arrived));
    }
}
