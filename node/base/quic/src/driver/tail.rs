//! The last bytes of a stream whose sender has announced where it breaks off.
//!
//! When the socket behind a tunnel fails, the bytes that were read from it must still be delivered, followed by the
//! failure. A RESET_STREAM alone cannot do that, because quinn-proto drops all unread bytes when one arrives. So:
//!
//! 1. The sender stops the opposite direction of the stream. The code of that STOP_SENDING also announces the length of
//!    its own direction ([`StopCode`]).
//! 2. The receiver creates a [`Tail`]. From then on, it moves all arriving bytes out of quinn-proto, and keeps them
//!    until they are read.
//! 3. When the last byte has arrived, the receiver sends a STOP_SENDING in return. The sender can then reset the
//!    stream, and need not wait for a slow reader.
//! 4. The reader gets the remaining bytes, and then a reset with the announced reason.

use bytes::{Bytes, BytesMut};
use mesh_proto::close::StopCode;
use quinn::VarInt;

use super::lanes::LaneGuard;
use super::source::{End, Source};

/// The unread rest of a stream that breaks off.
///
/// The endpoint's task creates it with [`Self::announced`], and calls [`Self::take_arrived`] whenever the stream has
/// new data. The stream's reader calls [`Self::next`] instead of reading from quinn-proto.
#[derive(Debug)]
pub(super) struct Tail {
    /// The unread bytes. They are copied, because a small slice would keep the whole buffer of its packet in memory.
    bytes: BytesMut,
    /// Offset at which the stream breaks off, in bytes.
    breaks_at: u64,
    /// The code of the reset that the reader gets at `breaks_at`.
    reason: VarInt,
    /// What follows `bytes`. It is [`End::Blocked`] while more bytes are expected.
    end: End,
    /// Maximum length of `bytes`, because the peer may send more than it has announced.
    bytes_max: usize,
    /// Keeps the stream's [lanes](super::lanes), its additional windows, charged to the node's budget, because their
    /// bytes move into this buffer.
    lanes: Vec<LaneGuard>,
}

impl Tail {
    /// Returns the rest of `source`, if a STOP_SENDING with `code` announces where it breaks off. The tail is still
    /// empty, so call [`Self::take_arrived`] next.
    ///
    /// `window_bytes` is the flow-control window of a stream, or 0 while the peer is not authenticated and gets no
    /// buffer. Returns `None` in that case, without an announcement, or if the stream is no longer read.
    pub(super) fn announced(
        source: &mut Source<'_>,
        code: VarInt,
        window_bytes: usize,
    ) -> Option<Self> {
        let breaks_at = StopCode::decode(code.into_inner()).breaks_at?;
        if window_bytes == 0 || !source.is_open() {
            return None;
        }

        let lanes = source.reserve_lanes();
        Some(Self {
            bytes: BytesMut::new(),
            breaks_at,
            reason: reason(code),
            end: End::Blocked,
            // The sender can have filled the stream's own window, and that of each lane.
            bytes_max: window_bytes.saturating_mul(1 + lanes.len()),
            lanes,
        })
    }

    /// Returns the number of windows that the tail may hold beyond that of the stream itself.
    pub(super) fn lanes(&self) -> usize {
        self.lanes.len()
    }

    /// Takes the data that has arrived, up to `bytes_max`.
    pub(super) fn take_arrived(&mut self, source: &mut Source<'_>) {
        while self.is_blocked() && self.bytes.len() < self.bytes_max {
            match source.next(self.bytes_max - self.bytes.len()) {
                Ok(chunk) => {
                    self.bytes.extend_from_slice(&chunk.bytes);
                    if chunk.offset + chunk.bytes.len() as u64 >= self.breaks_at {
                        self.end = End::Reset(self.reason);
                    }
                }
                Err(End::Blocked) => break,
                Err(end) => self.end = end,
            }
        }
        debug_assert!(self.bytes.len() <= self.bytes_max);

        if !self.is_blocked() {
            // No more bytes are expected, so tell the sender that it can reset the stream (step 3). This fails if the
            // direction has already ended.
            let _ = source.stop(self.reason);
        }
    }

    /// Returns the next bytes, at most `max`. The reader has read `offset` bytes of the stream so far.
    pub(super) fn next(
        &mut self,
        source: &mut Source<'_>,
        offset: u64,
        max: usize,
    ) -> Result<Bytes, End> {
        // If the buffer was full, data may have stayed in quinn-proto, which does not report it again.
        if self.bytes.is_empty() && self.is_blocked() {
            self.take_arrived(source);
        }
        if !self.bytes.is_empty() {
            let length = max.min(self.bytes.len());
            return Ok(self.bytes.split_to(length).freeze());
        }

        if self.is_blocked() && offset >= self.breaks_at {
            // All data was read before the announcement arrived.
            self.end = End::Reset(self.reason);
            let _ = source.stop(self.reason);
        }
        Err(self.end)
    }

    /// Returns whether more bytes are expected.
    fn is_blocked(&self) -> bool {
        matches!(self.end, End::Blocked)
    }
}

/// Returns the reason in the code of a STOP_SENDING, without the announced length that the code may also hold.
pub(super) fn reason(code: VarInt) -> VarInt {
    let reason = StopCode::decode(code.into_inner()).reason;
    VarInt::from_u64(reason).unwrap_or(code)
}
