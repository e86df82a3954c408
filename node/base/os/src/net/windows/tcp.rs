//! A TCP connection with a single handle. A duplicate would have the linger time of the moment at which it was made,
//! so that the order of closing would decide whether the connection is reset.

use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use socket2::SockRef;
use tokio::io::{Interest, ReadBuf};
use tokio::net::TcpStream;

/// How often a connection that is not read is checked for a failure. The check makes no system call.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// Watchers have weak references, so that they do not keep the connection open.
#[derive(Debug)]
pub(crate) struct Tcp(Arc<TcpStream>);

impl Tcp {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self(Arc::new(stream))
    }

    pub(crate) fn get(&self) -> &TcpStream {
        &self.0
    }

    pub(crate) fn into_std(self) -> io::Result<std::net::TcpStream> {
        let stream = Arc::into_inner(self.0).ok_or(io::ErrorKind::ResourceBusy)?;
        stream.into_std()
    }

    /// mio reports a reset as the end of both directions, and not as an error. tokio records that, but has no way to
    /// wait for it while the socket is writable.
    pub(crate) fn broken(&self) -> impl Future<Output = io::Result<()>> + use<> {
        let watched = Arc::downgrade(&self.0);
        async move {
            while !has_failed(&*watched.upgrade().ok_or(io::ErrorKind::NotConnected)?) {
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
            Ok(())
        }
    }

    pub(crate) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.0.poll_read_ready(cx))?;
            match self.0.try_read_buf(buf) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read.map(drop)),
            }
        }
    }

    pub(crate) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    pub(crate) fn poll_write_vectored(
        &mut self,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.0.poll_write_ready(cx))?;
            match self.0.try_write_vectored(bufs) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    pub(crate) fn poll_shutdown(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(match SockRef::from(self.get()).shutdown(Shutdown::Write) {
            // As in tokio. A read reports whether the connection has failed.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(()),
            result => result,
        })
    }
}

fn has_failed(stream: &TcpStream) -> bool {
    let ready = stream.ready(Interest::WRITABLE).now_or_never();
    matches!(ready, Some(Ok(ready)) if ready.is_write_closed())
}
