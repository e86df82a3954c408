//! Takes the received bytes of a stream out of quinn-proto.
//!
//! The bytes arrive on the stream itself or on its [lanes](super::lanes), the extra QUIC streams on which a fast stream
//! continues. [`Source`] hides that difference from the code that stops a stream or buffers its [last
//! bytes](super::tail).

use quinn::{ClosedStream, StreamId, VarInt};
use quinn_proto::{Chunk, Chunks, Connection, ReadError};

use super::lanes::{LaneGuard, Lanes};
use super::tail::reason;

/// Why there is no next chunk of a stream.
#[derive(Debug, Clone, Copy)]
pub(super) enum End {
    /// The stream has ended, and all its bytes were read.
    Finished,
    /// No data is available now.
    Blocked,
    /// The stream has failed with this code.
    Reset(VarInt),
}

/// The receiving direction of a stream with its lanes. It borrows from the locked state of the connection.
pub(super) struct Source<'a> {
    proto: &'a mut Connection,
    lanes: Option<&'a mut Lanes>,
    id: StreamId,
}

impl<'a> Source<'a> {
    pub(super) fn new(
        proto: &'a mut Connection,
        lanes: &'a mut Option<Box<Lanes>>,
        id: StreamId,
    ) -> Self {
        let lanes = lanes.as_deref_mut();
        Self { proto, lanes, id }
    }

    /// Returns `false` if the direction has ended or was stopped.
    pub(super) fn is_open(&mut self) -> bool {
        // This only begins a read, and consumes nothing. The argument `true` selects ordered reads, here and below.
        self.proto.recv_stream(self.id).read(true).is_ok()
    }

    /// Keeps the stream's lanes counted against the node's memory budget until the returned guards are dropped.
    ///
    /// Call it before moving the stream's bytes into a buffer. Reading a lane removes it from the budget, but its bytes
    /// would still use memory in that buffer. There is one guard for each lane that the sender may fill.
    pub(super) fn reserve_lanes(&self) -> Vec<LaneGuard> {
        let lanes = self.lanes.as_ref();
        lanes.map_or_else(Vec::new, |lanes| lanes.incoming.reserve(self.id))
    }

    /// Returns the next bytes, at most `max`.
    pub(super) fn next(&mut self, max: usize) -> Result<Chunk, End> {
        match &mut self.lanes {
            Some(lanes) => lanes.incoming.next(self.proto, self.id, max),
            None => next_chunk(self.proto, self.id, max),
        }
    }

    /// Asks the peer to stop sending, and drops the received bytes.
    pub(super) fn stop(&mut self, code: VarInt) -> Result<(), ClosedStream> {
        if let Some(lanes) = &mut self.lanes {
            // A STOP_SENDING code holds a reason, and may also hold the number of bytes that this side has sent (see
            // `super::tail`). That number applies only to the stream itself, so the lanes get only the reason.
            lanes.incoming.stop(self.proto, self.id, reason(code));
        }
        self.proto.recv_stream(self.id).stop(code)
    }
}

/// Returns the next bytes of the QUIC stream `id`, at most `max`, and ignores lanes. For a stream that was stopped or
/// whose end was already read, this returns [`End::Blocked`].
pub(super) fn next_chunk(proto: &mut Connection, id: StreamId, max: usize) -> Result<Chunk, End> {
    let mut stream = proto.recv_stream(id);
    let mut chunks = stream.read(true).map_err(|_| End::Blocked)?;
    next_of(&mut chunks, max)
}

/// Like [`next_chunk`], for a stream that is already being read. That is quicker for many chunks in a row.
pub(super) fn next_of(chunks: &mut Chunks<'_>, max: usize) -> Result<Chunk, End> {
    match chunks.next(max) {
        Ok(Some(chunk)) => Ok(chunk),
        Ok(None) => Err(End::Finished),
        Err(ReadError::Blocked) => Err(End::Blocked),
        Err(ReadError::Reset(code)) => Err(End::Reset(code)),
    }
}
