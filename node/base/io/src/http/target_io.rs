//! The socket of a target, as hyper sees it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use super::client::BUFFER_BYTES_MAX;
use super::request_target;
use crate::memory::stream_buffer_bytes;
use crate::net::delegate;

/// How long a target may take to close its side after an orderly shutdown.
const LINGER: Duration = Duration::from_secs(1);

/// A connection to a target.
#[derive(Debug)]
pub(crate) struct TargetIo<T> {
    pub(crate) transport: T,
    /// Whether a write has failed. hyper would then not read the response, although there may be
    /// one: a target can respond and close the connection without reading the whole request. The
    /// rest of the request is therefore discarded, and reads report how the connection ends.
    has_write_failed: bool,
    pub(crate) request_line: RequestLine,
    /// Written before other data.
    write_first: Bytes,
    lingering: Option<Pin<Box<Sleep>>>,
}

/// Whether bytes of the next request line must be restored. Shared with the sender of the requests.
#[derive(Debug, Clone, Default)]
pub struct RequestLine(Arc<AtomicBool>);

impl RequestLine {
    /// Restores the replaced bytes in the next request line ([`request_target`]).
    pub fn restore_next(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Returns the restored request line at the beginning of `buf`, and its length in `buf`.
    fn restored(&self, buf: &[u8]) -> Option<(Bytes, usize)> {
        if !self.0.load(Ordering::Acquire) {
            return None;
        }
        // hyper writes a head in one piece.
        let length = buf.iter().position(|byte| *byte == b'\n')? + 1;
        self.0.store(false, Ordering::Release);
        let line = std::str::from_utf8(&buf[..length]).ok()?;
        Some((request_target::restore(line).into(), length))
    }
}

impl<T: AsyncWrite + Unpin> TargetIo<T> {
    pub(crate) fn new(transport: T) -> Self {
        Self {
            transport,
            has_write_failed: false,
            request_line: RequestLine::default(),
            write_first: Bytes::new(),
            lingering: None,
        }
    }

    fn poll_write_first(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.write_first.is_empty() && !self.has_write_failed {
            let written = ready!(Pin::new(&mut self.transport).poll_write(cx, &self.write_first));
            self.has_write_failed = !written.as_ref().is_ok_and(|written| *written > 0);
            self.write_first.advance(written.unwrap_or_default());
        }
        Poll::Ready(())
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for TargetIo<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let transport = Pin::new(&mut self.get_mut().transport);
        let bytes_max = stream_buffer_bytes(BUFFER_BYTES_MAX);
        if bytes_max == BUFFER_BYTES_MAX || buf.remaining() < bytes_max {
            return transport.poll_read(cx, buf);
        }
        // hyper doubles its buffer after a read that fills it. Shorter reads keep it small, and a long head still fits.
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(bytes_max - 1));
        ready!(transport.poll_read(cx, &mut part))?;
        let read = part.filled().len();
        buf.advance(read);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TargetIo<T> {
    delegate!(transport: is_write_vectored);

    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_write_first(cx));
        let all_bytes = || bufs.iter().map(|buf| buf.len()).sum();
        if this.has_write_failed {
            return Poll::Ready(Ok(all_bytes()));
        }
        if let Some(first) = bufs.iter().find(|buf| !buf.is_empty())
            && let Some((line, length)) = this.request_line.restored(first)
        {
            this.write_first = line;
            return Poll::Ready(Ok(length));
        }
        let transport = Pin::new(&mut this.transport);
        let written = ready!(match bufs {
            [buf] => transport.poll_write(cx, buf),
            _ => transport.poll_write_vectored(cx, bufs),
        });
        this.has_write_failed = written.is_err();
        Poll::Ready(Ok(written.unwrap_or_else(|_| all_bytes())))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_write_first(cx));
        if this.has_write_failed {
            return Poll::Ready(Ok(()));
        }
        let flushed = ready!(Pin::new(&mut this.transport).poll_flush(cx));
        this.has_write_failed = flushed.is_err();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_write_first(cx));
        if this.has_write_failed {
            return Poll::Ready(Ok(()));
        }
        if this.lingering.is_none() {
            ready!(Pin::new(&mut this.transport).poll_shutdown(cx))?;
        }
        // Dropping a stream before the target has closed its side would reset the connection, and
        // the target would log that for every idle connection.
        let until = this
            .lingering
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
        if until.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Ok(()));
        }
        // Data at this point belongs to a response that is not needed any more, so it ends the
        // wait, too.
        let mut byte = [0];
        let read = Pin::new(&mut *this).poll_read(cx, &mut ReadBuf::new(&mut byte));
        read.map(|_| Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::assert_writes_vectored;

    #[tokio::test]
    async fn a_head_and_its_body_take_one_write() {
        assert_writes_vectored(TargetIo::new).await;
    }
}
