//! Lanes give a few streams a larger flow-control window than the others.
//!
//! quinn-proto has one window size for all streams, which is fixed in the handshake. It cannot be large: each stalled
//! stream would hold that much memory, and quinn-proto closes the connection if lost packets leave too many gaps in one
//! window. So a stream that needs more continues on a *lane*, a unidirectional stream with a window of its own. When
//! that window is full too, the stream continues on the next lane.
//!
//! In quinn-proto 0.11.19, that bound is 1,024 pieces of unread data in one stream. Many hundreds of short packets per
//! round trip can still reach it, with heavy loss or a whole window of tiny packets.
//!
//! 1. The receiver finds that a stream's reader keeps up with a long path ([`tuning`]). It sends a *permit*, a short
//!    unidirectional stream that states how many lanes the sender may open.
//! 2. The sender opens a lane when the stream's window is full and the connection has nothing else to send, so lanes
//!    only use spare capacity ([`outgoing`]).
//! 3. The receiver reads the lanes in the order of their offsets ([`incoming`]). A [`LaneBudget`] limits how many wait
//!    for their readers.
//!
//! The stream itself carries no data after its first lane, but still its FIN, its reset and its STOP_SENDING. A peer
//! that allows no unidirectional streams, as over WebSocket, receives neither permits nor lanes.

mod budget;
mod header;
mod incoming;
mod outgoing;
mod tuning;

use std::time::Instant;

use quinn::{Dir, StreamId, VarInt};
use quinn_proto::{Connection, ReadError, StreamEvent};

pub(crate) use self::budget::LaneBudget;
pub(super) use self::budget::LaneGuard;
use self::header::{HEADER_BYTES, Header};
use self::incoming::IncomingLanes;
use self::outgoing::OutgoingLanes;
pub(super) use self::tuning::WindowTuner;
use super::connection::PerStream;

/// The most lanes of one stream that may wait behind the part that its reader is reading.
const LANES_MAX: u64 = 7;

/// The number of unidirectional streams that a peer may open once the connection uses lanes, besides the lanes
/// themselves. They serve for permits, and replace streams that have ended here but still count against the peer's
/// limit.
const SPARE_STREAMS: u64 = 16;

/// The code for a unidirectional stream that is no longer needed.
const UNUSED: VarInt = VarInt::from_u32(0);

/// The lanes of a connection in both directions.
///
/// The driver uses unidirectional streams only for permits and lanes, so the connection passes all their events to
/// [`Self::handle`]. That reads the [`Header`] of each new stream, and hands the stream to the direction that it
/// concerns.
#[derive(Debug, Default)]
pub(super) struct Lanes {
    /// The lanes of streams that this side reads.
    pub(super) incoming: IncomingLanes,
    /// The lanes of streams that this side writes.
    pub(super) outgoing: OutgoingLanes,
    /// The first bytes of the peer's streams whose header is incomplete.
    headers: PerStream<Vec<u8>>,
    /// The number of unidirectional streams that the peer may have open.
    streams_allowed: u64,
}

/// A bidirectional stream whose reader or writer must be woken.
#[derive(Debug, Clone, Copy)]
pub(super) enum Wake {
    Reader(StreamId),
    Writer(StreamId),
}

impl Lanes {
    /// Returns whether `event` concerns a unidirectional stream, so that it belongs to [`Self::handle`].
    pub(super) fn concerns(event: &StreamEvent) -> bool {
        match event {
            StreamEvent::Opened { dir } | StreamEvent::Available { dir } => *dir == Dir::Uni,
            StreamEvent::Readable { id }
            | StreamEvent::Writable { id }
            | StreamEvent::Finished { id }
            | StreamEvent::Stopped { id, .. } => id.dir() == Dir::Uni,
        }
    }

    /// Handles an event of a unidirectional stream, and adds the tasks that can continue to `wakes`.
    pub(super) fn handle(
        &mut self,
        proto: &mut Connection,
        event: &StreamEvent,
        now: Instant,
        wakes: &mut Vec<Wake>,
    ) {
        match *event {
            StreamEvent::Opened { .. } => {
                while let Some(id) = proto.streams().accept(Dir::Uni) {
                    wakes.extend(self.read_header(proto, id, Vec::new(), now));
                }
            }
            // The data either continues an incomplete header, or belongs to a lane, whose stream has a reader.
            StreamEvent::Readable { id } => wakes.extend(match self.headers.remove(&id) {
                Some(first) => self.read_header(proto, id, first, now),
                None => self.incoming.stream_of(id).map(Wake::Reader),
            }),
            StreamEvent::Writable { id } => {
                wakes.extend(self.outgoing.stream_of(id).map(Wake::Writer));
            }
            StreamEvent::Finished { id } => self.outgoing.acknowledged(proto, id),
            StreamEvent::Stopped { id, .. } => self.outgoing.refused(proto, id),
            // No task waits for the peer to allow more streams: a permit or a lane that cannot be opened is skipped.
            StreamEvent::Available { .. } => {}
        }
    }

    /// Continues to read the header of the peer's stream `id` after the bytes `first`, and acts on a complete one.
    /// Returns the task that can continue as a result.
    fn read_header(
        &mut self,
        proto: &mut Connection,
        id: StreamId,
        mut first: Vec<u8>,
        now: Instant,
    ) -> Option<Wake> {
        let mut stream = proto.recv_stream(id);
        let mut chunks = stream.read(true).ok()?;
        while first.len() < HEADER_BYTES {
            match chunks.next(HEADER_BYTES - first.len()) {
                Ok(Some(chunk)) => first.extend_from_slice(&chunk.bytes),
                Ok(None) | Err(ReadError::Reset(_)) => return None,
                Err(ReadError::Blocked) => {
                    self.headers.insert(id, first);
                    return None;
                }
            }
        }
        drop(chunks);

        let wake = match Header::decode(&first) {
            Some(Header::Lane { stream, offset }) => {
                if self.incoming.add(stream, offset, id) {
                    return Some(Wake::Reader(stream));
                }
                // The lane was refused. That can fail its stream, which the reader must learn.
                Some(Wake::Reader(stream))
            }
            Some(Header::Permit { stream, lanes })
                if self.outgoing.permitted(proto, stream, lanes, now) =>
            {
                // Until now, the peer may have had only one stream for its permits. More permits will follow.
                self.allow_streams(proto);
                Some(Wake::Writer(stream))
            }
            // This side no longer sends on the permit's stream, or the header is unknown or invalid.
            Some(Header::Permit { .. }) | None => None,
        };

        // Only an accepted lane is read beyond its header.
        let _ = proto.recv_stream(id).stop(UNUSED);
        wake
    }

    /// Lets the peer open enough unidirectional streams for all permitted lanes. The limit grows only on demand,
    /// because each allowed stream uses memory.
    pub(super) fn allow_streams(&mut self, proto: &mut Connection) {
        // Each stream to which this side has permitted lanes needs its waiting lanes and two more. One is the lane that
        // is being read. The other is spare, because quinn-proto announces freed streams only once they make up an
        // eighth of the limit.
        let needed = SPARE_STREAMS + self.incoming.streams() as u64 * (LANES_MAX + 2);
        if needed > self.streams_allowed {
            self.streams_allowed = needed;
            let count = VarInt::from_u64(needed).unwrap_or(VarInt::MAX);
            proto.set_max_concurrent_streams(Dir::Uni, count);
        }
    }
}
