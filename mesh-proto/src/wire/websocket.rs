//! The WebSocket that carries QUIC packets where UDP is blocked: its HTTP upgrade and its messages.
//!
//! A binary message is one batch of packets: their size as a big-endian u16, then the packets. The last packet may be
//! shorter.

/// The end of the request's path.
pub const PATH: &str = "/mesh-transport";

/// The WebSocket subprotocol.
pub const SUBPROTOCOL: &str = "mesh-transport.1";

/// The header with the token that continues a QUIC connection on a new WebSocket.
pub const TOKEN_HEADER: &str = "mesh-connection";

/// The header with the name of the proxy that does not know a token, or the address of the client.
pub const PROXY_HEADER: &str = "mesh-proxy";

/// The largest head of a request or response, in bytes.
pub const HEAD_BYTES_MAX: usize = 8 << 10;

/// The largest message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 2 + (16 << 10);

/// The most packets in a message. It limits the work that one message causes.
const PACKETS_MAX: usize = 16;

/// The packets of one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PacketBatch<'a> {
    /// The size of each packet except the last, in bytes.
    pub packet_bytes: u16,
    /// The packets, one after the other.
    pub packets: &'a [u8],
}

impl<'a> PacketBatch<'a> {
    /// Returns the most bytes of packets of this size that fit into one message. It is never 0.
    #[doc(hidden)]
    #[must_use]
    pub fn bytes_max(packet_bytes: u16) -> usize {
        let packet_bytes = usize::from(packet_bytes).max(1);
        packet_bytes * ((MESSAGE_BYTES_MAX - 2) / packet_bytes).clamp(1, PACKETS_MAX)
    }

    /// Returns the payload of the message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [&self.packet_bytes.to_be_bytes(), self.packets].concat()
    }

    /// Returns `None` for a message that receivers skip.
    #[must_use]
    pub fn decode(message: &'a [u8]) -> Option<Self> {
        let (size, packets) = message.split_first_chunk()?;
        let packet_bytes = u16::from_be_bytes(*size);
        let is_valid = (1..=PACKETS_MAX * usize::from(packet_bytes)).contains(&packets.len())
            && message.len() <= MESSAGE_BYTES_MAX;
        is_valid.then_some(Self {
            packet_bytes,
            packets,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_of_a_batch_are_pinned() {
        let batch = PacketBatch {
            packet_bytes: 2,
            packets: b"aabbc",
        };
        assert_eq!(batch.encode(), b"\x00\x02aabbc");
        assert_eq!(PacketBatch::decode(b"\x00\x02aabbc"), Some(batch));
    }

    #[test]
    fn messages_without_packets_or_over_the_limit_are_skipped() {
        let long = [9; MESSAGE_BYTES_MAX + 1];
        for message in [
            &b""[..],
            b"\x01",
            b"\x01\x00",
            b"\x00\x00a",
            b"\x00\x01seventeen packets",
            &long,
        ] {
            assert_eq!(PacketBatch::decode(message), None);
        }
        assert!(PacketBatch::decode(&long[1..]).is_some());
    }
}
