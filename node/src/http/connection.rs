//! The socket of a user, as hyper sees it.
//!
//! hyper closes a connection in the same way after complete and incomplete responses, treats a
//! client that has closed its sending side as disconnected, and has one timeout for both idle
//! connections and slow request heads. [`UserIo`] corrects this. It gets the progress of requests
//! and responses from [`ConnectionState`].

use std::fmt;
use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use hyper::upgrade::OnUpgrade;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tokio_util::sync::CancellationToken;

use super::request_target::RequestReader;
use crate::io::net::{BoxFuture, Socket, delegate};

/// The time from the first byte of a request to the end of its head.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// After a user has closed its sending side: the time that hyper has to report whether the
/// request's body is complete.
const BODY_END_GRACE: Duration = Duration::from_secs(1);

/// How long further data of a user is read and discarded after the last response. A host responds
/// to data for a closed socket with a reset, which could discard the response.
pub(super) const LINGER: Duration = Duration::from_secs(2);

/// The progress of requests and responses on a connection. For HTTP/2 only the number of requests
/// is used, because its frames distinguish complete from incomplete responses.
#[derive(Debug)]
pub(crate) struct ConnectionState {
    http1: bool,
    /// The number of received requests.
    begun: AtomicU64,
    /// The number of requests that have ended, including their bodies and upgrades.
    completed: AtomicU64,
    /// hyper has a request whose future it may not have polled yet, so the other fields may be those of the previous one.
    has_new_request: AtomicBool,
    request_ended: AtomicBool,
    response_ended: AtomicBool,
    /// A response is expected, or not completely written to the socket yet.
    unflushed: AtomicBool,
    /// The connection was upgraded, and no longer carries HTTP.
    upgraded: AtomicBool,
    /// Receives the socket at the end if the last upgrade that the user requested was declined.
    pub(super) declined_upgrade: Mutex<Option<OnUpgrade>>,
    /// Cancelled when an HTTP/1 client closes its sending side during a request.
    pub(super) half_closed: CancellationToken,
    abandoned: AtomicBool,
    /// The socket was dropped.
    closed: AtomicBool,
    read_bytes: AtomicU64,
    written_bytes: AtomicU64,
}

impl ConnectionState {
    pub(crate) fn new(http1: bool) -> Arc<Self> {
        Arc::new(Self {
            http1,
            begun: AtomicU64::new(0),
            completed: AtomicU64::new(0),
            has_new_request: AtomicBool::new(false),
            request_ended: AtomicBool::new(true),
            response_ended: AtomicBool::new(true),
            unflushed: AtomicBool::new(false),
            upgraded: AtomicBool::new(false),
            declined_upgrade: Mutex::default(),
            half_closed: CancellationToken::new(),
            abandoned: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            read_bytes: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
        })
    }

    /// hyper has passed an HTTP/1 request to its service. It reads again before it polls the service's future.
    pub(super) fn request_dispatched(&self) {
        self.has_new_request.store(true, Ordering::Release);
    }

    /// The head of a request was received; with `bodyless`, that is the whole request.
    pub(crate) fn request_began(&self, bodyless: bool) {
        self.request_ended.store(bodyless, Ordering::Release);
        self.response_ended.store(false, Ordering::Release);
        self.unflushed.store(true, Ordering::Release);
        self.begun.fetch_add(1, Ordering::AcqRel);
    }

    /// The body of a request is complete.
    pub(crate) fn request_ended(&self) {
        self.request_ended.store(true, Ordering::Release);
    }

    /// hyper has received the complete response.
    pub(crate) fn response_ended(&self) {
        self.response_ended.store(true, Ordering::Release);
    }

    /// A request has ended, including its bodies and any upgrade.
    pub(crate) fn request_over(&self) {
        self.completed.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the number of requests so far if none is active, otherwise `None`. The number
    /// changes with each request.
    pub(crate) fn idle_since(&self) -> Option<u64> {
        let begun = self.begun.load(Ordering::Acquire);
        (begun == self.completed.load(Ordering::Acquire)).then_some(begun)
    }

    /// The connection now carries raw bytes instead of HTTP.
    pub(crate) fn upgraded(&self) {
        self.upgraded.store(true, Ordering::Release);
    }

    pub(super) fn set_abandoned(&self) {
        self.abandoned.store(true, Ordering::Release);
    }

    /// Whether the connection ends because its client has probably given up; see [`super::abandoned`].
    pub(crate) fn is_abandoned(&self) -> bool {
        self.abandoned.load(Ordering::Acquire)
    }

    /// Returns the number of bytes written to and read from the user.
    pub(crate) fn totals(&self) -> (u64, u64) {
        (
            self.written_bytes.load(Ordering::Relaxed),
            self.read_bytes.load(Ordering::Relaxed),
        )
    }

    /// Whether a request's body that ends now may be incomplete: if hyper panics during a read, the
    /// body ends as if it were complete. On a closed connection the user cannot receive a response anyway.
    pub(crate) fn may_cut_body(&self) -> bool {
        self.is_http1() && self.closed.load(Ordering::Acquire)
    }

    /// Whether the connection carries HTTP/1 messages.
    pub(crate) fn is_http1(&self) -> bool {
        self.http1 && !self.upgraded.load(Ordering::Acquire)
    }

    /// Whether a response is expected or being written.
    pub(super) fn is_answering(&self) -> bool {
        self.unflushed.load(Ordering::Acquire)
    }
}

/// A user's socket.
pub(crate) struct UserIo {
    socket: Box<dyn Socket>,
    state: Arc<ConnectionState>,
    requests: RequestReader,
    /// Returned by reads before data of the socket.
    read_first: Bytes,
    /// Written to the socket before other data.
    write_first: Bytes,
    wait: Option<Wait>,
    ended: bool,
    /// Completes when the connection breaks. Set after the user has closed its sending side.
    broken: Option<BoxFuture<'static, ()>>,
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
    /// The end of the request's body, after the user has closed its sending side.
    BodyEnd,
}

impl UserIo {
    /// `read_first` was already read from the socket.
    pub(crate) fn new(
        socket: Box<dyn Socket>,
        read_first: Bytes,
        state: Arc<ConnectionState>,
    ) -> Self {
        let mut io = Self {
            socket,
            state,
            requests: RequestReader::default(),
            read_first,
            write_first: Bytes::new(),
            wait: None,
            ended: false,
            broken: None,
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
        if *begun != self.state.begun.load(Ordering::Acquire) || !self.state.is_http1() {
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
        if !self.state.request_ended.load(Ordering::Acquire) {
            let wait = match &mut self.wait {
                Some(wait) if wait.what == Awaited::BodyEnd => wait,
                wait => wait.insert(Wait {
                    until: Box::pin(tokio::time::sleep(BODY_END_GRACE)),
                    what: Awaited::BodyEnd,
                }),
            };
            ready!(wait.until.as_mut().poll(cx));
            if !self.state.request_ended.load(Ordering::Acquire) {
                return Poll::Ready(Ok(()));
            }
        }
        self.state.half_closed.cancel();
        let socket = &self.socket;
        let broken = self.broken.get_or_insert_with(|| socket.broken());
        ready!(broken.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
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
            match Pin::new(&mut *this.socket).poll_read(cx, buf) {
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
