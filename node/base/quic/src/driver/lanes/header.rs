//! The first bytes of each unidirectional stream.
//!
//! Such a stream is either a [lane](super), which continues the data of a bidirectional stream to give it a further
//! flow-control window, or a permit to open lanes. Its header has a kind (1 byte), the id of the bidirectional stream
//! (8 bytes) and a number (8 bytes), in big-endian order. See "Lanes" in mesh-proto/WIRE.md.

use bytes::{Buf as _, BufMut as _};
use quinn::{Dir, StreamId, VarInt};
use quinn_proto::Connection;

use super::UNUSED;

/// The length of a header: a kind, a stream id and a number.
pub(super) const HEADER_BYTES: usize = 17;

const PERMIT: u8 = 1;
const LANE: u8 = 2;

/// The purpose of a unidirectional stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Header {
    /// From the receiver of `stream`: the sender may open this many `lanes` for it in total, including earlier ones.
    Permit { stream: StreamId, lanes: u64 },
    /// From the sender of `stream`: the bytes of `stream` from `offset` on follow.
    Lane { stream: StreamId, offset: u64 },
}

impl Header {
    fn encode(self) -> [u8; HEADER_BYTES] {
        let (kind, stream, number) = match self {
            Self::Permit { stream, lanes } => (PERMIT, stream, lanes),
            Self::Lane { stream, offset } => (LANE, stream, offset),
        };
        let mut bytes = [0; HEADER_BYTES];
        let mut rest = &mut bytes[..];
        rest.put_u8(kind);
        rest.put_u64(stream.into());
        rest.put_u64(number);
        bytes
    }

    /// Returns `None` for an unknown kind, or if the header names no bidirectional stream.
    pub(super) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let kind = bytes.try_get_u8().ok()?;
        let stream = StreamId::from(VarInt::from_u64(bytes.try_get_u64().ok()?).ok()?);
        let number = bytes.try_get_u64().ok()?;
        match (kind, stream.dir()) {
            (PERMIT, Dir::Bi) => Some(Self::Permit {
                stream,
                lanes: number,
            }),
            (LANE, Dir::Bi) => Some(Self::Lane {
                stream,
                offset: number,
            }),
            _ => None,
        }
    }

    /// Opens a stream with this header. Returns `None` if the peer allows no further stream or too few bytes.
    pub(super) fn open(self, proto: &mut Connection) -> Option<StreamId> {
        let id = proto.streams().open(Dir::Uni)?;
        let mut stream = proto.send_stream(id);
        if let Self::Permit { .. } = self {
            // The peer may be waiting for the permit, so it leaves before all data.
            let _ = stream.set_priority(i32::MAX);
        }
        if stream.write(&self.encode()) == Ok(HEADER_BYTES) {
            return Some(id);
        }
        // Nothing would write the rest of the header later, so the stream is abandoned.
        let _ = stream.reset(UNUSED);
        None
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    lane_header,
    [
        b"\x01\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x02",
        b"\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\x10\0\0"
    ],
    |data: &[u8]| {
        if let Some(header) = Header::decode(data) {
            assert!(data.starts_with(&header.encode()));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_keep_their_bytes() {
        let stream = StreamId::from(VarInt::from_u32(0x0105));
        for (header, bytes) in [
            (
                Header::Permit { stream, lanes: 9 },
                b"\x01\0\0\0\0\0\0\x01\x05\0\0\0\0\0\0\0\x09",
            ),
            (
                Header::Lane {
                    stream,
                    offset: 0x20_0001,
                },
                b"\x02\0\0\0\0\0\0\x01\x05\0\0\0\0\0\x20\0\x01",
            ),
        ] {
            assert_eq!(&header.encode(), bytes);
            assert_eq!(Header::decode(bytes), Some(header));
        }
    }

    #[test]
    fn unknown_kinds_and_impossible_streams_are_rejected() {
        for bytes in [
            &b"\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x01"[..],
            b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01",
            b"\x02\xff\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x01",
            b"\x01\0\0\0\0\0\0\0\x04\0",
        ] {
            assert_eq!(Header::decode(bytes), None, "{bytes:?}");
        }
    }
}
