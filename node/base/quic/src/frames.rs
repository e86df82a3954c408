//! Frames on QUIC streams.

use mesh_proto::wire::{FRAME_HEADER_BYTES, Frame, FrameHeader, SKIPPED_FRAMES_MAX, WireError};
use quinn::ReadError;

use super::driver::RecvStream;

/// A frame could not be read.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The peer violated the protocol.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The stream ended between frames.
    #[error("the stream ended")]
    Ended,
    /// The stream ended within a frame.
    #[error("the stream ended within a frame")]
    Truncated,
    /// The stream or its connection failed.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// Reads frames one by one, and never beyond the end of a frame, because the bytes after an `Open` are payload.
///
/// [`FrameReader::next`] is cancel safe: if it is dropped in a `select!`, the next call continues without loss.
#[derive(Debug)]
pub struct FrameReader {
    header: [u8; FRAME_HEADER_BYTES],
    body: Vec<u8>,
    /// Number of header and body bytes that have arrived.
    filled: usize,
    decoded: Option<FrameHeader>,
    skipped: usize,
    skipped_max: usize,
}

impl Default for FrameReader {
    fn default() -> Self {
        Self {
            header: [0; FRAME_HEADER_BYTES],
            body: Vec::new(),
            filled: 0,
            decoded: None,
            skipped: 0,
            skipped_max: SKIPPED_FRAMES_MAX,
        }
    }
}

impl FrameReader {
    /// Removes the limit on skipped frames. A newer node may send many unknown optional frames over a long-lived
    /// stream, but not before an `Open` or a hello.
    pub fn skip_without_limit(&mut self) {
        self.skipped_max = usize::MAX;
    }

    /// Returns the next frame of a known type. Unknown optional frames are skipped, up to a limit.
    ///
    /// # Errors
    /// Returns a [`FrameError`], after which the stream cannot be used.
    pub async fn next<F: Frame>(&mut self, stream: &mut RecvStream) -> Result<F, FrameError> {
        loop {
            let header = match self.decoded {
                Some(header) => header,
                None => {
                    while self.filled < FRAME_HEADER_BYTES {
                        let Some(read) = stream.read(&mut self.header[self.filled..]).await? else {
                            return Err(if self.filled == 0 {
                                FrameError::Ended
                            } else {
                                FrameError::Truncated
                            });
                        };
                        self.filled += read;
                    }
                    let header = FrameHeader::decode(self.header, F::BODY_BYTES_MAX)?;
                    self.decoded = Some(header);
                    header
                }
            };
            let body_bytes = header.body_bytes as usize;
            while self.filled < FRAME_HEADER_BYTES + body_bytes {
                let at = self.filled - FRAME_HEADER_BYTES;
                // Grows as bytes arrive, so that a peer cannot cause an allocation with a length alone.
                if self.body.len() == at {
                    self.body.resize(body_bytes.min(at + READ_STEP_BYTES), 0);
                }
                match stream.read(&mut self.body[at..]).await? {
                    Some(read) => self.filled += read,
                    None => return Err(FrameError::Truncated),
                }
            }
            let frame = F::decode(header, &self.body[..body_bytes])?;
            self.filled = 0;
            self.decoded = None;
            self.body = Vec::new();
            match frame {
                Some(frame) => {
                    self.skipped = 0;
                    return Ok(frame);
                }
                None => {
                    self.skipped = self.skipped.saturating_add(1);
                    if self.skipped > self.skipped_max {
                        return Err(WireError::TooManySkipped.into());
                    }
                }
            }
        }
    }
}

/// Number of bytes by which the buffer of a frame's body grows.
const READ_STEP_BYTES: usize = 4096;

/// Initial capacity for an encoded frame, in bytes. Most frames need no more.
const FRAME_BYTES: usize = 256;

/// Encodes a frame.
///
/// # Errors
/// Returns an error if the frame exceeds its size limit.
pub fn encode<F: Frame>(frame: &F) -> Result<Vec<u8>, WireError> {
    let mut out = Vec::with_capacity(FRAME_BYTES);
    frame.encode(&mut out)?;
    Ok(out)
}
