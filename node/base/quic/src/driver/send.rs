//! The sending half of a stream.
//!
//! The application writes to a [`SendStream`] in its own task, under the lock of the connection. A write only passes
//! the bytes to quinn-proto, and the [endpoint's task](super::drive) sends them. Three mechanisms take part in it:
//!
//! - [`super::room`] classifies the write as *small* or as *bulk data*, and limits the unacknowledged bytes for each
//!   kind.
//! - [`super::schedule`] sets the stream's priority, so that small writes are sent first.
//! - [`super::lanes`] lets a stream with a full window continue on extra QUIC streams, its *lanes*. The QUIC stream
//!   that takes the next bytes is the *carrier*.
//!
//! A stream can also stand for a [UDP flow](super::flows). Its `SendStream` then sends and receives the flow's
//! datagrams.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use mesh_proto::flow::{PacketQueue, flows_max};
use quinn::{ClosedStream, ConnectionError, StreamId, VarInt, WriteError, Written};
use quinn_proto::FinishError;
use tokio::io::AsyncWrite;

use super::connection::{Connection, State};
use super::flows::{self, Datagrams, QueuedPacket};
use super::room::{BlockedWriter, RecentWrites};
use super::schedule::Run;
use super::tail::reason;

/// The sending half of a stream. Dropping it finishes the stream, as in quinn. If the data is incomplete, reset the
/// stream first.
#[derive(Debug)]
pub struct SendStream {
    connection: Connection,
    id: StreamId,
    /// Decides whether the next write is small.
    recent: RecentWrites,
    /// The stream's current priority, and how long it keeps it.
    run: Run,
    /// Whether the last write was bulk data and did not fit. The next one is then its remainder, and does not get the
    /// priority of a small write, however short it is.
    has_remainder: bool,
    /// Number of bytes written.
    offset: u64,
}

impl SendStream {
    pub(super) fn new(connection: Connection, id: StreamId) -> Self {
        let recent = RecentWrites::new(connection.shared().now());
        Self {
            connection,
            id,
            recent,
            run: Run::default(),
            has_remainder: false,
            offset: 0,
        }
    }

    /// Returns whether the stream belongs to `connection`.
    pub(crate) fn is_on(&self, connection: &Connection) -> bool {
        Arc::ptr_eq(self.connection.shared(), connection.shared())
    }

    /// Returns the number of bytes written.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the code with which either side has closed the connection. Returns `None` while it is open, and if it
    /// has ended without a code of the application, as after a timeout.
    pub(crate) fn close_code(&self) -> Option<VarInt> {
        let state = self.connection.shared().lock();
        match &state.ended {
            Some(ConnectionError::ApplicationClosed(close)) => Some(close.error_code),
            Some(_) | None => state.own_close_code,
        }
    }

    /// Marks the stream as a UDP flow, or changes its use of datagrams. Returns the number that identifies the flow in
    /// datagrams, or `None` if a much older flow still has that number.
    pub(crate) fn set_flow(&self, datagrams: Datagrams) -> Option<u32> {
        let mut state = self.connection.shared().lock();
        let flows = state.flows.get_or_insert_default();
        flows
            .set(self.id, datagrams)
            .then(|| flows::number(self.id))
    }

    /// Marks a stream of the peer as a UDP flow without datagrams. Unlike [`Self::set_flow`], this applies the limit
    /// for the peer's flows, and returns that limit as the error if the peer has reached it.
    pub(crate) fn admit_flow(&self) -> Result<(), usize> {
        let mut state = self.connection.shared().lock();
        // Flows may use only a share of the peer's streams. One flow is allowed even if that share rounds down to 0.
        let flows_max = flows_max(state.streams_max).max(1);
        let flows = state.flows.get_or_insert_default();
        if flows.count(self.id) >= flows_max {
            return Err(flows_max);
        }
        flows.set(self.id, Datagrams::Unused);
        Ok(())
    }

    /// Queues a packet of the flow as a datagram if the flow may send datagrams and the packet fits. Otherwise, it
    /// queues the packet in `for_stream`, which the caller must write to this stream.
    pub(crate) fn queue_packet(
        &self,
        payload: &[u8],
        for_stream: &mut PacketQueue,
    ) -> QueuedPacket {
        let shared = self.connection.shared();
        let mut state = shared.lock();
        let bytes_max = state.proto.datagrams().max_size().unwrap_or(0);
        let flows = state.flows.get_or_insert_default();
        let now = shared.now();
        let queued = flows.send(self.id, payload, bytes_max, for_stream, || now);
        state.silence.written(now, self.id);
        drop(state);
        if queued.is_datagram {
            shared.wake_driver();
        }
        queued
    }

    /// Takes a packet of the flow that arrived as a datagram, and adds the number of dropped ones to `dropped`.
    pub(crate) fn poll_datagram(&self, cx: &Context<'_>, dropped: &mut u64) -> Poll<Bytes> {
        match &mut self.connection.shared().lock().flows {
            Some(flows) => flows.poll_recv(self.id, cx, dropped),
            None => Poll::Pending,
        }
    }

    /// Writes all of `bytes`, and waits for flow control.
    ///
    /// # Errors
    /// Returns an error if the peer has stopped the stream, or if the connection or the stream has ended.
    pub async fn write_all(&mut self, mut bytes: &[u8]) -> Result<(), WriteError> {
        while !bytes.is_empty() {
            let written = poll_fn(|cx| self.poll_write(cx, bytes)).await?;
            bytes = &bytes[written..];
        }
        Ok(())
    }

    /// Writes as much of `bytes` as fits.
    pub(crate) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<Result<usize, WriteError>> {
        self.poll_with(cx, bytes.len(), |stream| {
            stream.write(bytes).map(|written| (written, written))
        })
    }

    /// Writes as much of `chunks` as fits without copying them, and leaves the rest in them.
    pub(crate) fn poll_write_chunks(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<Written, WriteError>> {
        let bytes = chunks.iter().map(Bytes::len).sum();
        self.poll_with(cx, bytes, |stream| {
            let written = stream.write_chunks(chunks)?;
            Ok((written.bytes, written))
        })
    }

    /// The common part of all writes: sets the limit and the priority, calls `write` on the carrier, and records the
    /// result.
    ///
    /// `bytes` is the length of the data. `write` returns how many of these bytes it wrote, and the value for the
    /// caller.
    fn poll_with<T>(
        &mut self,
        cx: &mut Context<'_>,
        bytes: usize,
        write: impl FnOnce(
            &mut quinn_proto::SendStream<'_>,
        ) -> Result<(usize, T), quinn_proto::WriteError>,
    ) -> Poll<Result<T, WriteError>> {
        let shared = self.connection.shared();
        let mut state = shared.lock();
        if let Some(error) = &state.ended {
            return Poll::Ready(Err(WriteError::ConnectionLost(error.clone())));
        }

        let now = shared.now();
        let is_small = self.recent.is_small_with(now, bytes);
        if let Some(room) = state.room {
            room.before_write(&mut state.proto, is_small);
        }

        // The continuation of a bulk transfer may use the space for small writes, but does not get their priority.
        let has_priority = is_small && !self.recent.was_bulk() && !self.has_remainder;
        let carrier = state.carrier(self.id);
        let written = carrier.clone().and_then(|carrier| {
            let priority = state
                .schedule
                .priority(&mut self.run, self.offset, has_priority);
            let mut stream = state.proto.send_stream(carrier);
            if let Some(priority) = priority {
                // This fails only on a closed stream, which the write below reports.
                let _ = stream.set_priority(priority);
            }
            write(&mut stream)
        });
        self.has_remainder = !has_priority && !matches!(written, Ok((count, _)) if count == bytes);

        match written {
            Ok((bytes, written)) => {
                state.schedule.written(now, bytes as u64, has_priority);
                // The peer must acknowledge this data soon, or the path is probed.
                state.silence.written(now, self.id);
                if let Some(lanes) = &mut state.lanes {
                    // A pending request for a lane names an offset that is now out of date.
                    lanes.outgoing.withdraw(self.id);
                }

                state.writes += 1;
                // Wake the task that awaits `Connection::sent_traffic`. The control stream does not count as traffic,
                // because idle nodes use it too.
                if super::silence::carries_traffic(self.id) {
                    state.has_sent_traffic = true;
                    if let Some(watcher) = state.traffic_watcher.take() {
                        watcher.wake();
                    }
                }
                self.recent.add(bytes, state.writes);
                // If the stream makes very many short writes, delay the next packet briefly so that they share it.
                if self.recent.is_chatty(state.min_rtt()) {
                    state.schedule.collect(now);
                }

                self.offset += bytes as u64;
                drop(state);
                shared.wake_driver();
                Poll::Ready(Ok(written))
            }
            Err(quinn_proto::WriteError::Blocked) => {
                let writer = BlockedWriter {
                    waker: cx.waker().clone(),
                    last: self.recent.last,
                };
                state.writers.insert(self.id, writer);
                // The endpoint's task opens a requested lane, and then wakes this writer.
                if carrier.is_ok_and(|carrier| self.request_lane(&mut state, carrier, now)) {
                    drop(state);
                    shared.wake_driver();
                }
                Poll::Pending
            }
            Err(quinn_proto::WriteError::Stopped(code)) => {
                // Besides the reason, a STOP_SENDING code can hold a stream length (see `tail.rs`). Strip that.
                Poll::Ready(Err(WriteError::Stopped(reason(code))))
            }
            Err(quinn_proto::WriteError::ClosedStream) => {
                Poll::Ready(Err(WriteError::ClosedStream))
            }
        }
    }

    /// Requests a lane if the peer has permitted one and the window of `carrier` is full. Returns whether it did.
    fn request_lane(&self, state: &mut State, carrier: StreamId, now: Instant) -> bool {
        let lanes = state.lanes.as_ref();
        if !lanes.is_some_and(|lanes| lanes.outgoing.may_request(self.id, now)) {
            return false;
        }

        // A write is blocked either by the stream's window or by the connection's limit for bulk data. A lane helps
        // only in the first case. To find out which it is, raise the connection's limit and try an empty write.
        state.make_room_for_small_write();
        let probe = state.proto.send_stream(carrier).write(&[]);
        let is_full = probe == Err(quinn_proto::WriteError::Blocked);
        if is_full && let Some(lanes) = &mut state.lanes {
            lanes.outgoing.request(self.id, self.offset);
        }
        is_full
    }

    /// Finishes the stream: no more data follows, and the peer reads the end after the last byte.
    ///
    /// # Errors
    /// Returns an error if the stream has already ended.
    pub fn finish(&mut self) -> Result<(), ClosedStream> {
        let shared = self.connection.shared();
        let finished = shared.lock().finish(self.id);
        match finished {
            Ok(()) => {
                shared.wake_driver();
                Ok(())
            }
            // The peer has stopped the stream, and needs no end.
            Err(FinishError::Stopped(_)) => Ok(()),
            Err(FinishError::ClosedStream) => Err(ClosedStream::default()),
        }
    }

    /// Resets the stream: the peer reads `code`, and its unread data is dropped.
    ///
    /// # Errors
    /// Returns an error if the stream has already ended.
    pub fn reset(&mut self, code: VarInt) -> Result<(), ClosedStream> {
        let shared = self.connection.shared();
        shared.lock().reset(self.id, code)?;
        shared.wake_driver();
        Ok(())
    }

    /// Completes with the peer's code when it stops the stream, or with `None` when it has received all data of a
    /// finished stream.
    ///
    /// # Errors
    /// Returns an error if the connection ends first.
    pub fn stopped(
        &self,
    ) -> impl Future<Output = Result<Option<VarInt>, ConnectionError>> + Send + 'static {
        let connection = self.connection.clone();
        let id = self.id;
        async move {
            loop {
                let changed = {
                    let mut state = connection.shared().lock();
                    match state.proto.send_stream(id).stopped() {
                        // quinn-proto forgets a stream once the peer has acknowledged its end.
                        Err(_) => return Ok(None),
                        Ok(Some(code)) => return Ok(Some(reason(code))),
                        Ok(None) => {}
                    }
                    if let Some(error) = &state.ended {
                        return Err(error.clone());
                    }
                    // Created under the lock, so that no notification is missed.
                    state
                        .stopped
                        .entry(id)
                        .or_default()
                        .clone()
                        .notified_owned()
                };
                changed.await;
            }
        }
    }
}

impl AsyncWrite for SendStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Self::poll_write(self.get_mut(), cx, bytes).map_err(Into::into)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The endpoint's task sends the data.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.get_mut().finish().map_err(Into::into))
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        let shared = self.connection.shared();
        let mut state = shared.lock();
        state.writers.remove(&self.id);
        if let Some(flows) = &mut state.flows {
            flows.remove(self.id);
        }
        // Remove the notifier if no task waits for it, because it is never notified for a stream that was reset.
        if let Some(waited_for) = state.stopped.get(&self.id)
            && Arc::strong_count(waited_for) == 1
        {
            state.stopped.remove(&self.id);
        }

        if state.ended.is_some() {
            return;
        }

        let changed = match state.finish(self.id) {
            Ok(()) => true,
            // A stream that the peer has stopped cannot be finished. Only a reset frees it.
            Err(FinishError::Stopped(code)) => state.reset(self.id, reason(code)).is_ok(),
            Err(FinishError::ClosedStream) => false,
        };
        drop(state);
        if changed {
            shared.wake_driver();
        }
    }
}
