//! One hop of a UDP flow: a stream, and datagrams for the packets that fit.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt as _;
use mesh_proto::close::ResetCode;
use mesh_proto::flow::PacketQueue;
use mesh_proto::wire::PacketReader;

pub use crate::driver::Datagrams;
use crate::stream::{StreamError, TunnelSend, TunnelStream};

/// The most bytes that are read from the stream at once. Small packets are joined into writes of about this size.
const CHUNK_BYTES: usize = 32 << 10;

impl TunnelSend {
    /// Marks the stream as a flow until it is dropped, or changes its use of datagrams. Returns the number for its
    /// datagrams, or `None` if it cannot have any.
    pub fn set_flow(&mut self, datagrams: Datagrams) -> Option<u32> {
        self.stream.set_flow(datagrams)
    }

    /// Marks a stream of the peer as a flow, without datagrams.
    ///
    /// # Errors
    /// Returns the connection's limit of flows if the peer has reached it.
    pub fn admit_flow(&mut self) -> Result<(), usize> {
        self.stream.admit_flow()
    }
}

/// Sends and receives the packets of a flow. Sending never waits. Dropping it resets the stream.
#[derive(Debug)]
pub struct TunnelFlow {
    stream: TunnelStream,
    reader: PacketReader,
    /// Packets with their sizes, which wait for room in the stream.
    waiting: PacketQueue,
    /// The rest of the packets that are being written.
    writing: Bytes,
    /// Received packets that were dropped, and not yet reported.
    dropped: u64,
    /// How the stream has ended. It is reported after the datagrams that have arrived.
    end: Option<Result<(), StreamError>>,
}

impl TunnelFlow {
    /// Wraps the stream of a flow after its answer.
    #[must_use]
    pub fn new(stream: TunnelStream) -> Self {
        Self {
            stream,
            reader: PacketReader::default(),
            waiting: PacketQueue::default(),
            writing: Bytes::new(),
            dropped: 0,
            end: None,
        }
    }

    /// Queues a packet, and returns the number of dropped ones. Call [`Self::flush`] afterwards.
    pub fn send(&mut self, packet: &[u8]) -> u64 {
        let queued = self
            .stream
            .send
            .stream
            .queue_packet(packet, &mut self.waiting);
        if queued.is_datagram {
            self.stream.meter().add_sent(packet.len());
        }
        queued.dropped
    }

    /// Writes waiting packets to the stream, and wakes the task when there is room for the others.
    pub fn flush(&mut self, cx: &mut Context<'_>) {
        loop {
            if self.writing.is_empty() {
                let mut joined = Vec::new();
                while joined.len() < CHUNK_BYTES
                    && let Some(packet) = self.waiting.pop()
                {
                    joined.extend_from_slice(&packet);
                }
                self.writing = joined.into();
            }
            // The other direction reports a failure, with the reason.
            if self.writing.is_empty()
                || !matches!(
                    self.stream.send.poll_write_chunk(cx, &mut self.writing),
                    Poll::Ready(Ok(()))
                )
            {
                return;
            }
        }
    }

    /// Returns the next packet, or `None` when the peer has ended the flow.
    pub fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        // The stream comes first, because it has the first packet.
        if self.end.is_none() {
            match self.poll_stream(cx) {
                Poll::Ready(Ok(Some(packet))) => return Poll::Ready(Ok(Some(packet))),
                Poll::Ready(end) => self.end = Some(end.and_then(|_| self.check_not_refused())),
                Poll::Pending => {}
            }
        }
        if let Poll::Ready(packet) = self.stream.send.stream.poll_datagram(cx, &mut self.dropped) {
            self.stream.meter().add_received(packet.len());
            return Poll::Ready(Ok(Some(packet)));
        }
        self.end
            .clone()
            .map_or(Poll::Pending, |end| Poll::Ready(end.map(|()| None)))
    }

    fn poll_stream(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        loop {
            if let Some(packet) = self.reader.pop() {
                return Poll::Ready(Ok(Some(packet)));
            }
            let mut chunk = [Bytes::new()];
            if ready!(
                self.stream
                    .recv
                    .poll_read_chunks(cx, &mut chunk, CHUNK_BYTES)
            )?
            .is_none()
            {
                return Poll::Ready(Ok(None));
            }
            self.reader.push(&chunk[0]);
        }
    }

    fn check_not_refused(&self) -> Result<(), StreamError> {
        let refusal = StreamError::Reset(ResetCode::Refused.code().into());
        let stopped = self.stream.send.refused().now_or_never();
        stopped.filter(|why| *why == refusal).map_or(Ok(()), Err)
    }

    /// Returns the number of received packets that were dropped since the last call.
    pub const fn take_dropped(&mut self) -> u64 {
        std::mem::replace(&mut self.dropped, 0)
    }

    /// Ends the flow in order.
    pub fn finish(&mut self) {
        self.stream.send.finish();
    }

    /// Ends the flow because its target's port is closed. The peer receives a [`ResetCode::Refused`] after all packets. A
    /// reset would discard them, and even the answer to the dial.
    pub fn refuse(&mut self) {
        self.stream.meter().note_cut(ResetCode::Refused.as_str());
        self.stream.recv.stop(ResetCode::Refused);
        self.finish();
    }
}
