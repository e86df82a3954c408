//! The last bytes of a stream whose sender has announced where it breaks off.
//!
//! The announcement comes with a STOP_SENDING of the other direction ([`StopCode`]). quinn-proto drops unread bytes at
//! a RESET_STREAM, so from then on all that arrives is taken out of it and kept until it is read. When the last byte
//! has arrived, a STOP_SENDING in return informs the sender, which need not wait for a slow reader.

use bytes::{Bytes, BytesMut};
use mesh_proto::close::StopCode;
use quinn::{StreamId, VarInt};
use quinn_proto::Connection;

/// Why there is no next chunk of a stream.
#[derive(Debug, Clone, Copy)]
pub(super) enum End {
    Finished,
    Blocked,
    Reset(VarInt),
}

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
}

impl Tail {
    /// Returns the rest of stream `id`, if a STOP_SENDING with `code` announces where it breaks off. Returns `None`
    /// without an announcement, or if the stream is no longer read.
    pub(super) fn announced(
        proto: &mut Connection,
        id: StreamId,
        code: VarInt,
        bytes_max: usize,
    ) -> Option<Self> {
        let breaks_at = StopCode::decode(code.into_inner()).breaks_at?;
        if bytes_max == 0 {
            return None;
        }
        // Fails if the direction has ended or was stopped.
        proto.recv_stream(id).read(true).ok()?;
        Some(Self {
            bytes: BytesMut::new(),
            breaks_at,
            reason: reason(code),
            end: End::Blocked,
            bytes_max,
        })
    }

    /// Takes the data that has arrived, up to `bytes_max`.
    pub(super) fn take_arrived(&mut self, proto: &mut Connection, id: StreamId) {
        let mut stream = proto.recv_stream(id);
        let Ok(mut chunks) = stream.read(true) else {
            return;
        };
        while self.is_blocked() && self.bytes.len() < self.bytes_max {
            match chunks.next(self.bytes_max - self.bytes.len()) {
                Ok(Some(chunk)) => {
                    self.bytes.extend_from_slice(&chunk.bytes);
                    if chunk.offset + chunk.bytes.len() as u64 >= self.breaks_at {
                        self.end = End::Reset(self.reason);
                    }
                }
                Ok(None) => self.end = End::Finished,
                Err(quinn_proto::ReadError::Reset(code)) => self.end = End::Reset(code),
                Err(quinn_proto::ReadError::Blocked) => break,
            }
        }
        drop(chunks);
        if !self.is_blocked() {
            // Fails if the direction has already ended.
            let _ = stream.stop(self.reason);
        }
    }

    /// Returns the next bytes, at most `max`. The reader has read `offset` bytes of the stream so far.
    pub(super) fn next(
        &mut self,
        proto: &mut Connection,
        id: StreamId,
        offset: u64,
        max: usize,
    ) -> Result<Bytes, End> {
        if self.bytes.is_empty() && self.is_blocked() {
            self.take_arrived(proto, id);
        }
        if !self.bytes.is_empty() {
            let length = max.min(self.bytes.len());
            return Ok(self.bytes.split_to(length).freeze());
        }
        if self.is_blocked() && offset >= self.breaks_at {
            // All data was read before the announcement arrived.
            self.end = End::Reset(self.reason);
            let _ = proto.recv_stream(id).stop(self.reason);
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
