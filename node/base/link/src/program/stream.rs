//! The stream that an embedding program holds.

use std::fmt;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use hyper_util::client::legacy::connect::{Connected, Connection};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection through the mesh, dialled or accepted. Both directions end separately, as those of TCP do.
///
/// **Call `shutdown()` when you have finished sending.** A stream that is dropped without that call is reset, and data
/// that the other side has not read is lost, even after `flush()`. A partial message thus never looks complete.
///
/// It counts as open, and delays a shutdown of its node, until it is dropped. If its right is taken away, reads and
/// writes fail.
pub struct Stream {
    state: Arc<Mutex<StreamState>>,
    is_single_use: bool,
}

trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// No task of the node drives this stream, so a [`StreamCutter`] needs access to it, and must wake the program's tasks.
struct StreamState {
    /// The error is the reason for which the stream was cut.
    transport: Result<Box<dyn Transport>, String>,
    /// The last tasks that have waited, by [`Direction`].
    wakers: [Waker; 2],
}

#[derive(Clone, Copy)]
enum Direction {
    Read,
    Write,
}

impl Stream {
    /// `transport` must reset itself if it is dropped before its end. With `is_single_use`, an HTTP client does not keep
    /// the stream in its pool.
    #[doc(hidden)]
    pub fn new(
        transport: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        is_single_use: bool,
    ) -> Self {
        let state = StreamState {
            transport: Ok(Box::new(transport)),
            wakers: [Waker::noop().clone(), Waker::noop().clone()],
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            is_single_use,
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn cutter(&self) -> StreamCutter {
        StreamCutter(Arc::downgrade(&self.state))
    }

    fn poll<T>(
        &self,
        direction: Direction,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut dyn Transport>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let mut state = self.state.lock();
        let polled = match &mut state.transport {
            Ok(transport) => poll(Pin::new(&mut **transport), cx),
            Err(why) => Poll::Ready(Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("the stream is no longer allowed: {why}"),
            ))),
        };
        if polled.is_pending() {
            state.wakers[direction as usize].clone_from(cx.waker());
        }
        polled
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").finish_non_exhaustive()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll(Direction::Read, cx, |io, cx| io.poll_read(cx, buf))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll(Direction::Write, cx, |io, cx| io.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll(Direction::Write, cx, |io, cx| {
            io.poll_write_vectored(cx, bufs)
        })
    }

    fn is_write_vectored(&self) -> bool {
        let state = self.state.lock();
        let transport = state.transport.as_ref();
        transport.is_ok_and(|io| io.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(Direction::Write, cx, |io, cx| io.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(Direction::Write, cx, |io, cx| io.poll_shutdown(cx))
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        let connected = Connected::new();
        // An agent that is leaving would wait for this stream while it is idle in the pool.
        if self.is_single_use {
            connected.poison();
        }
        connected
    }
}

/// Ends a [`Stream`] from outside, also one that the program does not poll. It does not keep the stream open.
#[derive(Debug)]
pub struct StreamCutter(Weak<Mutex<StreamState>>);

impl StreamCutter {
    /// Resets the stream. The program receives `why` at its next read or write.
    pub fn cut(&self, why: &str) {
        let Some(state) = self.0.upgrade() else {
            return;
        };
        let mut state = state.lock();
        let transport = std::mem::replace(&mut state.transport, Err(why.to_owned()));
        let wakers = state.wakers.clone();
        drop(state);
        drop(transport);
        for waker in wakers {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_io::net::assert_writes_vectored;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn writes_are_vectored() {
        assert_writes_vectored(|socket| Stream::new(socket, false)).await;
    }

    #[tokio::test]
    async fn a_cut_wakes_the_reader_and_the_writer_in_their_tasks() {
        let (near, _far) = tokio::io::duplex(1);
        let stream = Stream::new(near, false);
        let cutter = stream.cutter();
        let (mut reader, mut writer) = tokio::io::split(stream);
        let read = tokio::spawn(async move { reader.read_u8().await.map(drop) });
        let write = tokio::spawn(async move { writer.write_all(b"ab").await });
        tokio::task::yield_now().await;
        cutter.cut("removed");
        for task in [read, write] {
            let error = task.await.unwrap().unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
            assert!(error.to_string().ends_with("removed"));
        }
    }
}
