//! The stream that an embedding program holds.

use std::fmt;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use hyper_util::client::legacy::connect::{Connected, Connection};
use mesh_io::net::BoxFuture;
use mesh_proto::close::ResetCode;
use mesh_quic::TunnelStream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::lingering::{LINGER_MAX, LingeringStreams};

/// A connection through the mesh, dialled or accepted. Both directions end separately, as those of TCP do.
///
/// **Call `shutdown()` when you have finished sending.** A stream that is dropped without that call is reset, and data
/// that the other side has not read is lost, even after `flush()`. A partial message thus never looks complete.
///
/// After `shutdown()` you may drop it, and its node delivers the rest. **Shut the node down before the process exits**,
/// because that waits for the delivery.
///
/// It counts as open, and delays a shutdown of its node, until it is dropped and that delivery has ended. If its right
/// is taken away, reads and writes fail.
pub struct Stream {
    state: Arc<Mutex<StreamState>>,
    is_single_use: bool,
    /// The owner and the runtime of the task that keeps a dialled stream after its drop.
    lingering: Option<(Weak<LingeringStreams>, Handle)>,
}

/// The connection inside a [`Stream`]. It must reset itself if it is dropped before its end.
pub trait StreamTransport: AsyncRead + AsyncWrite + Send + Unpin {
    /// Returns `None` for a socket or a pipe, which delivers the rest by itself after a shutdown and a drop.
    fn tunnel(&mut self) -> Option<&mut TunnelStream>;
}

impl StreamTransport for TunnelStream {
    fn tunnel(&mut self) -> Option<&mut TunnelStream> {
        Some(self)
    }
}

/// No task of the node drives this stream, so a [`StreamCutter`] needs access to it, and must wake the program's tasks.
struct StreamState {
    /// The error is the reason for which the stream was cut.
    transport: Result<Box<dyn StreamTransport>, String>,
    /// The last tasks that have waited, by [`Direction`].
    wakers: [Waker; 2],
}

impl StreamState {
    fn tunnel(&mut self) -> Option<&mut TunnelStream> {
        self.transport.as_mut().ok()?.tunnel()
    }
}

#[derive(Clone, Copy)]
enum Direction {
    Read,
    Write,
}

impl Stream {
    /// With `is_single_use`, an HTTP client does not keep the stream in its pool.
    #[doc(hidden)]
    pub fn new(transport: impl StreamTransport + 'static, is_single_use: bool) -> Self {
        let state = StreamState {
            transport: Ok(Box::new(transport)),
            wakers: [Waker::noop().clone(), Waker::noop().clone()],
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            is_single_use,
            lingering: None,
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn cutter(&self) -> StreamCutter {
        StreamCutter(Arc::downgrade(&self.state))
    }

    /// Lets the stream linger on the caller's runtime if it is dropped after `shutdown()`.
    pub(super) fn linger_in(&mut self, owner: Weak<LingeringStreams>) {
        self.lingering = Some((owner, Handle::current()));
    }

    /// For a tunnel that was shut down, returns a future that completes when the next node has received all bytes.
    fn acknowledged(&self) -> Option<BoxFuture<'static, ()>> {
        let mut state = self.state.lock();
        let send = &state.tunnel()?.send;
        if !send.is_finished() {
            return None;
        }
        Some(Box::pin(send.stopped()))
    }

    /// Keeps the stream until the other side ends its direction. As with TCP, a byte that the program will never read
    /// breaks it off, so that an abandoned download stops.
    async fn linger(mut self, acknowledged: BoxFuture<'static, ()>) {
        let ended = async {
            acknowledged.await;
            self.read(&mut [0]).await
        };
        let _ = timeout(LINGER_MAX, ended).await;
        // Only after this code do the other nodes still deliver the bytes that they have received.
        if let Some(tunnel) = self.state.lock().tunnel() {
            tunnel.recv.stop(ResetCode::SocketFailed);
        }
    }

    fn poll<T>(
        &self,
        direction: Direction,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut dyn StreamTransport>, &mut Context<'_>) -> Poll<io::Result<T>>,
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

impl Drop for Stream {
    fn drop(&mut self) {
        if let Some((owner, runtime)) = self.lingering.take()
            && let Some(acknowledged) = self.acknowledged()
            && let Some(owner) = owner.upgrade()
        {
            // The state is shared, so a `StreamCutter` still reaches the stream.
            let kept = Self {
                state: self.state.clone(),
                is_single_use: self.is_single_use,
                lingering: None,
            };
            owner.spawn(kept.linger(acknowledged), &runtime);
        }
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
    use mesh_io::net::{Socket, assert_writes_vectored};
    use tokio::io::{AsyncWriteExt as _, DuplexStream};

    use super::*;

    impl StreamTransport for Box<dyn Socket> {
        fn tunnel(&mut self) -> Option<&mut TunnelStream> {
            None
        }
    }

    impl StreamTransport for DuplexStream {
        fn tunnel(&mut self) -> Option<&mut TunnelStream> {
            None
        }
    }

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
