//! The frames within a resumable stream. They have the usual header, and bodies without bincode, so that payload is
//! not copied.

use bytes::{Buf as _, BufMut as _, Bytes};

use super::frame::{FrameHeader, WireError};
use super::limits::FRAME_HEADER_BYTES;

const DATA: u16 = 0x0701;
const ACK: u16 = 0x0702;
const END: u16 = 0x0703;
const RESET: u16 = 0x0704;
const MOVE: u16 = 0x0705;

/// The size of the count in an acknowledgement, in bytes.
const COUNT_BYTES: usize = size_of::<u64>();

/// A frame within a resumable stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Record {
    /// Payload. A reader returns the body of one frame in parts, as they arrive.
    Data(Bytes),
    /// The sender has written so many bytes to its socket; the end of file counts as one.
    Ack(u64),
    /// The sender's socket has ended in order.
    End,
    /// The sender's socket has failed.
    Reset,
    /// The path is about to end, so that the origin should find another one.
    Move,
}

impl Record {
    /// Appends the frame without its payload, which must be shorter than 4 GiB.
    pub(crate) fn encode_head(&self, out: &mut Vec<u8>) {
        let (kind, body_bytes) = match self {
            Self::Data(payload) => (DATA, payload.len()),
            Self::Ack(_) => (ACK, COUNT_BYTES),
            Self::End => (END, 0),
            Self::Reset => (RESET, 0),
            Self::Move => (MOVE, 0),
        };
        let header = FrameHeader {
            kind,
            optional: false,
            body_bytes: u32::try_from(body_bytes).unwrap_or(u32::MAX),
        };
        out.put_slice(&header.encode());
        if let Self::Ack(count) = self {
            out.put_u64(*count);
        }
    }
}

/// Splits the bytes of a path into records. It allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct RecordReader {
    header: [u8; FRAME_HEADER_BYTES],
    count: [u8; COUNT_BYTES],
    /// The bytes that have arrived of `header` or of `count`.
    filled: u8,
    expected: Expected,
}

#[derive(Debug, Default, Clone, Copy)]
enum Expected {
    #[default]
    Header,
    Count,
    /// So many more bytes of payload.
    Data(u32),
    /// So many more bytes of an unknown optional frame, or of discarded early bytes.
    Skipped(u32),
}

impl RecordReader {
    /// Creates a reader for a path that begins with payload that has no frame.
    pub(crate) fn after_early_bytes(bytes: u16) -> Self {
        Self {
            expected: Expected::Data(bytes.into()),
            ..Self::default()
        }
    }

    /// Creates a reader that discards such payload.
    pub(crate) fn skipping_early_bytes(bytes: u16) -> Self {
        Self {
            expected: Expected::Skipped(bytes.into()),
            ..Self::default()
        }
    }

    /// Takes the next record from `chunk`. Returns `None` when the chunk is used up.
    pub(crate) fn next(&mut self, chunk: &mut Bytes) -> Result<Option<Record>, WireError> {
        while !chunk.is_empty() {
            let record = match &mut self.expected {
                Expected::Data(0) | Expected::Skipped(0) => {
                    self.expected = Expected::Header;
                    None
                }
                Expected::Data(left) => Some(Record::Data(take(chunk, left))),
                Expected::Skipped(left) => {
                    take(chunk, left);
                    None
                }
                Expected::Count => fill(&mut self.count, &mut self.filled, chunk).then(|| {
                    self.expected = Expected::Header;
                    Record::Ack(u64::from_be_bytes(self.count))
                }),
                Expected::Header if fill(&mut self.header, &mut self.filled, chunk) => {
                    self.begin_frame()?
                }
                Expected::Header => None,
            };
            if record.is_some() {
                return Ok(record);
            }
        }
        Ok(None)
    }

    /// Returns the record if the frame has no body.
    fn begin_frame(&mut self) -> Result<Option<Record>, WireError> {
        let header = FrameHeader::decode(self.header, usize::MAX)?;
        let kind = header.kind;
        self.expected = match (kind, header.body_bytes) {
            (END, 0) => return Ok(Some(Record::End)),
            (RESET, 0) => return Ok(Some(Record::Reset)),
            (MOVE, 0) => return Ok(Some(Record::Move)),
            (DATA, bytes) => Expected::Data(bytes),
            (ACK, bytes) if bytes as usize == COUNT_BYTES => Expected::Count,
            (ACK | END | RESET | MOVE, bytes) => {
                let why = format!("its body has {bytes} bytes");
                return Err(WireError::Malformed { kind, why });
            }
            (_, bytes) if header.optional => Expected::Skipped(bytes),
            _ => return Err(WireError::UnknownFrame { kind }),
        };
        Ok(None)
    }
}

/// Takes at most `left` bytes from `chunk`, and subtracts them.
fn take(chunk: &mut Bytes, left: &mut u32) -> Bytes {
    let bytes = u32::try_from(chunk.len()).unwrap_or(u32::MAX).min(*left);
    *left -= bytes;
    chunk.split_to(bytes as usize)
}

/// Continues to fill `field` from `chunk`. Returns whether it is complete.
fn fill(field: &mut [u8], filled: &mut u8, chunk: &mut Bytes) -> bool {
    while let Some(byte) = field.get_mut(usize::from(*filled)) {
        if chunk.is_empty() {
            return false;
        }
        *byte = chunk.get_u8();
        *filled += 1;
    }
    *filled = 0;
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `bytes` in chunks, and joins adjacent payload.
    fn read(bytes: &[u8], chunk_bytes: usize) -> Result<Vec<Record>, WireError> {
        let (mut reader, mut records) = (RecordReader::after_early_bytes(2), Vec::new());
        for chunk in bytes.chunks(chunk_bytes) {
            let mut chunk = Bytes::copy_from_slice(chunk);
            while let Some(record) = reader.next(&mut chunk)? {
                match (records.last_mut(), record) {
                    (Some(Record::Data(first)), Record::Data(next)) => {
                        *first = [&first[..], &next].concat().into();
                    }
                    (_, record) => records.push(record),
                }
            }
        }
        Ok(records)
    }

    #[test]
    fn records_are_pinned_however_the_path_is_cut() {
        let frames: [(&[u8], _); 5] = [
            (b"\0\0\0\x08\x07\x02\0\0\0\0\0\0\x01\x02", Record::Ack(258)),
            (b"\0\0\0\x03\x07\x01abc", Record::Data("abc".into())),
            (b"\0\0\0\0\x07\x05", Record::Move),
            (b"\0\0\0\0\x07\x03", Record::End),
            (b"\0\0\0\0\x07\x04", Record::Reset),
        ];
        let (mut path, mut expected) = (b"hi".to_vec(), vec![Record::Data("hi".into())]);
        for (bytes, record) in frames {
            let mut encoded = Vec::new();
            record.encode_head(&mut encoded);
            if let Record::Data(payload) = &record {
                encoded.extend(payload);
            }
            assert_eq!(encoded, bytes);
            // An empty frame of data, and an unknown optional frame.
            path.extend(b"\0\0\0\0\x07\x01\0\0\0\x02\x87\x7fxy".iter().chain(bytes));
            expected.push(record);
        }
        for chunk_bytes in 1..=path.len() {
            assert_eq!(read(&path, chunk_bytes).unwrap(), expected, "{chunk_bytes}");
        }
    }

    #[test]
    fn malformed_frames_are_errors() {
        for (bytes, why) in [
            (b"hi\0\0\0\x07\x07\x02", "its body has 7 bytes"),
            (b"hi\0\0\0\x01\x07\x03", "its body has 1 bytes"),
            (b"hi\0\0\0\0\x07\x7f", "0x077f is not known"),
        ] {
            let error = read(bytes, 3).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
