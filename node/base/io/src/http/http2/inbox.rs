//! The unread data of a body.
//!
//! h2 needs about 256 bytes for each unread frame. The task of the connection therefore collects the frames of slow
//! readers, and joins the small ones. Flow control is not affected: only the reader releases capacity.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use h2::{FlowControl, RecvStream};
use http_body::Frame;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::windows::Windows;
use crate::net::delegate;

/// Turns off h2's own limit for small frames, which the collections replace. It also counts the late frames of reset
/// streams and never releases them, so cancelled streams of small messages would close their connection.
pub(super) const DATA_FRAME_BUDGET: usize = usize::MAX;

/// The bytes that a connection reads between two collections. In frames of one byte, they take 1.6 MiB in h2.
const COLLECTION_BYTES: usize = 64 << 10;

/// Smaller frames are joined.
const SMALL_FRAME_BYTES: usize = 1 << 10;

/// The size at which joined frames are complete.
const JOINED_BYTES: usize = 16 << 10;

/// The receiving half of a stream. Its data is read in the order of the fields.
#[derive(Debug)]
pub(super) struct Inbox {
    collected: VecDeque<Bytes>,
    joined: BytesMut,
    stream: RecvStream,
    /// Set while the reader waits, because h2 keeps only the waker of the last poll.
    reader: Option<Waker>,
}

impl Inbox {
    pub(super) fn new(stream: RecvStream) -> Self {
        Self {
            collected: VecDeque::new(),
            joined: BytesMut::new(),
            stream,
            reader: None,
        }
    }

    pub(super) fn flow_control(&mut self) -> &mut FlowControl {
        self.stream.flow_control()
    }

    pub(super) fn is_end_stream(&self) -> bool {
        self.collected.is_empty() && self.joined.is_empty() && self.stream.is_end_stream()
    }

    /// Takes the data that waits in h2. Trailers and errors stay there.
    pub(super) fn collect(&mut self) {
        let reader = self.reader.clone();
        let mut cx = Context::from_waker(reader.as_ref().unwrap_or(Waker::noop()));
        while let Poll::Ready(Some(Ok(data))) = self.stream.poll_data(&mut cx) {
            let is_small = data.len() < SMALL_FRAME_BYTES;
            if !is_small || self.joined.len() + data.len() > JOINED_BYTES {
                let joined = self.take_joined();
                self.collected.extend(joined);
            }
            if is_small {
                self.joined.extend_from_slice(&data);
            } else {
                self.collected.push_back(data);
            }
        }
    }

    /// Drops the collected data, and returns its bytes, which the caller must release.
    pub(super) fn clear(&mut self) -> usize {
        let collected: usize = self.collected.drain(..).map(|data| data.len()).sum();
        collected + std::mem::take(&mut self.joined).len()
    }

    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
        let polled = self.poll_next(cx);
        self.reader = polled.is_pending().then(|| cx.waker().clone());
        polled
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
        let data = match self.collected.pop_front().or_else(|| self.take_joined()) {
            Some(data) => Some(data),
            None => ready!(self.stream.poll_data(cx)).transpose()?,
        };
        let Some(data) = data else {
            let trailers = ready!(self.stream.poll_trailers(cx))?;
            return Poll::Ready(Ok(trailers.map(Frame::trailers)));
        };
        // Fails only for more bytes than were received.
        let _ = self.flow_control().release_capacity(data.len());
        Poll::Ready(Ok(Some(Frame::data(data))))
    }

    fn take_joined(&mut self) -> Option<Bytes> {
        (!self.joined.is_empty()).then(|| std::mem::take(&mut self.joined).freeze())
    }
}

/// h2 returns only the frames that it still has to the window of the connection.
impl Drop for Inbox {
    fn drop(&mut self) {
        let bytes = self.clear();
        if bytes > 0 {
            let _ = self.flow_control().release_capacity(bytes);
        }
    }
}

/// The socket of a connection, which starts the collections.
#[derive(Debug)]
pub(super) struct CollectingIo<T> {
    io: T,
    windows: Arc<Windows>,
    /// Since the last collection.
    read_bytes: usize,
}

impl<T> CollectingIo<T> {
    pub(super) fn new(io: T, windows: Arc<Windows>) -> Self {
        Self {
            io,
            windows,
            read_bytes: 0,
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for CollectingIo<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.read_bytes >= COLLECTION_BYTES {
            // The frames of a request cannot be collected before it is accepted.
            if !this.windows.is_accepting() {
                this.read_bytes = 0;
                this.windows.collect();
            }
            // h2 returns new streams only when it has nothing to read.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.io).poll_read(cx, buf))?;
        this.read_bytes += buf.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for CollectingIo<T> {
    delegate!(io: writes, poll_flush, poll_shutdown);
}
