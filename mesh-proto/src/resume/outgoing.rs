//! The direction from an end's socket to its path: keeps each byte until the other end has acknowledged it.

use bytes::Bytes;

use super::Violation;
use super::queue::ChunkQueue;
use crate::wire::record::Record;

/// The progress of the end of file.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EndOfFile {
    #[default]
    NotRead,
    Unsent,
    Sent,
    Acknowledged,
}

/// Counts include the end of file as one byte.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    acknowledged_bytes: u64,
    /// The bytes after those: the other end has received them, or they are on the current path.
    sent: ChunkQueue,
    unsent: ChunkQueue,
    end: EndOfFile,
    /// The highest count that any path has carried.
    count_max: u64,
}

impl Outgoing {
    /// Creates a direction whose `early` bytes are on the path already.
    pub(super) fn after(early: Bytes) -> Self {
        let mut outgoing = Self::default();
        outgoing.sent.push(early);
        outgoing.count_max = outgoing.sent_count();
        outgoing
    }

    pub(super) fn push(&mut self, chunk: Bytes) {
        self.unsent.push(chunk);
    }

    pub(super) fn push_end(&mut self) {
        self.end = self.end.max(EndOfFile::Unsent);
    }

    /// The bytes that were read from the socket.
    pub(super) fn total_bytes(&self) -> u64 {
        self.acknowledged_bytes + self.kept_bytes() as u64
    }

    pub(super) const fn kept_bytes(&self) -> usize {
        self.sent.len() + self.unsent.len()
    }

    pub(super) const fn in_flight_bytes(&self) -> usize {
        self.sent.len()
    }

    pub(super) fn is_all_sent(&self) -> bool {
        self.unsent.is_empty() && self.end != EndOfFile::Unsent
    }

    pub(super) fn is_complete(&self) -> bool {
        self.end == EndOfFile::Acknowledged
    }

    pub(super) fn acknowledged_count(&self) -> u64 {
        self.acknowledged_bytes + u64::from(self.is_complete())
    }

    fn sent_count(&self) -> u64 {
        self.acknowledged_bytes + self.sent.len() as u64 + u64::from(self.end >= EndOfFile::Sent)
    }

    /// Returns the next record, such that at most `in_flight_bytes_max` are not acknowledged.
    pub(super) fn next(&mut self, in_flight_bytes_max: usize) -> Option<Record> {
        let record = if self.unsent.is_empty() && self.end == EndOfFile::Unsent {
            self.end = EndOfFile::Sent;
            Record::End
        } else {
            let room = in_flight_bytes_max.saturating_sub(self.sent.len());
            let chunk = self.unsent.pop(room)?;
            self.sent.push(chunk.clone());
            Record::Data(chunk)
        };
        self.count_max = self.count_max.max(self.sent_count());
        Some(record)
    }

    pub(super) fn acknowledge(&mut self, count: u64) -> Result<(), Violation> {
        let new = self.beyond_acknowledged(count, self.sent_count())?;
        if new > self.sent.len() {
            self.end = EndOfFile::Acknowledged;
        }
        self.acknowledged_bytes += new.min(self.sent.len()) as u64;
        self.sent.discard(new);
        Ok(())
    }

    /// Continues after the `count` that the other end has received. An error changes nothing.
    pub(super) fn continue_at(&mut self, count: u64) -> Result<(), Violation> {
        let received = self.beyond_acknowledged(count, self.count_max)?;
        let mut kept = std::mem::take(&mut self.sent);
        self.unsent.move_to(&mut kept, usize::MAX);
        if matches!(self.end, EndOfFile::Unsent | EndOfFile::Sent) {
            self.end = if received > kept.len() {
                EndOfFile::Sent
            } else {
                EndOfFile::Unsent
            };
        }
        kept.move_to(&mut self.sent, received);
        self.unsent = kept;
        Ok(())
    }

    /// Checks a count of the other end, and returns by how much it exceeds the acknowledged bytes.
    fn beyond_acknowledged(&self, count: u64, most: u64) -> Result<usize, Violation> {
        let least = self.acknowledged_count();
        if !(least..=most).contains(&count) {
            return Err(Violation::Count { count, least, most });
        }
        Ok(usize::try_from(count - self.acknowledged_bytes).unwrap_or(usize::MAX))
    }

    pub(super) fn needs_tick(&self) -> bool {
        self.sent.loose() > 0
    }

    pub(super) fn handle_tick(&mut self) {
        self.sent.age();
    }
}
