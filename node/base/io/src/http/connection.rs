//! The socket of a user, as hyper sees it.
//!
//! hyper closes a connection in the same way after complete and incomplete responses, treats a
//! client that has closed its sending side as disconnected, and has one timeout for both idle
//! connections and slow request heads. [`UserIo`] corrects this. It gets the progress of requests
//! and responses from [`ConnectionState`].

mod state;

use std::fmt;
use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

pub use self::state::ConnectionState;
use super::request_target::RequestReader;
use crate::forward::FailureWatch;
use crate::net::{Socket, delegate};

/// The time from the first byte of a request to the end of its head.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// After a user has closed its sending side: the time that hyper has to report whether the
/// request's body is complete.
const BODY_END_GRACE: Duration = Duration::from_secs(1);

/// How long further data of a user is read and discarded after the last response. A host responds
/// to data for a closed socket with a reset, which could discard the response.
pub(super) const LINGER: Duration = Duration::from_secs(2);

/// A user's socket.
pub struct UserIo {
    socket: Box<dyn Socket>,
    state: Arc<ConnectionState>,
    requests: RequestReader,
    /// Returned by reads before data of the socket.
    read_first: Bytes,
    /// Written to the socket before other data.
    write_first: Bytes,
    wait: Option<Wait>,
    /// The number of requests that hyper had passed on at the last read.
    dispatched: u64,
    ended: bool,
    /// Whether a read waits for the socket, and so would report a reset.
    is_reading: bool,
    /// Reports it otherwise. `None` if the caller watches for a reset.
    failure: Option<FailureWatch>,
    lingering: Option<Pin<Box<Sleep>>>,
}

/// An event with a timeout.
#[derive(Debug)]
struct Wait {
    until: Pin<Box<Sleep>>,
    what: Awaited,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
    /// The rest of a request's head. The number is that of the requests before it.
    Head(u64),
    /// The end of the request's body, after the user has closed its sending side. It can only be known once the
    /// body `is_read`.
    BodyEnd { is_read: bool },
}

impl UserIo {
    /// `read_first` was already read from the socket.
    pub fn new(socket: Box<dyn Socket>, read_first: Bytes, state: Arc<ConnectionState>) -> Self {
        let mut io = Self {
            socket,
            state,
            requests: RequestReader::default(),
            read_first,
            write_first: Bytes::new(),
            wait: None,
            dispatched: 0,
            ended: false,
            is_reading: false,
            failure: Some(FailureWatch::default()),
            lingering: None,
        };
        if !io.read_first.is_empty() {
            io.note_read(io.read_first.len());
        }
        if io.state.is_http1()
            && let Some(changed) = io.requests.read(&io.read_first)
        {
            io.read_first = changed.into();
        }
        io
    }

    /// For a caller that watches the socket for a reset itself.
    pub(super) fn unwatched(mut self) -> Self {
        self.failure = None;
        self
    }

    pub(super) fn state(&self) -> Arc<ConnectionState> {
        self.state.clone()
    }

    /// Prepares the socket for raw bytes after an upgrade. `read_first` has bytes of the user that
    /// hyper has read already, `write_first` those of the target.
    pub(crate) fn after_upgrade(&mut self, read_first: Bytes, write_first: Bytes) {
        self.note_read(read_first.len());
        self.read_first = if self.read_first.is_empty() {
            read_first
        } else {
            [read_first, std::mem::take(&mut self.read_first)]
                .concat()
                .into()
        };
        self.write_first = write_first;
        self.wait = None;
    }

    /// Counts read bytes, and starts the timeout of a request's head.
    fn note_read(&mut self, bytes: usize) {
        self.state
            .read_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
        if !self.state.is_http1() || self.state.is_answering() {
            return;
        }
        self.dispatched = self.state.dispatched.load(Ordering::Acquire);
        let head = Awaited::Head(self.state.begun.load(Ordering::Acquire));
        if self.wait.as_ref().is_none_or(|wait| wait.what != head) {
            self.wait = Some(Wait {
                until: Box::pin(tokio::time::sleep(HEAD_TIMEOUT)),
                what: head,
            });
        }
    }

    fn copy_read_first(&mut self, buf: &mut ReadBuf<'_>) {
        let taken = self.read_first.len().min(buf.remaining());
        buf.put_slice(&self.read_first.split_to(taken));
    }

    /// Called when no data is available. Fails if the request's head takes too long.
    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(Wait {
            until,
            what: Awaited::Head(begun),
        }) = &mut self.wait
        else {
            return Poll::Pending;
        };
        // hyper reads again before the request begins, and that must not cost a timer.
        let is_complete = self.dispatched != self.state.dispatched.load(Ordering::Acquire);
        if is_complete
            || *begun != self.state.begun.load(Ordering::Acquire)
            || !self.state.is_http1()
        {
            self.wait = None;
            return Poll::Pending;
        }
        ready!(until.as_mut().poll(cx));
        let why = format!("the request's head was not complete within {HEAD_TIMEOUT:?}");
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, why)))
    }

    /// Called after the user has closed its sending side. Such a user may still wait for the
    /// response, so this completes only when hyper should handle the end. TCP keep-alives detect a
    /// user that has disconnected, within about two minutes; [`super::abandoned`] bounds their number.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.state.is_http1() {
            return Poll::Ready(Ok(()));
        }
        if !self.state.is_answering() {
            if self.state.has_new_request.swap(false, Ordering::AcqRel) {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            return Poll::Ready(Ok(()));
        }
        self.state.set_half_closed();
        while !self.state.request_ended.load(Ordering::Acquire) {
            let is_read = !self.state.is_body_unread.load(Ordering::Acquire);
            let what = Awaited::BodyEnd { is_read };
            let wait = match &mut self.wait {
                Some(wait) if wait.what == what => wait,
                wait => wait.insert(Wait {
                    until: Box::pin(tokio::time::sleep(BODY_END_GRACE)),
                    what,
                }),
            };
            if wait.until.as_mut().poll(cx).is_pending() {
                break;
            }
            if is_read {
                return Poll::Ready(Ok(()));
            }
            self.wait = None;
        }
        self.poll_failure(cx)
    }

    /// Fails when the socket is reset, and is pending until then.
    fn poll_failure(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(failure) = &mut self.failure else {
            return Poll::Pending;
        };
        let error = ready!(failure.poll(cx, || self.socket.broken()));
        failure.stop();
        Poll::Ready(Err(error))
    }

    /// Returns whether the user has sent more than hyper has read, such as bytes behind a refused `CONNECT`.
    fn discard_byte(&mut self, cx: &mut Context<'_>) -> bool {
        let mut byte = [0];
        let mut byte = ReadBuf::new(&mut byte);
        let _ = Pin::new(&mut *self.socket).poll_read(cx, &mut byte);
        !byte.filled().is_empty()
    }

    fn note_written(&self, bytes: usize) {
        self.state
            .written_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn poll_write_first(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.write_first.is_empty() {
            let written = ready!(Pin::new(&mut *self.socket).poll_write(cx, &self.write_first))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.write_first.advance(written);
            self.note_written(written);
            if self.write_first.is_empty() {
                ready!(Pin::new(&mut *self.socket).poll_flush(cx))?;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl fmt::Debug for UserIo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserIo")
            .field("socket", &self.socket)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}

impl Drop for UserIo {
    fn drop(&mut self) {
        self.state.closed.store(true, Ordering::Release);
        // The end of the connection would otherwise make an incomplete response look complete.
        if self.state.is_http1() && self.state.is_answering() {
            self.socket.set_reset_on_close(true);
        }
    }
}

impl AsyncRead for UserIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.write_first.is_empty()
            && let Poll::Ready(Err(error)) = this.poll_write_first(cx)
        {
            return Poll::Ready(Err(error));
        }
        if buf.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        if this.read_first.has_remaining() {
            this.copy_read_first(buf);
            return Poll::Ready(Ok(()));
        }
        if !this.ended {
            let before = buf.filled().len();
            let polled = Pin::new(&mut *this.socket).poll_read(cx, buf);
            this.is_reading = polled.is_pending();
            match polled {
                Poll::Pending => return this.poll_head(cx),
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Ready(Ok(())) => {
                    let read = buf.filled().len() - before;
                    if read > 0 {
                        this.note_read(read);
                        if this.state.is_http1()
                            && let Some(changed) = this.requests.read(&buf.filled()[before..])
                        {
                            buf.set_filled(before);
                            this.read_first = changed.into();
                            this.copy_read_first(buf);
                        }
                        return Poll::Ready(Ok(()));
                    }
                    this.ended = true;
                }
            }
        }
        this.poll_end(cx)
    }
}

impl AsyncWrite for UserIo {
    delegate!(socket: is_write_vectored);

    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_write_first(cx))?;
        let written = ready!(Pin::new(&mut *this.socket).poll_write(cx, buf))?;
        this.note_written(written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_write_first(cx))?;
        let written = ready!(Pin::new(&mut *this.socket).poll_write_vectored(cx, bufs))?;
        this.note_written(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_write_first(cx))?;
        // hyper flushes the socket when it has written all its data.
        let ended = this.state.response_ended.load(Ordering::Acquire);
        ready!(Pin::new(&mut *this.socket).poll_flush(cx))?;
        if ended {
            this.state.unflushed.store(false, Ordering::Release);
            if let Some(failure) = &mut this.failure {
                failure.stop();
            }
        } else if this.state.is_http1() && !this.is_reading {
            // hyper does not read while the target accepts no more of the body, or while it has the next request.
            let _ = this.poll_failure(cx)?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_write_first(cx))?;
        if this.lingering.is_none() {
            ready!(Pin::new(&mut *this.socket).poll_shutdown(cx))?;
            let head = matches!(&this.wait, Some(Wait { what: Awaited::Head(begun), .. })
                if *begun == this.state.begun.load(Ordering::Acquire));
            let all_read = this.state.request_ended.load(Ordering::Acquire) && !head;
            if this.ended || !this.state.is_http1() || (all_read && !this.discard_byte(cx)) {
                return Poll::Ready(Ok(()));
            }
        }
        let until = this
            .lingering
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
        if until.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Ok(()));
        }
        let mut discarded = [0; 8 << 10];
        // Bounded, so that the task yields to others.
        for _ in 0..16 {
            let mut discarded = ReadBuf::new(&mut discarded);
            match ready!(Pin::new(&mut *this.socket).poll_read(cx, &mut discarded)) {
                Ok(()) if !discarded.filled().is_empty() => {}
                // The end, or an error: no more data can follow.
                Ok(()) | Err(_) => {
                    this.ended = true;
                    return Poll::Ready(Ok(()));
                }
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Socket for UserIo {
    delegate!(socket: wrapped, set_reset_on_close, peer_addr);

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        // The timers and pending messages belong to the runtime that created them.
        Ok(self)
    }
}
