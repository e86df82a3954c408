//! Operations on a stream that also concern its lanes, if it has any.
//!
//! A fast stream can continue on [lanes](crate::driver::lanes): unidirectional QUIC streams that each have a
//! flow-control window of their own. `SendStream` and `RecvStream` call these methods instead of quinn-proto, so that
//! they treat a stream and its lanes as one. The endpoint's task calls them to open lanes and to pass on their events.
//!
//! A sender may open lanes only after the receiver has sent a *permit*, which is a short unidirectional stream too.

use std::time::Instant;

use quinn::{ClosedStream, StreamId, VarInt};
use quinn_proto::{FinishError, StreamEvent, WriteError};

use super::State;
use crate::driver::lanes::Wake;
use crate::driver::room::{BlockedWriter, SendRoom};
use crate::driver::source::Source;

impl State {
    /// Returns the receiving direction of stream `id`.
    pub(in crate::driver) fn source(&mut self, id: StreamId) -> Source<'_> {
        Source::new(&mut self.proto, &mut self.lanes, id)
    }

    /// Returns the QUIC stream that takes the next bytes of stream `id`: its last lane, or else the stream itself.
    pub(in crate::driver) fn carrier(&self, id: StreamId) -> Result<StreamId, WriteError> {
        let lanes = self.lanes.as_ref();
        lanes.map_or(Ok(id), |lanes| lanes.outgoing.carrier(id))
    }

    /// Finishes stream `id` with its lanes.
    pub(in crate::driver) fn finish(&mut self, id: StreamId) -> Result<(), FinishError> {
        match &mut self.lanes {
            Some(lanes) => lanes.outgoing.finish(&mut self.proto, id),
            None => self.proto.send_stream(id).finish(),
        }
    }

    /// Resets stream `id` with its lanes.
    pub(in crate::driver) fn reset(
        &mut self,
        id: StreamId,
        code: VarInt,
    ) -> Result<(), ClosedStream> {
        self.proto.send_stream(id).reset(code)?;
        if let Some(lanes) = &mut self.lanes {
            lanes.outgoing.reset(&mut self.proto, id, code);
        }
        Ok(())
    }

    /// Lets the next write succeed even if large transfers have filled their part of the send window.
    ///
    /// This raises the window to the higher limit for [small writes](crate::driver::room). It need not be restored,
    /// because each write of a stream sets the window anew.
    pub(in crate::driver) fn make_room_for_small_write(&mut self) {
        if let Some(room) = self.room {
            room.before_write(&mut self.proto, true);
        }
    }

    /// Opens a lane for a stream that waits for one, and wakes its writer. Returns whether it did.
    pub(in crate::driver) fn open_lane(&mut self, now: Instant) -> bool {
        // Opening a lane writes its header, which must not be blocked by the limit for bulk data.
        self.make_room_for_small_write();
        let Some(lanes) = &mut self.lanes else {
            return false;
        };
        let Some(stream) = lanes.outgoing.open(&mut self.proto, now) else {
            return false;
        };
        if let Some(writer) = self.writers.remove(&stream) {
            writer.waker.wake();
        }
        true
    }

    /// Wakes the reader of stream `id`.
    ///
    /// A reset makes quinn-proto drop all unread bytes. If the sender has announced one, the new bytes therefore first
    /// move into a buffer, the stream's [tail](crate::driver::tail).
    pub(super) fn wake_reader(&mut self, id: StreamId) {
        if let Some(tail) = self.tails.get_mut(&id) {
            tail.take_arrived(&mut Source::new(&mut self.proto, &mut self.lanes, id));
        }
        if let Some(ended) = self.coalescer.readable(id) {
            self.wake_reader_now(ended);
        }
    }

    /// Wakes the reader of a stream, whether or not more of its data follows.
    pub(super) fn wake_reader_now(&mut self, id: StreamId) {
        if let Some(waker) = self.readers.remove(&id) {
            waker.wake();
        }
    }

    /// Wakes the readers that have waited long enough for [further packets](crate::driver::coalesce).
    pub(in crate::driver) fn wake_ready_readers(&mut self) {
        while let Some(id) = self.coalescer.pop_ready() {
            self.wake_reader_now(id);
        }
    }

    /// Handles an event of a unidirectional stream, and adds the writers that can continue to `writers`.
    pub(super) fn forward_lane_event(
        &mut self,
        event: &StreamEvent,
        now: Instant,
        writers: &mut Vec<BlockedWriter>,
    ) {
        // `Available` only means that this side may open a unidirectional stream. Most peers allow that, but few
        // connections ever use lanes, so return before their state is allocated.
        if matches!(event, StreamEvent::Available { .. }) {
            return;
        }

        let mut wakes = Vec::new();
        let lanes = self.lanes.get_or_insert_default();
        lanes.handle(&mut self.proto, event, now, &mut wakes);

        for wake in wakes {
            match wake {
                Wake::Reader(id) => self.wake_reader(id),
                Wake::Writer(id) => {
                    // A writer is woken only by a permit or by one of its lanes. Either way, this side may use lanes,
                    // so more bulk data may be unacknowledged.
                    self.room = self.room.map(SendRoom::with_lanes);
                    writers.extend(self.writers.remove(&id));
                }
            }
        }
    }
}
