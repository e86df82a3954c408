//! The loops that copy one direction of a forwarded connection, and their buffers.
//!
//! [`SocketToSocket`], [`SocketToTunnel`] and [`TunnelToSocket`] each copy from a *source* to a *sink*; a tunnel is a
//! QUIC stream to another node. `forward.rs` polls two of them in one task, one for each direction. Each loop writes
//! all that it has read before it reads again, so a slow sink slows the source down. [`End`] records how far a
//! direction has come.
//!
//! An idle stream must hold no buffer, so the buffers for reading belong to the thread: see [`poll_read_block`] for
//! sockets, and [`Chunks`] for tunnels.
//!
//! The loops take trait objects instead of type parameters. They are then compiled in this crate, which is optimized
//! for speed, and not in a calling crate that is optimized for size.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use mesh_quic::{StreamError, TunnelRecv, TunnelSend, TunnelStream};
use tokio::io::{AsyncRead, AsyncWrite};

use super::ForwardError;
use crate::memory::stream_buffer_bytes;

/// Size of the blocks that sockets are read into, in bytes.
const BLOCK_BYTES: usize = 256 << 10;

/// The least free space of a block for a read, in bytes.
const READ_BYTES_MIN: usize = 64 << 10;

/// The bytes that a stream may move in one poll. Other streams then get their turn; they may wait for space in the
/// same connection.
pub(super) const TURN_BYTES: usize = BLOCK_BYTES;

/// Reads of up to this many bytes are copied out of the block, because a slice would keep the whole block allocated
/// until the peer acknowledges the bytes.
const COPY_BYTES_MAX: usize = 8 << 10;

/// The most chunks that are read from QUIC at once and written to a socket in one vectored write. Each chunk is the
/// payload of one packet.
const CHUNKS: usize = 128;

/// The most bytes in these chunks. A reader that stalls costs this much memory in addition to the stream's window.
const CHUNK_BYTES_MAX: usize = 192 << 10;

/// The side of a direction that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Sink,
}

/// Copies from one socket to another, and shuts the sink down at the end of the source.
#[derive(Default)]
pub(super) struct SocketToSocket {
    /// The bytes that were read and not written yet.
    chunk: Bytes,
    /// Whether the sink was written since its last flush. A buffered socket (TLS) may hold back the end of a message,
    /// so the sink is flushed when the source has no more bytes.
    unflushed: bool,
    pub(super) end: End,
    /// The number of bytes that were written.
    pub(super) bytes: u64,
}

impl SocketToSocket {
    /// Copies until a socket blocks, or [`TURN_BYTES`] were written. Completes when the direction has ended.
    ///
    /// An error comes with the side that has failed. The caller may poll again after an error, to deliver the remaining
    /// bytes.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (dyn AsyncRead + Unpin),
        to: &mut (dyn AsyncWrite + Unpin),
    ) -> Poll<Result<(), (io::Error, Side)>> {
        debug_assert!(self.end == End::Open || self.chunk.is_empty());

        let sink = |error| (error, Side::Sink);
        let turn_ends = self.bytes + TURN_BYTES as u64;
        loop {
            while !self.chunk.is_empty() {
                let written = ready!(Pin::new(&mut *to).poll_write(cx, &self.chunk));
                let written = written.map_err(sink)?;
                if written == 0 {
                    return Poll::Ready(Err(sink(io::ErrorKind::WriteZero.into())));
                }
                self.chunk.advance(written);
                self.bytes += written as u64;
                self.unflushed = true;
            }

            match self.end {
                End::Done | End::Failed => return Poll::Ready(Ok(())),
                End::Ending => {
                    ready!(Pin::new(&mut *to).poll_shutdown(cx)).map_err(sink)?;
                    self.end = End::Done;
                }
                End::Open if self.bytes >= turn_ends => {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                End::Open => match poll_read_block(cx, from) {
                    Poll::Ready(Ok(chunk)) if chunk.is_empty() => self.end = End::Ending,
                    Poll::Ready(Ok(chunk)) => self.chunk = chunk,
                    Poll::Ready(Err(error)) => {
                        self.end = End::Failed;
                        return Poll::Ready(Err((error, Side::Source)));
                    }
                    Poll::Pending => {
                        if self.unflushed {
                            ready!(Pin::new(&mut *to).poll_flush(cx)).map_err(sink)?;
                            self.unflushed = false;
                        }
                        return Poll::Pending;
                    }
                },
            }
        }
    }
}

/// Copies from a socket to a tunnel, and finishes the tunnel at the end of file. It never resets the tunnel; after a
/// failure, the caller does that.
#[derive(Debug, Default)]
pub(super) struct SocketToTunnel {
    /// The bytes that were read and not written yet.
    chunk: Bytes,
    end: End,
    /// Whether an end of file counts as a failure. The caller sets this if a failed write to the socket has consumed
    /// the error that a read would otherwise return. The tunnel is then not finished, so that its peer does not mistake
    /// the data for complete.
    pub(super) is_end_failure: bool,
}

/// The progress of a direction: from `Open` through `Ending` to `Done`, or from `Open` to `Failed`. A direction leaves
/// `Open` only when it has written all bytes that it has read.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// The source may send more.
    #[default]
    Open,
    /// The source has ended; the end is not forwarded yet.
    Ending,
    /// All bytes and the end were forwarded.
    Done,
    /// The source has failed; the bytes before the failure were forwarded.
    Failed,
}

impl SocketToTunnel {
    /// Returns whether the socket is being read, so that its end or failure would be noticed.
    pub(super) fn is_reading(&self) -> bool {
        self.chunk.is_empty() && self.end == End::Open
    }

    /// Copies until a side blocks, or [`TURN_BYTES`] were written. Is ready when the direction has ended.
    ///
    /// After an error of the socket, the caller may poll again to deliver the remaining bytes.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        io: &mut (dyn AsyncRead + Unpin),
        send: &mut TunnelSend,
    ) -> Result<Poll<()>, ForwardError> {
        debug_assert!(self.end == End::Open || self.chunk.is_empty());

        let mut bytes = 0;
        loop {
            while !self.chunk.is_empty() {
                let before = self.chunk.len();
                match send.poll_write_chunk(cx, &mut self.chunk) {
                    Poll::Ready(result) => result?,
                    Poll::Pending => return Ok(Poll::Pending),
                }
                bytes += before - self.chunk.len();
            }

            if bytes >= TURN_BYTES && self.end == End::Open {
                cx.waker().wake_by_ref();
                return Ok(Poll::Pending);
            }

            match self.end {
                End::Done | End::Failed => return Ok(Poll::Ready(())),
                End::Ending => {
                    send.finish();
                    self.end = End::Done;
                }
                End::Open => match poll_read_block(cx, io) {
                    Poll::Pending => return Ok(Poll::Pending),
                    Poll::Ready(Err(error)) => {
                        self.end = End::Failed;
                        return Err(ForwardError::Socket(error));
                    }
                    Poll::Ready(Ok(chunk)) if chunk.is_empty() && self.is_end_failure => {
                        self.end = End::Failed;
                    }
                    Poll::Ready(Ok(chunk)) if chunk.is_empty() => self.end = End::Ending,
                    Poll::Ready(Ok(chunk)) => self.chunk = chunk,
                },
            }
        }
    }
}

thread_local! {
    /// The buffer for the next read from a tunnel on this thread. It is empty while a [`Chunks`] has taken it; the next
    /// read then allocates another one.
    static CHUNK_BUFFER: Cell<Vec<Bytes>> = const { Cell::new(Vec::new()) };
}

/// Chunks that were read from QUIC and not written yet. It holds no memory while it is empty.
///
/// [`Self::poll_fill`] takes the thread's buffer, and keeps it only if chunks have arrived. The caller writes the
/// chunks of [`Self::waiting`], and then returns the buffer with [`Self::clear`]. `advance` does that by itself after
/// the last byte.
#[derive(Default)]
pub(super) struct Chunks {
    /// The thread's buffer, while this has chunks. Those from `next` to `filled` are not written yet.
    buffer: Vec<Bytes>,
    next: usize,
    filled: usize,
}

impl Chunks {
    /// Reads the next chunks. Returns `false` at the end of the stream. All earlier chunks must have been written.
    pub(super) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut TunnelRecv,
    ) -> Poll<Result<bool, StreamError>> {
        debug_assert_eq!(self.next, self.filled, "unwritten chunks would be lost");

        let mut buffer = CHUNK_BUFFER.take();
        buffer.resize(CHUNKS, Bytes::new());
        let polled = from.poll_read_chunks(cx, &mut buffer, CHUNK_BYTES_MAX);
        if let Poll::Ready(Ok(Some(filled))) = polled {
            *self = Self {
                buffer,
                next: 0,
                filled,
            };
        } else {
            CHUNK_BUFFER.set(buffer);
        }
        polled.map_ok(|filled| filled.is_some())
    }

    /// Returns the chunks that are not written yet.
    pub(super) fn waiting(&mut self) -> &mut [Bytes] {
        &mut self.buffer[self.next..self.filled]
    }

    /// Removes bytes that were written.
    fn advance(&mut self, mut bytes: usize) {
        while bytes > 0 {
            let chunk = &mut self.buffer[self.next];
            let taken = bytes.min(chunk.len());
            chunk.advance(taken);
            bytes -= taken;
            if chunk.is_empty() {
                // Frees the packet's buffer now, not when the slot is reused.
                *chunk = Bytes::new();
                self.next += 1;
            }
        }
        if self.next == self.filled {
            self.clear();
        }
    }

    /// Removes all chunks, and returns the buffer to the thread.
    pub(super) fn clear(&mut self) {
        self.next = 0;
        self.filled = 0;
        CHUNK_BUFFER.set(std::mem::take(&mut self.buffer));
    }
}

/// Copies from a tunnel to a socket, and shuts the socket down at the tunnel's FIN.
#[derive(Default)]
pub(super) struct TunnelToSocket {
    chunks: Chunks,
    /// Whether the socket was written since its last flush.
    unflushed: bool,
    pub(super) end: End,
    /// Completes when the peer stops the stream or the connection ends. It is polled while the tunnel is not read,
    /// that is, when this direction has ended or the socket accepts no bytes.
    refused: Option<Pin<Box<dyn Future<Output = StreamError> + Send>>>,
}

impl TunnelToSocket {
    /// Copies until a side blocks. Is ready when the direction has ended.
    ///
    /// Keep polling while the other direction is open: this also reports that the peer has stopped that direction,
    /// which an idle sender would not notice.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        io: &mut (dyn AsyncWrite + Unpin),
        tunnel: &mut TunnelStream,
    ) -> Result<Poll<()>, ForwardError> {
        debug_assert!(self.end == End::Open || self.chunks.next == self.chunks.filled);

        loop {
            match self.poll_write(cx, io) {
                Poll::Ready(result) => result.map_err(ForwardError::Socket)?,
                Poll::Pending => {
                    self.check_stopped(cx, &tunnel.send)?;
                    return Ok(Poll::Pending);
                }
            }

            match self.end {
                End::Done | End::Failed => {
                    self.check_stopped(cx, &tunnel.send)?;
                    return Ok(Poll::Ready(()));
                }
                End::Ending => match Pin::new(&mut *io).poll_shutdown(cx) {
                    Poll::Ready(result) => {
                        result.map_err(ForwardError::Socket)?;
                        self.end = End::Done;
                    }
                    Poll::Pending => return Ok(Poll::Pending),
                },
                End::Open => match self.chunks.poll_fill(cx, &mut tunnel.recv) {
                    Poll::Ready(Ok(true)) => {}
                    Poll::Ready(Ok(false)) => self.end = End::Ending,
                    Poll::Ready(Err(error)) => return Err(error.into()),
                    Poll::Pending => {
                        // A buffered socket (TLS) may hold back the end of a message.
                        if self.unflushed {
                            match Pin::new(&mut *io).poll_flush(cx) {
                                Poll::Ready(result) => {
                                    result.map_err(ForwardError::Socket)?;
                                    self.unflushed = false;
                                }
                                Poll::Pending => {}
                            }
                        }
                        return Ok(Poll::Pending);
                    }
                },
            }
        }
    }

    /// Returns an error if the peer has stopped the stream or the connection has ended; otherwise, registers this task
    /// to be woken then. This concerns the opposite direction, in which this node sends.
    fn check_stopped(
        &mut self,
        cx: &mut Context<'_>,
        send: &TunnelSend,
    ) -> Result<(), ForwardError> {
        // For a finished stream, `refused` also completes when the peer has received all of it, which is no failure.
        if send.is_finished() {
            return Ok(());
        }
        let refused = self.refused.get_or_insert_with(|| Box::pin(send.refused()));
        match refused.as_mut().poll(cx) {
            Poll::Ready(error) => Err(error.into()),
            Poll::Pending => Ok(()),
        }
    }

    /// Writes the waiting chunks to the socket. Completes when none is left.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        io: &mut (dyn AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        loop {
            let waiting = self.chunks.waiting();
            if waiting.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let written = ready!(poll_write_chunks(cx, io, waiting.iter()))?;
            self.unflushed = true;
            self.chunks.advance(written);
        }
    }
}

/// Writes up to [`CHUNKS`] of `chunks` with one system call, and returns the number of written bytes. A write of zero
/// bytes is an error.
pub(super) fn poll_write_chunks<'a>(
    cx: &mut Context<'_>,
    io: &mut (dyn AsyncWrite + Unpin),
    mut chunks: impl ExactSizeIterator<Item = &'a Bytes>,
) -> Poll<io::Result<usize>> {
    let io = Pin::new(io);
    let count = chunks.len().min(CHUNKS);
    let written = if count == 1
        && let Some(chunk) = chunks.next()
    {
        ready!(io.poll_write(cx, chunk))?
    } else {
        let mut slices = [IoSlice::new(&[]); CHUNKS];
        for (slice, chunk) in slices.iter_mut().zip(chunks) {
            *slice = IoSlice::new(chunk);
        }
        ready!(io.poll_write_vectored(cx, &slices[..count]))?
    };
    Poll::Ready(match written {
        0 => Err(io::ErrorKind::WriteZero.into()),
        _ => Ok(written),
    })
}

thread_local! {
    /// The block for the next read. All streams of a thread share it, because a pending read does not change it.
    static BLOCK: RefCell<BytesMut> = RefCell::new(BytesMut::new());
}

/// Reads the available bytes into the thread's block. Returns empty bytes at the end of the stream.
///
/// A large read is returned as a slice of the block, and a small one as a copy, see [`COPY_BYTES_MAX`].
pub(super) fn poll_read_block(
    cx: &mut Context<'_>,
    io: &mut (dyn AsyncRead + Unpin),
) -> Poll<io::Result<Bytes>> {
    BLOCK.with_borrow_mut(|block| {
        // Bytes that an earlier read had left here would go to the wrong stream.
        debug_assert!(block.is_empty());

        if block.capacity() < READ_BYTES_MIN {
            // Reuses the previous block if no slice of it is left. Under a low memory limit, blocks are smaller.
            block.reserve(stream_buffer_bytes(BLOCK_BYTES));
        }
        let read = ready!(tokio_util::io::poll_read_buf(Pin::new(io), cx, block))?;
        Poll::Ready(Ok(if read <= COPY_BYTES_MAX {
            let copy = Bytes::copy_from_slice(block);
            block.clear();
            copy
        } else {
            block.split().freeze()
        }))
    })
}
