//! The receiver's side of lanes: permits them, and reads them in order.
//!
//! A [lane](super) is a unidirectional QUIC stream that continues a bidirectional one from a given offset, with a
//! flow-control window of its own. The sender may open only as many as the receiver has permitted. Lanes can arrive in
//! any order, so this module joins them into one sequence of bytes for the stream's reader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_proto::close::ResetCode;
use quinn::{StreamId, VarInt};
use quinn_proto::{Chunk, Connection};

use super::budget::{LaneBudget, LaneGuard};
use super::header::Header;
use crate::driver::connection::PerStream;
use crate::driver::source::{End, next_chunk};

/// The interval at which an unchanged permit is repeated, because the sender lets it expire.
const PERMIT_INTERVAL: Duration = Duration::from_millis(500);

/// The streams of a connection to which this side has permitted lanes.
///
/// A stream enters with its first [`Self::permit`], and leaves with [`Self::stop`]. In between, all its reads must go
/// through [`Self::next`], which tracks the offset. The endpoint's task calls [`Self::add`] for each lane that arrives.
#[derive(Debug, Default)]
pub(in crate::driver) struct IncomingLanes {
    /// The state of each such stream, by its id.
    readers: PerStream<LaneReader>,
    /// The stream that each lane continues, by the id of the lane.
    streams: PerStream<StreamId>,
}

/// The lanes of one stream.
#[derive(Debug)]
struct LaneReader {
    /// The number of bytes that were taken from the stream and its lanes.
    offset: u64,
    /// The lane that is being read. `None` before the first lane, and between two lanes.
    current: Option<StreamId>,
    /// The lanes that the reader has not reached, by their offsets. Each counts against the node's budget.
    waiting: BTreeMap<u64, (StreamId, LaneGuard)>,
    /// The number of lanes that the reader has reached so far, including `current`.
    entered: u64,
    /// The highest total of lanes that a permit has allowed. `entered` and `waiting` together never exceed it.
    permitted: u64,
    /// When the last permit was sent.
    permitted_at: Instant,
    budget: Arc<LaneBudget>,
    /// Whether a lane was refused, so that bytes may be missing. All further reads then fail.
    is_broken: bool,
}

impl LaneReader {
    fn assert_invariants(&self) {
        debug_assert!(self.entered + self.waiting.len() as u64 <= self.permitted);
        debug_assert!(self.current.is_none() || self.entered > 0);
    }
}

impl IncomingLanes {
    /// Returns the number of streams with a permit.
    pub(super) fn streams(&self) -> usize {
        self.readers.len()
    }

    /// Returns whether `stream` has had a permit, so that [`Self::next`] must read it.
    pub(in crate::driver) fn has(&self, stream: StreamId) -> bool {
        self.readers.contains_key(&stream)
    }

    /// Returns the stream that `lane` continues, or `None` if the lane is not being read and does not wait.
    pub(super) fn stream_of(&self, lane: StreamId) -> Option<StreamId> {
        self.streams.get(&lane).copied()
    }

    /// Returns the number of lanes that wait for the reader of `stream`.
    pub(in crate::driver) fn waiting(&self, stream: StreamId) -> usize {
        self.readers
            .get(&stream)
            .map_or(0, |reader| reader.waiting.len())
    }

    /// Charges the budget for each lane that was permitted to `stream` and that its reader has not reached. This is for
    /// a caller that moves the bytes of these lanes into a buffer of its own.
    pub(in crate::driver) fn reserve(&self, stream: StreamId) -> Vec<LaneGuard> {
        let Some(reader) = self.readers.get(&stream) else {
            return Vec::new();
        };
        let lanes = reader.entered..reader.permitted;
        lanes.map(|_| reader.budget.add()).collect()
    }

    /// Permits the sender of `stream` to open `lanes` more lanes than the reader has reached. `offset` is the reader's
    /// position in the stream, which only the first permit needs.
    ///
    /// Returns whether that sent a permit. None is sent if a recent one already allows as much, or if the peer has no
    /// room for the unidirectional stream that carries it.
    pub(in crate::driver) fn permit(
        &mut self,
        proto: &mut Connection,
        (stream, offset): (StreamId, u64),
        lanes: u64,
        now: Instant,
        budget: &Arc<LaneBudget>,
    ) -> bool {
        // A permit states the total since the start of the stream.
        let lanes = match self.readers.get(&stream) {
            Some(reader) => {
                let is_recent = now < reader.permitted_at + PERMIT_INTERVAL;
                if is_recent && reader.entered + lanes <= reader.permitted {
                    return false;
                }
                reader.entered + lanes
            }
            None => lanes,
        };

        let Some(message) = (Header::Permit { stream, lanes }).open(proto) else {
            return false;
        };
        let _ = proto.send_stream(message).finish();

        let reader = self.readers.entry(stream).or_insert_with(|| LaneReader {
            offset,
            current: None,
            waiting: BTreeMap::new(),
            entered: 0,
            permitted: 0,
            permitted_at: now,
            budget: budget.clone(),
            is_broken: false,
        });
        reader.permitted = reader.permitted.max(lanes);
        reader.permitted_at = now;
        reader.assert_invariants();
        true
    }

    /// Adds the `lane` that continues `stream` at `offset`. Returns `false` if the stream is no longer read, or if the
    /// peer must not open this lane, which fails the stream.
    pub(super) fn add(&mut self, stream: StreamId, offset: u64, lane: StreamId) -> bool {
        let Some(reader) = self.readers.get_mut(&stream) else {
            return false;
        };
        // The lane exceeds the permit, begins in data that was already read, or begins where another one does.
        if reader.entered + reader.waiting.len() as u64 >= reader.permitted
            || offset < reader.offset
            || reader.waiting.contains_key(&offset)
        {
            reader.is_broken = true;
            return false;
        }

        reader.waiting.insert(offset, (lane, reader.budget.add()));
        reader.assert_invariants();
        self.streams.insert(lane, stream);
        true
    }

    /// Returns the next bytes of `stream`, at most `max`, with their offset in the whole stream.
    pub(in crate::driver) fn next(
        &mut self,
        proto: &mut Connection,
        stream: StreamId,
        max: usize,
    ) -> Result<Chunk, End> {
        let Some(reader) = self.readers.get_mut(&stream) else {
            return next_chunk(proto, stream, max);
        };
        let broken = End::Reset(ResetCode::ProtocolError.code().into());
        if reader.is_broken {
            return Err(broken);
        }

        loop {
            // Enter the lane that begins exactly where the bytes so far end, if it has arrived.
            if reader.current.is_none()
                && let Some((lane, _)) = reader.waiting.remove(&reader.offset)
            {
                reader.current = Some(lane);
                reader.entered += 1;
                reader.assert_invariants();
            }
            // Without a current lane, read the stream itself, which has the bytes before the first lane. Between two
            // lanes it is merely blocked, because its FIN follows all lanes.
            match next_chunk(proto, reader.current.unwrap_or(stream), max) {
                Ok(mut chunk) => {
                    chunk.offset = reader.offset;
                    reader.offset += chunk.bytes.len() as u64;
                    return Ok(chunk);
                }
                Err(End::Finished) => match reader.current.take() {
                    // Only this lane has ended. The loop continues with the next one.
                    Some(lane) => drop(self.streams.remove(&lane)),
                    None if reader.waiting.is_empty() => return Err(End::Finished),
                    // Bytes are missing before a lane, so the stream must not look complete.
                    None => return Err(broken),
                },
                Err(end) => return Err(end),
            }
        }
    }

    /// Stops the lanes of `stream`, and forgets it, so that [`Self::add`] refuses those that still arrive.
    pub(in crate::driver) fn stop(
        &mut self,
        proto: &mut Connection,
        stream: StreamId,
        code: VarInt,
    ) {
        let Some(reader) = self.readers.remove(&stream) else {
            return;
        };
        let waiting = reader.waiting.values().map(|(lane, _)| lane);
        for lane in reader.current.iter().chain(waiting) {
            self.streams.remove(lane);
            // Fails if the lane was reset.
            let _ = proto.recv_stream(*lane).stop(code);
        }
    }
}
