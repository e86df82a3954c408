//! The direction from an end's path to its socket: acknowledges each byte when the socket has taken it.

use bytes::Bytes;

use super::queue::ChunkQueue;
use super::{Limits, Violation};

/// Above this number, waiting chunks are joined. One read from a path returns fewer.
const LOOSE_CHUNKS_MAX: usize = 512;

/// The progress of the end of file.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum EndOfFile {
    #[default]
    NotReceived,
    Received,
    Delivered,
}

/// Counts include the end of file as one byte.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    pub(super) delivered_bytes: u64,
    pub(super) waiting: ChunkQueue,
    end: EndOfFile,
    /// The last count that was sent on the current path.
    acknowledged: Option<u64>,
    is_ack_due: bool,
}

impl Incoming {
    pub(super) fn push(&mut self, chunk: Bytes, limits: Limits) -> Result<(), Violation> {
        if self.end != EndOfFile::NotReceived {
            return Err(Violation::AfterEnd);
        }
        if self.waiting.len() + chunk.len() > limits.kept_bytes_max {
            return Err(Violation::TooManyBytes(limits.kept_bytes_max));
        }
        self.waiting.push(chunk);
        if self.waiting.loose() > LOOSE_CHUNKS_MAX {
            self.waiting.compact();
        }
        Ok(())
    }

    pub(super) fn push_end(&mut self) -> Result<(), Violation> {
        if self.end != EndOfFile::NotReceived {
            return Err(Violation::AfterEnd);
        }
        self.end = EndOfFile::Received;
        Ok(())
    }

    pub(super) fn deliver(&mut self, bytes: usize) {
        self.delivered_bytes += bytes.min(self.waiting.len()) as u64;
        self.waiting.discard(bytes);
    }

    pub(super) fn is_end_next(&self) -> bool {
        self.waiting.is_empty() && self.end == EndOfFile::Received
    }

    pub(super) fn deliver_end(&mut self) {
        if self.is_end_next() {
            (self.end, self.is_ack_due) = (EndOfFile::Delivered, true);
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.end == EndOfFile::Delivered
    }

    pub(super) fn received_count(&self) -> u64 {
        let has_end = self.end != EndOfFile::NotReceived;
        self.delivered_bytes + self.waiting.len() as u64 + u64::from(has_end)
    }

    fn delivered_count(&self) -> u64 {
        self.delivered_bytes + u64::from(self.is_complete())
    }

    /// Sets whether the path has had an acknowledgement. Without one, the next is sent at once.
    pub(super) fn set_acknowledged(&mut self, is_acknowledged: bool) {
        self.acknowledged = is_acknowledged.then(|| self.delivered_count());
    }

    pub(super) fn owes_ack(&self) -> bool {
        self.acknowledged != Some(self.delivered_count())
    }

    /// Returns the count to send now. With `is_free`, another frame is sent anyway.
    pub(super) fn next_ack(&mut self, is_free: bool, limits: Limits) -> Option<u64> {
        let count = self.delivered_count();
        let is_large = |last| count - last >= limits.ack_bytes as u64;
        let is_due = is_free || self.is_ack_due || self.acknowledged.is_none_or(is_large);
        (is_due && self.owes_ack()).then(|| {
            (self.acknowledged, self.is_ack_due) = (Some(count), false);
            count
        })
    }

    pub(super) fn needs_tick(&self) -> bool {
        self.owes_ack() && !self.is_ack_due
    }

    pub(super) fn handle_tick(&mut self) {
        self.is_ack_due = self.owes_ack();
    }
}
