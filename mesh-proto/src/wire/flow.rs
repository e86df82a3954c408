//! The packets of UDP flows, on a stream and in datagrams.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::frame::FrameHeader;
use super::limits::FRAME_HEADER_BYTES;

const PACKET: u16 = 0x0601;

/// The size before each packet on a stream, in bytes.
const SIZE_BYTES: usize = 2;

/// A packet of a flow in a QUIC datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet<'a> {
    /// The number of [`Opened::flow`](super::Opened::flow).
    pub flow: u32,
    /// The UDP payload.
    pub payload: &'a [u8],
}

impl<'a> Packet<'a> {
    /// The bytes of the datagram before the payload.
    const HEAD_BYTES: usize = FRAME_HEADER_BYTES + size_of::<u32>();

    /// Returns the datagram, or `None` if it would exceed `datagram_bytes_max`. The packet then takes the stream.
    #[must_use]
    pub fn to_datagram(self, datagram_bytes_max: usize) -> Option<Bytes> {
        let bytes = Some(Self::HEAD_BYTES + self.payload.len())
            .filter(|bytes| *bytes <= datagram_bytes_max)?;
        let header = FrameHeader {
            kind: PACKET,
            optional: true,
            body_bytes: u32::try_from(bytes - FRAME_HEADER_BYTES).ok()?,
        };
        let mut datagram = Vec::with_capacity(bytes);
        datagram.put_slice(&header.encode());
        datagram.put_u32(self.flow);
        datagram.put_slice(self.payload);
        Some(datagram.into())
    }

    /// Returns `None` if the datagram is not exactly one frame of this type.
    #[must_use]
    pub fn from_datagram(datagram: &'a [u8]) -> Option<Self> {
        let (header, body) = datagram.split_first_chunk()?;
        let header = FrameHeader::decode(*header, body.len()).ok()?;
        let (flow, payload) = body.split_first_chunk()?;
        let is_whole = usize::try_from(header.body_bytes) == Ok(body.len());
        (header.kind == PACKET && is_whole).then_some(Self {
            flow: u32::from_be_bytes(*flow),
            payload,
        })
    }
}

/// Returns a packet as it is written to the stream of a flow, or `None` if no UDP packet can be so large.
#[must_use]
pub fn sized_packet(payload: &[u8]) -> Option<Vec<u8>> {
    let size = u16::try_from(payload.len()).ok()?;
    Some([&size.to_be_bytes(), payload].concat())
}

/// Splits the stream of a flow into packets. It holds no memory between packets.
#[derive(Debug, Default)]
pub struct PacketReader(BytesMut);

impl PacketReader {
    /// Adds the next bytes of the stream. Take all packets before, so that at most one is incomplete.
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Returns the next complete packet.
    pub fn pop(&mut self) -> Option<Bytes> {
        let (size, rest) = self.0.split_first_chunk::<SIZE_BYTES>()?;
        let packet = Bytes::copy_from_slice(rest.get(..u16::from_be_bytes(*size).into())?);
        self.0.advance(SIZE_BYTES + packet.len());
        if self.0.is_empty() {
            self.0 = BytesMut::new();
        }
        Some(packet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_is_a_datagram_only_if_it_fits() {
        let packet = Packet {
            flow: 0x0102_0304,
            payload: b"hi",
        };
        let datagram = packet.to_datagram(12).unwrap();
        assert_eq!(datagram[..], *b"\0\0\0\x06\x86\x01\x01\x02\x03\x04hi");
        assert_eq!(Packet::from_datagram(&datagram), Some(packet));
        assert_eq!(packet.to_datagram(11), None);
    }

    #[test]
    fn other_datagrams_are_no_packets() {
        for datagram in [
            &b""[..],
            b"\0\0\0\x03\x86\x01\0\0\0",
            b"\0\0\0\x06\x86\x01\0\0\0\x01h",
            b"\0\0\0\x04\x86\x01\0\0\0\x01h",
            b"\0\0\0\x04\x85\x01\0\0\0\x01",
        ] {
            assert_eq!(Packet::from_datagram(datagram), None, "{datagram:?}");
        }
    }

    #[test]
    fn packets_keep_their_boundaries_however_the_stream_is_cut() {
        let packets = [vec![], vec![1], vec![2; 1500], vec![], vec![3; 65_535]];
        let stream: Vec<u8> = packets
            .iter()
            .flat_map(|it| sized_packet(it).unwrap())
            .collect();
        assert_eq!(stream[..5], [0, 0, 0, 1, 1]);
        for chunk_bytes in [1, 2, 3, 1200, 100_000] {
            let (mut reader, mut read) = (PacketReader::default(), Vec::new());
            for chunk in stream.chunks(chunk_bytes) {
                reader.push(chunk);
                read.extend(std::iter::from_fn(|| reader.pop()));
            }
            assert_eq!(read, packets, "{chunk_bytes}");
            assert_eq!(reader.0.capacity(), 0);
        }
        assert_eq!(sized_packet(&vec![0; 65_536]), None);
    }
}
