//! The sender's side of lanes: opens them, and ends a stream after all of them have arrived.
//!
//! A [lane](super) is a unidirectional QUIC stream that continues a bidirectional one from a given offset, with a
//! flow-control window of its own. A stream gets one in three steps:
//!
//! 1. The peer sends a permit, which allows a number of lanes ([`OutgoingLanes::permitted`]).
//! 2. The stream's writer finds its window full, and requests a lane ([`OutgoingLanes::request`]).
//! 3. When the connection has nothing else to send, the endpoint's task opens the lane ([`OutgoingLanes::open`]).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quinn::{StreamId, VarInt};
use quinn_proto::{Connection, FinishError, WriteError};

use super::UNUSED;
use super::header::Header;
use crate::driver::connection::PerStream;
use crate::driver::tail::reason;

/// How long a permit is valid. A stream that has paused must prove again that its reader keeps up.
const PERMIT_LIFETIME: Duration = Duration::from_secs(2);

/// The streams of a connection to which the peer has permitted lanes.
///
/// Each write goes to the QUIC stream that [`Self::carrier`] returns. A stream must end through [`Self::finish`] or
/// [`Self::reset`], so that its lanes end too.
#[derive(Debug, Default)]
pub(in crate::driver) struct OutgoingLanes {
    /// The state of each such stream, by its id.
    writers: PerStream<LaneWriter>,
    /// The stream that each unacknowledged lane continues, by the id of the lane.
    streams: PerStream<StreamId>,
    /// The requests for a lane: streams with a full window and an unused permit, each with the offset at which its lane
    /// would begin.
    requests: VecDeque<(StreamId, u64)>,
}

/// The lanes of one stream.
#[derive(Debug)]
struct LaneWriter {
    /// The highest total of lanes that a permit has allowed.
    permitted: u64,
    /// When the last permit arrived.
    permitted_at: Instant,
    /// The number of lanes that were opened so far.
    opened: u64,
    /// When the last lane was opened.
    opened_at: Option<Instant>,
    /// The offset of the last lane.
    last_offset: Option<u64>,
    /// The lanes that have not arrived completely. The last one takes further bytes.
    unacknowledged: Vec<StreamId>,
    /// The application has finished the stream. Its FIN is sent once `unacknowledged` is empty.
    is_finished: bool,
    /// The peer has stopped a lane, so bytes may be missing and the stream must get no FIN. A STOP_SENDING for the
    /// stream itself follows, with the reason.
    has_stopped_lane: bool,
}

impl LaneWriter {
    /// Returns whether the last permit is still valid, even if all its lanes are used up.
    fn has_permit(&self, now: Instant) -> bool {
        now < self.permitted_at + PERMIT_LIFETIME
    }

    /// Returns whether a valid permit allows one more lane, and the stream can still take data.
    fn may_open(&self, now: Instant) -> bool {
        self.opened < self.permitted
            && self.has_permit(now)
            && !self.is_finished
            && !self.has_stopped_lane
    }

    fn assert_invariants(&self) {
        debug_assert!(self.opened <= self.permitted);
        debug_assert!(self.unacknowledged.len() as u64 <= self.opened);
        debug_assert_eq!(self.last_offset.is_some(), self.opened > 0);
        // A stream without lanes gets its FIN at once.
        debug_assert!(!self.is_finished || self.opened > 0);
    }
}

impl OutgoingLanes {
    /// Returns the stream that `lane` continues, or `None` once the lane was acknowledged, stopped or reset.
    pub(super) fn stream_of(&self, lane: StreamId) -> Option<StreamId> {
        self.streams.get(&lane).copied()
    }

    /// Records a permit for `lanes` lanes of `stream` in total. Returns `false` if this side no longer sends on it.
    pub(super) fn permitted(
        &mut self,
        proto: &mut Connection,
        stream: StreamId,
        lanes: u64,
        now: Instant,
    ) -> bool {
        if let Some(writer) = self.writers.get_mut(&stream) {
            writer.permitted = writer.permitted.max(lanes);
            writer.permitted_at = now;
            writer.assert_invariants();
        } else if proto.send_stream(stream).stopped() == Ok(None) {
            // This is the first permit for a stream that still exists and that the peer has not stopped.
            //
            // Drop the expired permits of other streams that were never used. Nothing else removes one that arrived
            // after this side had ended its stream.
            self.writers
                .retain(|_, writer| writer.opened > 0 || writer.has_permit(now));
            let writer = LaneWriter {
                permitted: lanes,
                permitted_at: now,
                opened: 0,
                opened_at: None,
                last_offset: None,
                unacknowledged: Vec::new(),
                is_finished: false,
                has_stopped_lane: false,
            };
            self.writers.insert(stream, writer);
        }
        self.writers.contains_key(&stream)
    }

    /// Returns the QUIC stream that takes the next bytes of `stream`: itself, or its last lane.
    pub(in crate::driver) fn carrier(&self, stream: StreamId) -> Result<StreamId, WriteError> {
        match self.writers.get(&stream) {
            Some(writer) if writer.is_finished => Err(WriteError::ClosedStream),
            // The writer waits for the STOP_SENDING of the stream itself, which wakes it and has the reason.
            Some(writer) if writer.has_stopped_lane => Err(WriteError::Blocked),
            Some(writer) => Ok(writer.unacknowledged.last().copied().unwrap_or(stream)),
            None => Ok(stream),
        }
    }

    /// Returns whether `stream` could get a lane, and does not wait for one yet.
    pub(in crate::driver) fn may_request(&self, stream: StreamId, now: Instant) -> bool {
        let writer = self.writers.get(&stream);
        writer.is_some_and(|writer| writer.may_open(now))
            && self.requests.iter().all(|(waiting, _)| *waiting != stream)
    }

    /// Lets `stream`, whose window is full at `offset`, wait for [`Self::open`]. Check [`Self::may_request`] first.
    pub(in crate::driver) fn request(&mut self, stream: StreamId, offset: u64) {
        self.requests.push_back((stream, offset));
    }

    /// Withdraws the request of `stream`. Each write must call this, because it changes the offset.
    pub(in crate::driver) fn withdraw(&mut self, stream: StreamId) {
        self.requests.retain(|(waiting, _)| *waiting != stream);
    }

    pub(in crate::driver) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Removes and returns the request of the stream that has been without a new lane for the longest time.
    ///
    /// First come, first served would starve streams without lanes. Such a stream writes a little whenever its window
    /// advances, and each write withdraws its request and queues a new one at the back. A stream with lanes would keep
    /// its place meanwhile.
    fn take_request(&mut self) -> Option<(StreamId, u64)> {
        // `None` is the least value, so a stream that has never had a lane goes first.
        let opened_at = |stream| self.writers.get(stream)?.opened_at;
        let requests = self.requests.iter().enumerate();
        let (index, _) = requests.min_by_key(|(_, (stream, _))| opened_at(stream))?;
        self.requests.remove(index)
    }

    /// Opens a lane for the stream whose turn it is, and returns that stream, whose writer the caller must wake.
    /// Requests that can no longer be served are dropped.
    pub(in crate::driver) fn open(
        &mut self,
        proto: &mut Connection,
        now: Instant,
    ) -> Option<StreamId> {
        while let Some((stream, offset)) = self.take_request() {
            let writer = self.writers.get_mut(&stream);
            let Some(writer) = writer.filter(|writer| writer.may_open(now)) else {
                continue;
            };
            // Nothing was written to the last lane yet. The stream is therefore blocked by the connection's limit and
            // not by its window, and another lane would not help.
            if writer.last_offset == Some(offset) {
                continue;
            }

            // If no lane can be opened, the stream keeps waiting for its current window.
            let lane = Header::Lane { stream, offset }.open(proto)?;
            // The previous lane ends where the new one begins. Its FIN makes the reader move on.
            if let Some(previous) = writer.unacknowledged.last() {
                let _ = proto.send_stream(*previous).finish();
            }

            writer.opened += 1;
            writer.opened_at = Some(now);
            writer.last_offset = Some(offset);
            writer.unacknowledged.push(lane);
            writer.assert_invariants();
            self.streams.insert(lane, stream);
            return Some(stream);
        }
        None
    }

    /// Finishes `stream`. Its FIN waits until all lanes have arrived, because the receiver would otherwise see the end
    /// before a lane of which it knows nothing yet.
    pub(in crate::driver) fn finish(
        &mut self,
        proto: &mut Connection,
        stream: StreamId,
    ) -> Result<(), FinishError> {
        self.withdraw(stream);
        let writer = self.writers.get_mut(&stream);
        // A stream that has opened no lane gets its FIN at once.
        let Some(writer) = writer.filter(|writer| writer.opened > 0) else {
            self.writers.remove(&stream);
            return proto.send_stream(stream).finish();
        };

        if std::mem::replace(&mut writer.is_finished, true) {
            return Err(FinishError::ClosedStream);
        }
        if let Some(last) = writer.unacknowledged.last() {
            let _ = proto.send_stream(*last).finish();
        }
        Ok(())
    }

    /// Records that the peer has acknowledged all bytes of a unidirectional stream. After the last lane of a finished
    /// stream, this sends the stream's FIN.
    pub(super) fn acknowledged(&mut self, proto: &mut Connection, lane: StreamId) {
        let Some((stream, writer)) = self.remove_lane(lane) else {
            return;
        };
        if writer.is_finished && writer.unacknowledged.is_empty() && !writer.has_stopped_lane {
            self.writers.remove(&stream);
            let mut stream = proto.send_stream(stream);
            // A stream that the peer has stopped meanwhile needs a reset instead. Its code is the peer's reason,
            // without the length that a STOP_SENDING can also announce.
            if let Err(FinishError::Stopped(code)) = stream.finish() {
                let _ = stream.reset(reason(code));
            }
        }
    }

    /// Handles a STOP_SENDING for a unidirectional stream, by resetting that stream.
    ///
    /// If `lane` is a lane, the stream that it continues accepts no more data. It may also be a permit that this side
    /// has sent as a receiver: the peer stops a permit after reading it, which is no failure.
    pub(super) fn refused(&mut self, proto: &mut Connection, lane: StreamId) {
        let _ = proto.send_stream(lane).reset(UNUSED);
        if let Some((_, writer)) = self.remove_lane(lane) {
            writer.has_stopped_lane = true;
        }
    }

    fn remove_lane(&mut self, lane: StreamId) -> Option<(StreamId, &mut LaneWriter)> {
        let stream = self.streams.remove(&lane)?;
        let writer = self.writers.get_mut(&stream)?;
        writer.unacknowledged.retain(|other| *other != lane);
        writer.assert_invariants();
        Some((stream, writer))
    }

    /// Resets the lanes of `stream`, which is being reset or was stopped by the peer.
    pub(in crate::driver) fn reset(
        &mut self,
        proto: &mut Connection,
        stream: StreamId,
        code: VarInt,
    ) {
        self.withdraw(stream);
        let Some(writer) = self.writers.remove(&stream) else {
            return;
        };
        for lane in writer.unacknowledged {
            self.streams.remove(&lane);
            let _ = proto.send_stream(lane).reset(code);
        }

        // A finished stream still waits for its FIN. Its handle may have been dropped, so nothing else would end it.
        if writer.is_finished {
            let _ = proto.send_stream(stream).reset(code);
        }
    }
}
