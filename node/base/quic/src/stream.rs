//! The streams that carry tunnelled connections.
//!
//! A [`TunnelStream`] is one bidirectional QUIC stream, which carries the bytes of one user's connection between two
//! nodes. It wraps the plain streams of the [driver](crate::driver). `mesh_io::forward` copies between it and a socket
//! or another stream, and HTTP code uses it through [`AsyncRead`] and [`AsyncWrite`]. The wrappers add three things:
//!
//! - Each end of a stream reaches the peer, and a truncated transfer never looks complete.
//! - A [`StreamMeter`] counts the payload, and records why the stream failed.
//! - The node's [`StallBudget`] can *cut* the stream: it resets streams that are not read, if they hold too much memory
//!   or too many of a connection's streams.
//!
//! | ended by | the peer reads |
//! |---|---|
//! | [`TunnelSend::finish`] | all data, and then the end of the stream |
//! | [`TunnelStream::break_off`] | the data that was written, and then an error |
//! | [`TunnelStream::abort`], or a drop before the finish | an error; data that it has not read is lost |

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use mesh_proto::close::{CloseCode, ResetCode, StopCode};
use quinn::{ReadError, VarInt, WriteError};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::driver::{Connection, RecvStream, SendStream};
use super::stall::{RecvSlot, StallBudget};
use crate::meter::StreamMeter;

/// Why a stream failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The peer has reset or stopped the stream.
    #[error("the peer ended the stream: {}", reset_reason(*.0))]
    Reset(VarInt),
    /// The connection has ended.
    #[error("the connection was lost: {0}")]
    ConnectionLost(quinn::ConnectionError),
    /// This node reset the stream, see [`StallBudget`].
    #[error(
        "the stream was not read for too long while the node was at quic.buffer_bytes_max or quic.streams_max"
    )]
    /// This node has reset the stream, because it was not read while the [`StallBudget`] was exhausted.
    Stalled,
    /// This side has already ended the stream.
    #[error("the stream was closed on this side")]
    Closed,
}

impl StreamError {
    /// The [cause](Self::cause) of a lost connection. A node also logs it for the streams that its own shutdown ends.
    #[doc(hidden)]
    pub const LOST: &'static str = "lost";

    /// Returns the name of the cause for logs.
    #[must_use]
    pub fn cause(&self) -> &'static str {
        match self {
            Self::Reset(code) => known(*code).map_or("reset", ResetCode::as_str),
            Self::ConnectionLost(_) => Self::LOST,
            Self::Stalled => "stalled",
            Self::Closed => "closed",
        }
    }

    /// Returns whether the receiving half may still return data after the sending half has failed with this error.
    ///
    /// That is so if the socket behind the peer has failed, because the peer first delivers what it had read from that
    /// socket. It is also so after the loss of the connection, because data that had arrived can still be read.
    pub fn may_still_receive(&self) -> bool {
        match self {
            Self::Reset(code) => *code == ResetCode::SocketFailed.code().into(),
            Self::ConnectionLost(_) => true,
            Self::Stalled | Self::Closed => false,
        }
    }

    /// Returns the code with which a node that forwards this stream resets the stream on its other side.
    #[must_use]
    pub fn reset_code(&self) -> ResetCode {
        match self {
            Self::Reset(code) => known(*code).unwrap_or(ResetCode::Cancelled),
            Self::Stalled => ResetCode::StalledTooLong,
            Self::ConnectionLost(_) | Self::Closed => ResetCode::Cancelled,
        }
    }

    /// Finds the stream error among the sources of `error`.
    pub fn find_in<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Self> {
        find_source(error)
    }
}

/// Finds an error of the type `E` among `error` and its sources.
pub fn find_source<'a, E: std::error::Error + 'static>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a E> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        let inner = error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref);
        // `io::Error::source` skips the error that it wraps.
        next = match inner {
            Some(inner) => Some(inner),
            None => error.source(),
        };
    }
    None
}

/// Returns the meaning of a code on the wire, or `None` if this version does not know it.
fn known(code: VarInt) -> Option<ResetCode> {
    ResetCode::from_code(code.into_inner().try_into().ok()?)
}

fn reset_reason(code: VarInt) -> String {
    known(code).map_or_else(|| format!("code {code}"), |code| code.as_str().to_owned())
}

impl From<WriteError> for StreamError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Stopped(code) => Self::Reset(code),
            WriteError::ConnectionLost(error) => Self::ConnectionLost(error),
            WriteError::ClosedStream | WriteError::ZeroRttRejected => Self::Closed,
        }
    }
}

impl From<ReadError> for StreamError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reset(code) => Self::Reset(code),
            ReadError::ConnectionLost(error) => Self::ConnectionLost(error),
            ReadError::ClosedStream
            | ReadError::IllegalOrderedRead
            | ReadError::ZeroRttRejected => Self::Closed,
        }
    }
}

impl From<StreamError> for io::Error {
    fn from(error: StreamError) -> Self {
        let kind = match &error {
            StreamError::Reset(_) | StreamError::Stalled => io::ErrorKind::ConnectionReset,
            StreamError::ConnectionLost(_) => io::ErrorKind::ConnectionAborted,
            StreamError::Closed => io::ErrorKind::NotConnected,
        };
        Self::new(kind, error)
    }
}

/// Both directions of a tunnel's stream.
///
/// The directions end independently, as those of a TCP connection do, and the halves can be used separately. Dropping
/// the stream resets it, unless [`AsyncWrite::poll_shutdown`] (or [`TunnelSend::finish`]) has finished it.
#[derive(Debug)]
#[non_exhaustive]
pub struct TunnelStream {
    /// Data to the peer.
    pub send: TunnelSend,
    /// Data from the peer.
    pub recv: TunnelRecv,
    /// The runtime of the *shard*, that is, the thread with a QUIC endpoint, that owns the connection. Forwarding is
    /// cheapest there.
    pub home: Option<Handle>,
    /// Whether the stream must not be reused for further requests.
    pub single_use: bool,
}

impl TunnelStream {
    /// Wraps the halves of one QUIC stream. `meter` counts its data, and `budget` may reset it.
    #[must_use]
    pub fn new(
        send: SendStream,
        recv: RecvStream,
        meter: Arc<StreamMeter>,
        budget: &Arc<StallBudget>,
    ) -> Self {
        Self::of(
            TunnelSend::new(send, meter.clone()),
            TunnelRecv::new(recv, meter, budget),
        )
    }

    /// Combines two halves.
    #[must_use]
    pub fn of(send: TunnelSend, recv: TunnelRecv) -> Self {
        Self {
            send,
            recv,
            home: None,
            single_use: false,
        }
    }

    /// Returns the meter of the stream.
    #[must_use]
    pub fn meter(&self) -> &Arc<StreamMeter> {
        &self.send.meter
    }

    /// Returns whether `connection` carries the stream.
    #[must_use]
    pub fn is_on(&self, connection: &Connection) -> bool {
        self.send.stream.is_on(connection)
    }

    /// Returns whether the connection was closed with a code that also ends resumable streams, which otherwise continue
    /// on another connection. For example, the peer has exited, or an operator has removed it.
    #[must_use]
    pub fn is_closed_for_good(&self) -> bool {
        let code = self.send.stream.close_code();
        code.and_then(|code| CloseCode::from_code(code.into_inner().try_into().ok()?))
            .is_some_and(CloseCode::forbids_resumption)
    }

    /// Ends both directions as failed at once. The peer loses the data that it has not read.
    pub fn abort(&mut self, code: ResetCode) {
        self.send.reset(code);
        self.recv.stop(code);
    }

    /// Ends both directions as failed, but lets the peer read the written data first. Waits at most `grace` until the
    /// peer has received all of it.
    ///
    /// RESET_STREAM alone would discard data that the peer has not read. So this first sends STOP_SENDING with a
    /// [`StopCode`] that announces how many bytes were written. The peer delivers that many, and then reports the
    /// failure.
    pub async fn break_off(&mut self, code: ResetCode, grace: Duration) {
        if self.send.finished {
            // The data and its FIN must arrive before the STOP_SENDING below, because a peer may drop
            // unread data as soon as the direction on which they send is stopped.
            let _ = timeout(grace, self.send.stopped()).await;
        } else if self.meter().totals().sent_bytes > 0 {
            let announcement = StopCode::encode(code, self.send.stream.offset());
            self.recv.stop_with(announcement);
            // If the peer's direction has already ended, it cannot be stopped, and the announcement is not delivered.
            // The reset therefore follows in any case.
            let _ = timeout(grace, self.send.stopped()).await;
            self.send.reset(code);
        } else {
            self.send.reset(code);
        }
        self.recv.stop(code);
    }
}

/// The sending half of a [`TunnelStream`].
///
/// Write the data, and then call [`Self::finish`] or [`Self::reset`]. Dropping it without either resets the stream:
/// quinn alone would send FIN, and a truncated body would look complete.
#[derive(Debug)]
pub struct TunnelSend {
    pub(crate) stream: SendStream,
    /// Whether this side has ended the direction, with a FIN or with a reset.
    finished: bool,
    meter: Arc<StreamMeter>,
}

impl TunnelSend {
    /// Wraps the sending half of a stream.
    #[must_use]
    pub fn new(stream: SendStream, meter: Arc<StreamMeter>) -> Self {
        Self {
            stream,
            finished: false,
            meter,
        }
    }

    /// Sends protocol bytes, which do not count as payload.
    ///
    /// # Errors
    /// [`StreamError`].
    pub async fn write_frame(&mut self, frame: &[u8]) -> Result<(), StreamError> {
        Ok(self.stream.write_all(frame).await?)
    }

    /// Writes all chunks without copying them, and waits for flow control.
    ///
    /// # Errors
    /// [`StreamError`]; some of the chunks may have been sent.
    pub async fn write_all_chunks(&mut self, mut chunks: &mut [Bytes]) -> Result<(), StreamError> {
        while !chunks.is_empty() {
            let written = poll_fn(|cx| self.poll_write_chunks(cx, chunks)).await?;
            chunks = &mut chunks[written..];
        }
        Ok(())
    }

    /// Writes as much of `chunk` as fits, and leaves the rest in it.
    pub fn poll_write_chunk(
        &mut self,
        cx: &mut Context<'_>,
        chunk: &mut Bytes,
    ) -> Poll<Result<(), StreamError>> {
        self.poll_write_chunks(cx, std::slice::from_mut(chunk))
            .map_ok(|_| ())
    }

    /// Writes as much of `chunks` as fits, and leaves the rest in them. Returns the number of completely written
    /// chunks.
    pub fn poll_write_chunks(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<usize, StreamError>> {
        let polled = self.stream.poll_write_chunks(cx, chunks);
        let written = ready!(self.count_blocked(polled))?;
        self.meter.add_sent(written.bytes);
        Poll::Ready(Ok(written.chunks))
    }

    /// Measures the time between a blocked write and the next successful one.
    fn count_blocked<T>(&self, polled: Poll<T>) -> Poll<T> {
        self.meter.set_blocked(polled.is_pending());
        polled
    }

    /// Returns the meter of the stream.
    #[must_use]
    pub fn meter(&self) -> &Arc<StreamMeter> {
        &self.meter
    }

    /// Returns whether this side has finished or reset this direction.
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Finishes this direction: the peer reads the end after the last byte.
    pub fn finish(&mut self) {
        if !self.finished {
            self.finished = true;
            // Fails if the peer has stopped the stream.
            let _ = self.stream.finish();
        }
    }

    /// Resets this direction: the peer reads an error.
    pub fn reset(&mut self, code: ResetCode) {
        self.finished = true;
        let _ = self.stream.reset(code.code().into());
    }

    /// Completes when the peer stops this direction or has received all of it, or when the connection ends.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + 'static {
        self.refused().map(drop)
    }

    /// Like [`Self::stopped`], but returns the reason: [`StreamError::Closed`] if the peer has received all data.
    pub fn refused(&self) -> impl Future<Output = StreamError> + Send + 'static {
        self.stream.stopped().map(|stopped| match stopped {
            Ok(Some(code)) => StreamError::Reset(code),
            Ok(None) => StreamError::Closed,
            Err(error) => StreamError::ConnectionLost(error),
        })
    }
}

impl Drop for TunnelSend {
    fn drop(&mut self) {
        self.meter.set_blocked(false);
        if !self.finished {
            self.reset(self.meter.drop_code());
        }
    }
}

/// The receiving half of a [`TunnelStream`].
///
/// Each read reports its progress to the node's [`StallBudget`]. Once the budget has cut the stream, all reads fail
/// with [`StreamError::Stalled`]. If this half is dropped before the end of the stream, the peer is asked to stop
/// sending.
#[derive(Debug)]
pub struct TunnelRecv {
    /// The QUIC stream and the progress of its reader, shared with the budget so that it can cut the stream. After a
    /// read that returned data, the slot is *holding*: more data may pile up unread, so it can stall. After a read that
    /// found none, it is *waiting* for the peer.
    slot: Arc<RecvSlot>,
    meter: Arc<StreamMeter>,
}

impl TunnelRecv {
    /// Wraps the receiving half of a stream.
    #[must_use]
    pub fn new(stream: RecvStream, meter: Arc<StreamMeter>, budget: &Arc<StallBudget>) -> Self {
        Self {
            slot: budget.watch(stream, &meter),
            meter,
        }
    }

    /// Reads the next chunks without copying them, at most `bytes_max` bytes in total. Returns the number of filled
    /// `chunks`, or `None` at the end of the stream.
    pub fn poll_read_chunks(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
        bytes_max: usize,
    ) -> Poll<Result<Option<usize>, StreamError>> {
        if self.slot.is_cut() {
            return Poll::Ready(Err(self.broken(StreamError::Stalled)));
        }

        let mut stream = self.slot.stream();
        let polled = stream.poll_read_chunks(cx, chunks, bytes_max);
        // If the window limits this reader, the peer may continue on *lanes*: extra QUIC streams with windows of their
        // own (`driver/lanes.rs`).
        stream.tune_window(self.slot.lanes());
        drop(stream);

        match polled {
            Poll::Pending => {
                self.slot.mark_waiting();
                Poll::Pending
            }
            Poll::Ready(Ok(Some(filled))) => {
                let read = chunks[..filled].iter().map(Bytes::len).sum();
                self.slot.mark_holding(read);
                self.meter.add_received(read);
                Poll::Ready(Ok(Some(filled)))
            }
            // If the budget has cut the stream since the check above, the read also reports an end. The data must not
            // look complete then.
            Poll::Ready(Ok(None)) if self.slot.is_cut() => {
                Poll::Ready(Err(self.broken(StreamError::Stalled)))
            }
            Poll::Ready(Ok(None)) => {
                self.slot.mark_waiting();
                Poll::Ready(Ok(None))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(self.broken(error))),
        }
    }

    /// Records in the meter why no more data arrives, and returns that error.
    fn broken(&self, error: impl Into<StreamError>) -> StreamError {
        let error = error.into();
        self.meter.note_cut(error.cause());
        error
    }

    /// Completes when the node's budget has reset this half. Otherwise only a read would report that, so a reader that
    /// waits for anything else, such as a slow socket, must also wait for this future.
    pub fn cut(&self) -> impl Future<Output = ()> + Send + 'static {
        let slot = self.slot.clone();
        async move { slot.cut().await }
    }

    /// Asks the peer to stop sending, with a reason.
    pub fn stop(&mut self, code: ResetCode) {
        self.stop_with(code.code().into());
    }

    /// Sends STOP_SENDING with a raw `code`.
    fn stop_with(&mut self, code: u64) {
        // Fails if the stream has ended.
        let _ = self
            .slot
            .stream()
            .stop(VarInt::from_u64(code).unwrap_or_default());
    }
}

impl AsyncRead for TunnelRecv {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.slot.is_cut() {
            return Poll::Ready(Err(this.broken(StreamError::Stalled).into()));
        }

        let before = buf.filled().len();
        let mut stream = this.slot.stream();
        let polled = stream.poll_read_buf(cx, buf);
        // Widens the window if it limits this reader, as in `poll_read_chunks`.
        stream.tune_window(this.slot.lanes());
        drop(stream);

        match polled {
            Poll::Pending => {
                this.slot.mark_waiting();
                Poll::Pending
            }
            Poll::Ready(Ok(())) => {
                let read = buf.filled().len() - before;
                // A cut since the check above also looks like the end of the stream.
                if read == 0 && this.slot.is_cut() {
                    return Poll::Ready(Err(this.broken(StreamError::Stalled).into()));
                }
                if read == 0 {
                    this.slot.mark_waiting();
                } else {
                    this.slot.mark_holding(read);
                    this.meter.add_received(read);
                }
                Poll::Ready(Ok(()))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(this.broken(error).into())),
        }
    }
}

impl AsyncWrite for TunnelSend {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let polled = this.stream.poll_write(cx, buf);
        match this.count_blocked(polled) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Ok(written)) => {
                this.meter.add_sent(written);
                Poll::Ready(Ok(written))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(StreamError::from(error).into())),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The endpoint's task sends the data.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().finish();
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for TunnelStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().recv).poll_read(cx, buf)
    }
}

impl AsyncWrite for TunnelStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().send).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().send).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().send).poll_shutdown(cx)
    }
}
