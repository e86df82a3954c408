//! The last bytes of a stream whose sender has announced where it breaks off.
//!
//! The announcement comes with a STOP_SENDING of the other direction ([`StopCode`]). quinn-proto drops unread bytes at
//! a RESET_STREAM, so from then on all that arrives is taken out of it and kept until it is read. When the last byte
//! has arrived, a STOP_SENDING in return informs the sender, which need not wait for a slow reader.

use bytes::{Bytes, BytesMut};
use mesh_proto::close::StopCode;
use quinn::VarInt;

use super::lanes::LaneGuard;
use super::source::{End, Source};

/// The rest of a stream.
#[derive(Debug)]
pub(super) struct Tail {
    /// Copied, because a small slice would keep the whole buffer of its packet in memory.
    bytes: BytesMut,
    /// Offset at which the stream breaks off, in bytes.
    breaks_at: u64,
    reason: VarInt,
    /// What follows `bytes`.
    end: End,
    /// Maximum length of `bytes`, because the peer may send more than it has announced.
    bytes_max: usize,
    /// The lanes whose bytes this takes over.
    lanes: Vec<LaneGuard>,
}

impl Tail {
    /// Returns the rest of `source`, if a STOP_SENDING with `code` announces where it breaks off. Returns `None`
    /// without an announcement, or if the stream is no longer read.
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
            bytes_max: window_bytes.saturating_mul(1 + lanes.len()),
            lanes,
        })
    }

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
        if !self.is_blocked() {
            // Fails if the direction has already ended.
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

    fn is_blocked(&self) -> bool {
        matches!(self.end, End::Blocked)
    }
}

/// Returns the reason in the code of a STOP_SENDING.
pub(super) fn reason(code: VarInt) -> VarInt {
    let reason = StopCode::decode(code.into_inner()).reason;
    VarInt::from_u64(reason).unwrap_or(code)
}
