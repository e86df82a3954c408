//! The receiving half of a stream.
//!
//! The application reads a [`RecvStream`] in its own task, under the lock of the connection. If there is no data, the
//! stream stores its waker, and the [endpoint's task](super::drive) wakes it when some arrives. A read takes its bytes
//! from one of three places:
//!
//! | place | when |
//! |---|---|
//! | the stream in quinn-proto | usually |
//! | its [lanes](super::lanes), extra QUIC streams that continue it | the reader needs more than one window |
//! | its [`Tail`], a buffer for its last bytes | the sender has failed, and announced where the stream breaks off |

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use quinn::{ClosedStream, ReadError, ReadToEndError, StreamId, VarInt};
use tokio::io::{AsyncRead, ReadBuf};

use super::connection::Connection;
use super::lanes::{LaneBudget, WindowTuner};
use super::source::{End, Source, next_of};
use super::tail::Tail;

/// The receiving half of a stream. If it is dropped before the end of the stream, the peer is asked to stop sending.
#[derive(Debug)]
pub struct RecvStream {
    connection: Connection,
    id: StreamId,
    /// Number of bytes read.
    offset: u64,
    /// Whether the end was read, or the stream was stopped.
    is_over: bool,
    /// The code of a reset that was read after all data. Each further read returns it again, because an end of stream
    /// would look like success.
    reset: Option<VarInt>,
    /// Measures the reader's rate, to decide how many lanes the stream needs.
    tuner: WindowTuner,
}

impl RecvStream {
    pub(super) fn new(connection: Connection, id: StreamId) -> Self {
        Self {
            connection,
            id,
            offset: 0,
            is_over: false,
            reset: None,
            tuner: WindowTuner::default(),
        }
    }

    /// Reads available data into `buffer`, at least one byte. Returns `None` at the end of the stream.
    ///
    /// # Errors
    /// Returns an error if the stream was reset or the connection has ended.
    pub async fn read(&mut self, buffer: &mut [u8]) -> Result<Option<usize>, ReadError> {
        let is_empty = buffer.is_empty();
        let mut buffer = ReadBuf::new(buffer);
        poll_fn(|cx| self.poll_read_buf(cx, &mut buffer)).await?;
        let read = buffer.filled().len();
        Ok((read > 0 || is_empty).then_some(read))
    }

    /// Reads available data into `buffer`. Adds nothing at the end of the stream.
    pub(crate) fn poll_read_buf(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<Result<(), ReadError>> {
        if buffer.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        self.poll_chunks(Some(cx.waker()), |next| {
            let before = buffer.remaining();
            while buffer.remaining() > 0 {
                match next(buffer.remaining()) {
                    Ok(bytes) => buffer.put_slice(&bytes),
                    Err(end) => return (before - buffer.remaining(), Some(end)),
                }
            }
            (before, None)
        })
        .map_ok(|_| ())
    }

    /// Reads the next chunks without copying them, at most `bytes_max` bytes in total. Returns the number of filled
    /// `chunks`, or `None` at the end of the stream.
    pub(crate) fn poll_read_chunks(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
        bytes_max: usize,
    ) -> Poll<Result<Option<usize>, ReadError>> {
        let polled = self.poll_chunks(Some(cx.waker()), |next| {
            let mut bytes_left = bytes_max;
            for (filled, slot) in chunks.iter_mut().enumerate() {
                if bytes_left == 0 {
                    return (filled, None);
                }
                match next(bytes_left) {
                    Ok(bytes) => {
                        bytes_left -= bytes.len();
                        *slot = bytes;
                    }
                    Err(end) => return (filled, Some(end)),
                }
            }
            (chunks.len(), None)
        });
        polled.map_ok(|filled| (filled > 0).then_some(filled))
    }

    /// Reads to the end of the stream, at most `max` bytes.
    ///
    /// # Errors
    /// Returns an error if there is more data, if the stream was reset, or if the connection has ended.
    pub async fn read_to_end(&mut self, max: usize) -> Result<Vec<u8>, ReadToEndError> {
        let mut all = Vec::new();
        let mut chunks = [const { Bytes::new() }; 8];
        while let Some(filled) =
            poll_fn(|cx| self.poll_read_chunks(cx, &mut chunks, usize::MAX)).await?
        {
            for chunk in &chunks[..filled] {
                if chunk.len() > max - all.len() {
                    return Err(ReadToEndError::TooLong);
                }
                all.extend_from_slice(chunk);
            }
        }
        Ok(all)
    }

    /// Returns a number that is the same for all streams of an open connection, and differs between open connections.
    pub(crate) fn connection_id(&self) -> usize {
        Arc::as_ptr(self.connection.shared()).addr()
    }

    /// Returns whether data waits to be read. [`crate::stall`] uses this and [`Self::windows`] to estimate the memory
    /// that unread streams hold.
    pub(crate) fn has_data(&mut self) -> bool {
        // A read of 0 bytes consumes nothing, but succeeds only if there is data. The amount 1 represents that success.
        let polled = self.poll_chunks(None, |next| match next(0) {
            Ok(_) => (1, None),
            Err(end) => (0, Some(end)),
        });
        matches!(polled, Poll::Ready(Ok(1)))
    }

    /// Returns how many flow-control windows the stream's unread data can occupy now: its own, and one for each lane
    /// that waits for the reader.
    pub(crate) fn windows(&self) -> usize {
        let state = self.connection.shared().lock();
        let lanes = state.lanes.as_ref();
        let waiting = lanes.map_or(0, |lanes| lanes.incoming.waiting(self.id));
        // A tail has taken over the bytes of the lanes, so its own count applies.
        1 + state.tails.get(&self.id).map_or(waiting, Tail::lanes)
    }

    /// Permits the sender to open lanes if the stream's window limits the reader, and the node's memory `budget` allows
    /// more. Call it after each read.
    pub(crate) fn tune_window(&mut self, budget: &Arc<LaneBudget>) {
        // The first bytes only fill the socket buffers behind the reader, so they do not show its real rate.
        if self.offset < budget.ignored_bytes
            || !self.tuner.is_due(self.offset, budget.window_bytes)
        {
            return;
        }
        let shared = self.connection.shared();
        let mut locked = shared.lock();
        let state = &mut *locked;

        // The tuner needs the round-trip time without queues. The lowest one never expires, so it is too low once the
        // route has become longer. Half of the current round-trip time therefore serves as a lower bound.
        let rtt = state.min_rtt().max(state.proto.rtt() / 2);
        let now = shared.now();
        let wanted = self.tuner.lanes(now, self.offset, budget.window_bytes, rtt);
        let has_ended = self.is_over || self.reset.is_some() || state.tails.contains_key(&self.id);
        if wanted == 0 || has_ended || !budget.has_room() {
            return;
        }

        // The permit is a message on a stream of its own, and must not wait behind this side's bulk data.
        state.make_room_for_small_write();
        let lanes = state.lanes.get_or_insert_default();
        let proto = &mut state.proto;
        if lanes
            .incoming
            .permit(proto, (self.id, self.offset), wanted, now, budget)
        {
            // Each lane is a unidirectional stream, so the peer's limit for those must cover the permit.
            lanes.allow_streams(proto);
            drop(locked);
            shared.wake_driver();
        }
    }

    /// The common part of all reads: finds the stream's next bytes, and handles its end.
    ///
    /// `take` receives a function that returns the next chunk up to a given length, or the reason why there is none. It
    /// calls that function as often as it likes, and returns how much it took, in any unit, and the reason if it met
    /// one.
    ///
    /// The result is the amount that `take` took, which is 0 at the end of the stream. If the stream runs out of data,
    /// `waker` is woken when more arrives.
    fn poll_chunks(
        &mut self,
        waker: Option<&Waker>,
        take: impl FnOnce(&mut dyn FnMut(usize) -> Result<Bytes, End>) -> (usize, Option<End>),
    ) -> Poll<Result<usize, ReadError>> {
        if let Some(code) = self.reset {
            return Poll::Ready(Err(ReadError::Reset(code)));
        }
        if self.is_over {
            return Poll::Ready(Ok(0));
        }
        let shared = self.connection.shared();
        let mut locked = shared.lock();
        let state = &mut *locked;
        // Skip a read that would find nothing: new data removes the waker, so none has arrived while it is still
        // registered. This is common, because a forwarding task polls both directions whenever one of them has data.
        if let Some(waiting) = state.readers.get(&self.id)
            && waker.is_none_or(|waker| waiting.will_wake(waker))
        {
            return Poll::Pending;
        }

        // Reading frees flow-control credit, which the endpoint's task may have to send to the peer. Only a direct read
        // from quinn-proto reports whether it must, so after a read from a tail or from lanes, the task is always
        // woken.
        let offset = &mut self.offset;
        let (taken, end, may_transmit) = if let Some(tail) = state.tails.get_mut(&self.id) {
            let mut source = Source::new(&mut state.proto, &mut state.lanes, self.id);
            let (taken, end) = take(&mut |max| {
                let bytes = tail.next(&mut source, *offset, max)?;
                *offset += bytes.len() as u64;
                Ok(bytes)
            });
            if matches!(end, Some(End::Finished | End::Reset(_))) {
                state.tails.remove(&self.id);
            }
            (taken, end, true)
        } else if let Some(lanes) = &mut state.lanes
            && lanes.incoming.has(self.id)
        {
            let (taken, end) = take(&mut |max| {
                let chunk = lanes.incoming.next(&mut state.proto, self.id, max)?;
                *offset += chunk.bytes.len() as u64;
                Ok(chunk.bytes)
            });
            (taken, end, true)
        } else {
            let mut stream = state.proto.recv_stream(self.id);
            let mut chunks = stream.read(true)?;
            let (taken, end) = take(&mut |max| {
                let chunk = next_of(&mut chunks, max)?;
                *offset += chunk.bytes.len() as u64;
                Ok(chunk.bytes)
            });
            (taken, end, chunks.finalize().should_transmit())
        };

        let polled = match end {
            None => Poll::Ready(Ok(taken)),
            Some(End::Finished) => {
                self.is_over = true;
                Poll::Ready(Ok(taken))
            }
            Some(End::Reset(code)) => {
                self.reset = Some(code);
                if let Some(lanes) = &mut state.lanes {
                    lanes.incoming.stop(&mut state.proto, self.id, code);
                }
                // Bytes that precede the reset are returned first. The next read then returns `self.reset`.
                match taken {
                    0 => Poll::Ready(Err(ReadError::Reset(code))),
                    _ => Poll::Ready(Ok(taken)),
                }
            }
            Some(End::Blocked) => {
                self.tuner.reader_waits();
                // After the end of the connection, nothing would remove the waker, and the check above would leave all
                // further reads pending.
                if let Some(waker) = waker.filter(|_| state.ended.is_none()) {
                    state.readers.insert(self.id, waker.clone());
                }
                match &state.ended {
                    _ if taken > 0 => Poll::Ready(Ok(taken)),
                    Some(error) => Poll::Ready(Err(ReadError::ConnectionLost(error.clone()))),
                    None => Poll::Pending,
                }
            }
        };
        drop(locked);
        if may_transmit {
            shared.wake_driver();
        }
        polled
    }

    /// Returns the peer's current address.
    #[doc(hidden)]
    #[must_use]
    pub fn remote_address(&self) -> std::net::SocketAddr {
        self.connection.remote_address()
    }

    /// Asks the peer to stop sending, with a reason. Received data is dropped.
    ///
    /// # Errors
    /// Returns an error if the stream has already ended.
    pub fn stop(&mut self, code: VarInt) -> Result<(), ClosedStream> {
        let shared = self.connection.shared();
        let mut state = shared.lock();
        let stopped = state.source(self.id).stop(code);
        // A tail stops its stream when the last byte has arrived. The resulting error does not concern the caller.
        if state.tails.remove(&self.id).is_none() {
            stopped?;
        }

        let waiting = state.readers.remove(&self.id);
        drop(state);
        shared.wake_driver();
        self.is_over = true;
        // The reader may be in another task, which nothing else would wake.
        if let Some(waiting) = waiting {
            waiting.wake();
        }
        Ok(())
    }
}

impl AsyncRead for RecvStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().poll_read_buf(cx, buffer).map_err(Into::into)
    }
}

impl Drop for RecvStream {
    fn drop(&mut self) {
        let shared = self.connection.shared();
        let mut state = shared.lock();
        state.readers.remove(&self.id);
        state.tails.remove(&self.id);
        let lanes = state.lanes.as_ref();
        let has_lanes = lanes.is_some_and(|lanes| lanes.incoming.has(self.id));
        // A stream that has ended needs no STOP_SENDING. One with lanes is stopped even then, because only that frees
        // the state of its lanes and their share of the node's budget.
        if !has_lanes && (self.is_over || state.ended.is_some()) {
            return;
        }

        let stopped = state.source(self.id).stop(0u32.into());
        drop(state);
        if has_lanes || stopped.is_ok() {
            shared.wake_driver();
        }
    }
}
