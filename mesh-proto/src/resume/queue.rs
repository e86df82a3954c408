//! A queue of bytes in the chunks in which they arrived.

use std::collections::VecDeque;

use bytes::{Buf as _, Bytes};

/// The size up to which chunks are joined, in bytes.
const JOINED_BYTES: usize = 256 << 10;

/// A chunk can be a small part of a large buffer, which it keeps allocated. Chunks that stay are therefore copied into
/// buffers of their own. An empty queue holds no memory.
#[derive(Debug, Default)]
pub(super) struct ChunkQueue {
    chunks: VecDeque<Bytes>,
    bytes: usize,
    /// The number of chunks at the front that are such copies.
    compacted: usize,
    /// The number of chunks at the front that were here at the last [`Self::age`].
    aged: usize,
}

impl ChunkQueue {
    pub(super) const fn len(&self) -> usize {
        self.bytes
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(super) fn chunks(&self) -> impl ExactSizeIterator<Item = &Bytes> {
        self.chunks.iter()
    }

    /// The number of chunks that were not copied yet.
    pub(super) fn loose(&self) -> usize {
        self.chunks.len() - self.compacted
    }

    pub(super) fn push(&mut self, chunk: Bytes) {
        if !chunk.is_empty() {
            self.bytes += chunk.len();
            self.chunks.push_back(chunk);
        }
    }

    /// Removes the first chunk, or its first `bytes_max` bytes.
    pub(super) fn pop(&mut self, bytes_max: usize) -> Option<Bytes> {
        let first = self.chunks.front_mut().filter(|_| bytes_max > 0)?;
        let chunk = first.split_to(bytes_max.min(first.len()));
        self.bytes -= chunk.len();
        if self.bytes == 0 {
            *self = Self::default();
        } else if !first.has_remaining() {
            self.chunks.pop_front();
            self.compacted = self.compacted.saturating_sub(1);
            self.aged = self.aged.saturating_sub(1);
        }
        Some(chunk)
    }

    /// Removes the first `bytes`, or all if there are fewer.
    pub(super) fn discard(&mut self, mut bytes: usize) {
        while let Some(chunk) = self.pop(bytes) {
            bytes -= chunk.len();
        }
    }

    /// Moves the first `bytes`, or all if there are fewer, to the end of `other`.
    pub(super) fn move_to(&mut self, other: &mut Self, mut bytes: usize) {
        while let Some(chunk) = self.pop(bytes) {
            bytes -= chunk.len();
            other.push(chunk);
        }
    }

    /// Copies the chunks that were already here at the previous call.
    pub(super) fn age(&mut self) {
        self.compact_first(self.aged);
        self.aged = self.chunks.len();
    }

    /// Copies all chunks.
    pub(super) fn compact(&mut self) {
        self.compact_first(self.chunks.len());
    }

    fn compact_first(&mut self, count: usize) {
        if count <= self.compacted {
            return;
        }
        let mut later = self.chunks.split_off(count);
        let mut joined = Vec::new();
        let mut loose = self.chunks.split_off(self.compacted).into_iter().peekable();
        while let Some(chunk) = loose.next() {
            joined.extend_from_slice(&chunk);
            if joined.len() >= JOINED_BYTES || loose.peek().is_none() {
                let exact = std::mem::take(&mut joined).into_boxed_slice();
                self.chunks.push_back(exact.into());
            }
        }
        (self.compacted, self.aged) = (self.chunks.len(), self.chunks.len());
        self.chunks.append(&mut later);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_that_stay_release_their_buffer() {
        let buffer = Bytes::from(Vec::from_iter(0..100));
        let mut queue = ChunkQueue::default();
        for start in [0, 10, 20] {
            queue.push(buffer.slice(start..start + 10));
        }
        queue.age();
        assert_eq!(queue.loose(), 3);
        queue.discard(12);
        queue.push(buffer.slice(30..40));
        queue.age();
        assert_eq!(Vec::from_iter(queue.chunks().map(Bytes::len)), [18, 10]);
        assert!(!buffer.is_unique());
        queue.age();
        assert!(buffer.is_unique() && queue.loose() == 0);
        assert!(queue.chunks().flatten().copied().eq(12..40));
        queue.discard(100);
        assert_eq!((queue.len(), queue.chunks.capacity()), (0, 0));
    }
}
