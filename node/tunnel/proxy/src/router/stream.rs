//! The result of a dial: a stream through the mesh, or a socket of this proxy.
//!
//! The router returns a [`Stream`], and its caller copies the client's bytes to and from it. Both kinds count their
//! bytes in a [`StreamMeter`], whose end also writes the dial to the access log. The child modules deal with streams
//! that are open, and with the limit on their number:
//!
//! - [`open`] lists the open streams, and counts their traffic.
//! - [`route`] knows the path of a stream, and how long data takes on it.
//! - [`waits`] counts the dials that wait for a free QUIC stream.
//! - [`room`] closes a stream of a client address that holds most of a site's streams, so that others can connect.

pub(crate) mod open;
pub(crate) mod room;
pub(super) mod route;
pub(super) mod waits;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use mesh_io::net::{ResetOnDrop, Socket, delegate};
use mesh_link::observe::metrics::StreamMeter;
use mesh_link::quic::TunnelStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection to a target. It is reset if dropped before [`AsyncWrite::poll_shutdown`] has completed.
#[derive(Debug)]
pub enum Stream {
    /// A stream through an agent or another cluster.
    Tunnel(TunnelStream),
    /// A socket of this proxy.
    Direct(DirectStream),
}

/// A socket that this proxy has connected itself, counted as streams are.
#[derive(Debug)]
pub struct DirectStream {
    socket: Box<dyn Socket>,
    meter: Arc<StreamMeter>,
}

impl DirectStream {
    pub(crate) fn new(socket: Box<dyn Socket>, meter: Arc<StreamMeter>) -> Self {
        // Any end before an orderly shutdown is a failure, which the target must see as a reset. `poll_shutdown` turns
        // this off again.
        socket.set_reset_on_close(true);
        Self { socket, meter }
    }
}

impl Stream {
    /// The byte counters of the stream.
    #[doc(hidden)]
    pub fn meter(&self) -> &Arc<StreamMeter> {
        match self {
            Self::Tunnel(stream) => stream.meter(),
            Self::Direct(stream) => &stream.meter,
        }
    }

    /// The address of the target, if this proxy has connected to it itself.
    pub(crate) fn direct_peer(&self) -> Option<SocketAddr> {
        match self {
            Self::Tunnel(_) => None,
            Self::Direct(stream) => stream.socket.peer_addr(),
        }
    }

    /// Keeps the HTTP ingress from pooling the stream after its first HTTP request. The router sets this if the agent
    /// may be about to leave: such an agent waits for its streams to end, so an idle one would delay it.
    pub(crate) fn set_single_use(&mut self) {
        if let Self::Tunnel(stream) = self {
            stream.single_use = true;
        }
    }

    /// Whether the stream must be closed after its first request, and not be pooled.
    #[doc(hidden)]
    pub fn is_single_use(&self) -> bool {
        match self {
            Self::Tunnel(stream) => stream.single_use,
            Self::Direct(_) => false,
        }
    }
}

impl AsyncRead for DirectStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        ready!(Pin::new(&mut *this.socket).poll_read(cx, buf))?;
        this.meter.add_received(buf.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for DirectStream {
    delegate!(socket: is_write_vectored, poll_flush);

    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut *this.socket).poll_write(cx, buf))?;
        this.meter.add_sent(written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut *this.socket).poll_write_vectored(cx, bufs))?;
        this.meter.add_sent(written);
        Poll::Ready(Ok(written))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(Pin::new(&mut *this.socket).poll_shutdown(cx))?;
        this.socket.set_reset_on_close(false);
        Poll::Ready(Ok(()))
    }
}

impl Socket for DirectStream {
    // The inner socket serves these methods. `rehome` moves a socket to the runtime of the calling thread.
    delegate!(socket: wrapped, set_reset_on_close, peer_addr, rehome);
}

// This marker states that the stream resets itself if it is dropped before its end. A TLS stream over it can then be
// used as a `Socket`.
impl ResetOnDrop for Stream {}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tunnel(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Direct(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tunnel(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Direct(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tunnel(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Self::Direct(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Tunnel(stream) => stream.is_write_vectored(),
            Self::Direct(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tunnel(stream) => Pin::new(stream).poll_flush(cx),
            Self::Direct(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tunnel(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Direct(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_io::net::assert_writes_vectored;
    use mesh_link::observe::metrics::NodeMetrics;

    use super::*;

    #[tokio::test]
    async fn direct_writes_are_vectored_and_counted() {
        let metrics = NodeMetrics::new(&prometheus::Registry::new()).unwrap();
        let meter = StreamMeter::open(&metrics);
        assert_writes_vectored(|socket| Stream::Direct(DirectStream::new(socket, meter.clone())))
            .await;
        assert_eq!(meter.totals().sent_bytes, 8);
    }
}
