//! Bodies and sockets that pass their bytes unchanged, and report them to a recording.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::store::{Entry, Message, Recording, detached};
use crate::http::transparent::RelayBody;
use crate::net::Socket;

/// Selects the request or the response.
type SelectMessage = fn(&mut Entry) -> &mut Message;

/// Stores a body while it is read.
pub(super) fn body(
    inner: RelayBody,
    recording: Arc<Recording>,
    message: SelectMessage,
) -> RelayBody {
    if inner.is_end_stream() {
        recording.update(|entry| message(entry).is_complete = true);
        return inner;
    }
    RecordedBody {
        inner,
        recording,
        message,
    }
    .boxed_unsync()
}

/// Counts the bytes of a client's socket.
pub(super) fn socket(inner: Box<dyn Socket>, recording: Arc<Recording>) -> Box<dyn Socket> {
    Box::new(RecordedSocket { inner, recording })
}

struct RecordedBody {
    inner: RelayBody,
    recording: Arc<Recording>,
    message: SelectMessage,
}

impl Body for RecordedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx))
            .transpose()
            .inspect_err(|error| self.recording.fail(error))?;
        let is_complete =
            frame.as_ref().is_none_or(Frame::is_trailers) || self.inner.is_end_stream();
        self.recording.update(|entry| {
            let message = (self.message)(entry);
            message.is_complete |= is_complete;
            if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
                message.append(data);
            } else if let Some(trailers) = frame.as_ref().and_then(Frame::trailers_ref) {
                message.trailers = detached(trailers);
            }
        });
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

struct RecordedSocket {
    inner: Box<dyn Socket>,
    recording: Arc<Recording>,
}

impl fmt::Debug for RecordedSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl Socket for RecordedSocket {
    fn wrapped(&self) -> Option<&dyn Socket> {
        Some(&*self.inner)
    }

    fn set_reset_on_close(&self, reset: bool) {
        self.inner.set_reset_on_close(reset);
    }

    fn peer_addr(&self) -> Option<SocketAddr> {
        self.inner.peer_addr()
    }

    fn rehome(mut self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        self.inner = self.inner.rehome()?;
        Ok(self)
    }
}

impl AsyncRead for RecordedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        self.recording
            .update(|entry| entry.request.bytes += (buf.filled().len() - before) as u64);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RecordedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.inner).poll_write(cx, buf))?;
        self.recording
            .update(|entry| entry.response.bytes += written as u64);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.inner).poll_write_vectored(cx, bufs))?;
        self.recording
            .update(|entry| entry.response.bytes += written as u64);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
