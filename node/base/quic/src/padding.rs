//! Pads received packets, so that quinn-proto joins the unread frames of a stream.
//!
//! quinn-proto keeps each unread frame as a chunk. When a stream has many, it joins neighbours, and closes the whole
//! connection if more than 1,024 chunks remain. But it never joins a frame that fills five sixths of its packet and has
//! at least a 1,024th of the unread bytes. It can thus keep 1,024 such frames, and also a chunk for the short frames
//! between any two of them: a log with long and short lines would close the connection when its reader pauses.
//!
//! The driver cannot take these frames out of quinn-proto, because each read gives the sender new credit. So it makes
//! their packets a fifth longer after decryption, with frames that have no effect. Nothing changes on the wire, and a
//! paused reader stops its sender after one window.
//!
//! Padding copies the packet, so bulk data is exempt. It arrives as a *series*: consecutive frames of one size, with no
//! short ones between them. Only the first frames of a series are padded. They are joined with the short frames before
//! them, into a chunk that is large enough to keep the average above a 1,024th.

mod packet;

use std::collections::HashMap;

use bytes::BytesMut;
use rustc_hash::FxBuildHasher;

use self::packet::{StreamFrame, next_stream_frame, probe_bytes};
use crate::transport::STREAM_WINDOW_BYTES_MAX;

/// The most chunks that quinn-proto accepts in a stream.
const CHUNKS_MAX: u64 = 1024;

/// quinn-proto always joins shorter frames.
const KEPT_BYTES_MIN: u64 = 128;

/// A window has room for so few chunks of this size that each may have a short neighbour.
const LARGE_BYTES: u64 = 2 * STREAM_WINDOW_BYTES_MAX as u64 / (CHUNKS_MAX - 2);

/// Shorter frames form no series, because they do not fill a packet on any path.
const SERIES_FRAME_BYTES_MIN: u64 = 1024;

/// The frames of a series may differ from its first by this fraction, because headers and acknowledgements vary.
const SERIES_TOLERANCE_DIVISOR: u64 = 64;

/// A series ends after this many bytes, so that the padded start of the next one makes up for that tolerance.
const SERIES_BYTES_MAX: u64 = 192 << 10;

/// The most series that a connection follows. A forgotten one only begins anew.
const SERIES_MAX: usize = 1024;

/// MAX_DATA with the limit 0, which a receiver must ignore (RFC 9000, section 4.1). PADDING would take a frame for each
/// byte.
const FILLER: [u8; 9] = [0x10, 0xc0, 0, 0, 0, 0, 0, 0, 0];

/// Pads the packets of one connection.
#[derive(Debug, Default)]
pub(crate) struct Padder {
    /// By the id of their stream.
    series: HashMap<u64, Series, FxBuildHasher>,
}

#[derive(Debug)]
struct Series {
    /// Offsets in the stream.
    start: u64,
    end: u64,
    frame_bytes: u64,
}

impl Padder {
    /// Pads the decrypted `payload` of a packet if it needs that.
    pub(crate) fn pad(&mut self, payload: &mut BytesMut) {
        // quinn-proto would parse each byte of a probe's padding as a frame. With large packets, the probes of a new
        // connection would cost more than its handshake.
        if let Some(bytes) = probe_bytes(payload) {
            return payload.truncate(bytes);
        }
        let (mut rest, mut wanted_bytes) = (&payload[..], 0);
        while let Some(frame) = next_stream_frame(&mut rest) {
            if !self.is_inside_series(frame) && (KEPT_BYTES_MIN..LARGE_BYTES).contains(&frame.bytes)
            {
                wanted_bytes = wanted_bytes.max(frame.bytes as usize * 6 / 5 + 1);
            }
        }
        let fillers = wanted_bytes
            .saturating_sub(payload.len())
            .div_ceil(FILLER.len());
        if fillers > 0 {
            // In front, because a last frame without a length extends to the end of its packet.
            let mut padded = BytesMut::with_capacity(fillers * FILLER.len() + payload.len());
            for _ in 0..fillers {
                padded.extend_from_slice(&FILLER);
            }
            padded.extend_from_slice(payload);
            *payload = padded;
        }
    }

    /// Records `frame`, and returns whether it follows the first [`LARGE_BYTES`] of a series.
    fn is_inside_series(&mut self, frame: StreamFrame) -> bool {
        let StreamFrame {
            stream,
            offset,
            bytes,
        } = frame;
        if let Some(series) = self.series.get_mut(&stream) {
            // A retransmission is joined with the start of the series that began after its loss.
            if offset < series.end {
                return false;
            }
            if offset == series.end
                && offset - series.start < SERIES_BYTES_MAX
                && bytes.abs_diff(series.frame_bytes) <= bytes / SERIES_TOLERANCE_DIVISOR
            {
                series.end += bytes;
                return offset - series.start >= LARGE_BYTES;
            }
            self.series.remove(&stream);
        }
        if (SERIES_FRAME_BYTES_MIN..LARGE_BYTES).contains(&bytes) {
            // A stream that ends without a short frame leaves its series behind.
            if self.series.len() >= SERIES_MAX {
                self.series.clear();
            }
            let series = Series {
                start: offset,
                end: offset + bytes,
                frame_bytes: bytes,
            };
            self.series.insert(stream, series);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use quinn::VarInt;
    use quinn_proto::coding::Codec as _;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn stream_frame(stream: u32, offset: u32, bytes: u32) -> Vec<u8> {
        let mut frame = vec![0x0c];
        VarInt::from_u32(stream).encode(&mut frame);
        VarInt::from_u32(offset).encode(&mut frame);
        frame.resize(frame.len() + bytes as usize, 7);
        frame
    }

    /// Also checks that nothing but fillers was added.
    fn is_padded(padder: &mut Padder, packet: &[u8]) -> bool {
        let mut payload = BytesMut::from(packet);
        padder.pad(&mut payload);
        let added = payload.strip_suffix(packet).expect("the same frames");
        assert!(added.chunks(FILLER.len()).all(|frame| frame == FILLER));
        assert!(added.len() <= packet.len() / 5 + FILLER.len());
        !added.is_empty()
    }

    #[test]
    fn bulk_data_is_rarely_copied() {
        for (bytes, percent_max) in [(1160, 4), (1410, 4), (8900, 0)] {
            let mut padder = Padder::default();
            let packets = (0..10_000).map(|n| stream_frame(n % 8 * 4, n / 8 * bytes, bytes));
            let padded = packets
                .filter(|packet| is_padded(&mut padder, packet))
                .count();
            assert!(padded <= 100 * percent_max, "{bytes}: {padded}");
        }
    }

    #[test]
    fn only_probes_lose_their_padding() {
        for (frames, last, expected) in [
            (&[0x01][..], 0, 1),
            (&[0x01, 0x1f], 0, 2),
            (&[0x01], 0x1e, 9000),
            (&[0x01, 0x30], 0, 9000),
        ] {
            let mut payload = BytesMut::from(frames);
            payload.resize(9000, 0);
            payload[8999] = last;
            Padder::default().pad(&mut payload);
            assert_eq!(payload.len(), expected, "{frames:?}");
        }
    }

    #[test]
    fn data_is_found_behind_other_frames() {
        for other in [
            &[0x01][..],
            &[0x02, 9, 0, 1, 0, 1, 1],
            &[0x03, 9, 0, 0, 0, 5, 0, 0],
            &[0x04, 4, 0, 9, 0x05, 4, 0],
            &[0x10, 0x40, 99, 0x11, 4, 9, 0x12, 9],
            &[0x31, 2, 7, 7],
            &[0x0b, 4, 2, 7, 7],
        ] {
            let packet = [other, &stream_frame(0, 0, 500)].concat();
            assert!(is_padded(&mut Padder::default(), &packet), "{other:?}");
            assert!(!is_padded(&mut Padder::default(), other), "{other:?}");
        }
    }

    #[test]
    fn any_packets_keep_their_frames_and_take_bounded_memory() {
        let (mut padder, mut random) = (Padder::default(), StdRng::seed_from_u64(1));
        for _ in 0..50_000 {
            let mut packet = vec![0; [4, 20, 1200][random.random_range(0..3)]];
            random.fill(&mut packet[..]);
            packet[0] %= 0x32;
            is_padded(&mut padder, &packet);
            assert!(padder.series.len() <= SERIES_MAX);
        }
    }
}
