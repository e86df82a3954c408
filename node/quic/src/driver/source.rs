//! Takes the received bytes of a stream out of quinn-proto, whether they came on the stream itself or on its lanes.

use quinn::{ClosedStream, StreamId, VarInt};
use quinn_proto::{Chunk, Chunks, Connection, ReadError};

use super::lanes::{LaneGuard, Lanes};
use super::tail::reason;

/// Why there is no next chunk of a stream.
#[derive(Debug, Clone, Copy)]
pub(super) enum End {
    Finished,
    Blocked,
    Reset(VarInt),
}

/// The receiving direction of a stream.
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
        self.proto.recv_stream(self.id).read(true).is_ok()
    }

    /// Returns a guard for each lane that the sender can have filled.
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
            lanes.incoming.stop(self.proto, self.id, reason(code));
        }
        self.proto.recv_stream(self.id).stop(code)
    }
}

/// Returns the next bytes of the QUIC stream `id`, at most `max`. A stream that was stopped has none.
pub(super) fn next_chunk(proto: &mut Connection, id: StreamId, max: usize) -> Result<Chunk, End> {
    let mut stream = proto.recv_stream(id);
    let mut chunks = stream.read(true).map_err(|_| End::Blocked)?;
    next_of(&mut chunks, max)
}

/// Like [`next_chunk`], and quicker for many chunks in a row.
pub(super) fn next_of(chunks: &mut Chunks<'_>, max: usize) -> Result<Chunk, End> {
    match chunks.next(max) {
        Ok(Some(chunk)) => Ok(chunk),
        Ok(None) => Err(End::Finished),
        Err(ReadError::Blocked) => Err(End::Blocked),
        Err(ReadError::Reset(code)) => Err(End::Reset(code)),
    }
}
