//! Finds the STREAM frames in a packet (RFC 9000, section 19). quinn-proto validates the packet afterwards.

use quinn::VarInt;
use quinn_proto::coding::Codec as _;

/// Bits in the type of a STREAM frame.
const HAS_OFFSET: u64 = 0x04;
const HAS_LENGTH: u64 = 0x02;

/// The place of a frame's data in its stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct StreamFrame {
    pub(super) stream: u64,
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

/// Returns the length of an MTU probe without its padding, or `None` for another packet.
pub(super) fn probe_bytes(payload: &[u8]) -> Option<usize> {
    // PING, with or without IMMEDIATE_ACK
    let ([0x01, 0x1f, padding @ ..] | [0x01, padding @ ..]) = payload else {
        return None;
    };
    // Unlike `all`, a fold is vectorized.
    let is_padding = padding.iter().fold(0, |any, byte| any | byte) == 0;
    is_padding.then_some(payload.len() - padding.len())
}

/// Advances `rest` past its next STREAM frame. Returns `None` at its end, at an invalid frame, and at one that data
/// rarely follows, such as PADDING or NEW_CONNECTION_ID.
pub(super) fn next_stream_frame(rest: &mut &[u8]) -> Option<StreamFrame> {
    loop {
        let kind = integer(rest)?;
        let integers = match kind {
            0x08..=0x0f => return stream_frame(kind, rest),
            // PING, HANDSHAKE_DONE, IMMEDIATE_ACK
            0x01 | 0x1e | 0x1f => 0,
            // MAX_DATA, MAX_STREAMS, DATA_BLOCKED, STREAMS_BLOCKED, RETIRE_CONNECTION_ID
            0x10 | 0x12..=0x14 | 0x16 | 0x17 | 0x19 => 1,
            // STOP_SENDING, MAX_STREAM_DATA, STREAM_DATA_BLOCKED
            0x05 | 0x11 | 0x15 => 2,
            // RESET_STREAM
            0x04 => 3,
            // ACK, without and with the counts of ECN
            0x02 | 0x03 => {
                skip_integers(rest, 2)?;
                let further_ranges = integer(rest)?;
                1 + 2 * further_ranges + if kind == 0x03 { 3 } else { 0 }
            }
            // DATAGRAM with a length (RFC 9221)
            0x31 => {
                skip_data(rest)?;
                0
            }
            _ => return None,
        };
        skip_integers(rest, integers)?;
    }
}

fn stream_frame(kind: u64, rest: &mut &[u8]) -> Option<StreamFrame> {
    let stream = integer(rest)?;
    let offset = match kind & HAS_OFFSET {
        0 => 0,
        _ => integer(rest)?,
    };
    let bytes = match kind & HAS_LENGTH {
        0 => std::mem::take(rest).len() as u64,
        _ => skip_data(rest)?,
    };
    Some(StreamFrame {
        stream,
        offset,
        bytes,
    })
}

fn integer(rest: &mut &[u8]) -> Option<u64> {
    VarInt::decode(rest).ok().map(VarInt::into_inner)
}

fn skip_integers(rest: &mut &[u8], count: u64) -> Option<()> {
    (0..count).try_for_each(|_| integer(rest).map(drop))
}

/// Skips a length and as many bytes, and returns that length.
fn skip_data(rest: &mut &[u8]) -> Option<u64> {
    let bytes = integer(rest)?;
    *rest = rest.get(usize::try_from(bytes).ok()?..)?;
    Some(bytes)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    quic_packet,
    [
        b"\x01\x1f\0\0",
        b"\x02\x05\0\x01\0\0\0\x0e\x04\x40\x80\x02ab\x31\x01c\x08\0rest"
    ],
    |data: &[u8]| {
        let mut rest = data;
        let frames = std::iter::from_fn(|| next_stream_frame(&mut rest));
        assert!(frames.map(|frame| frame.bytes).sum::<u64>() <= data.len() as u64);
        if let Some(bytes) = probe_bytes(data) {
            assert!(data[bytes..].iter().all(|byte| *byte == 0));
        }
    }
);
