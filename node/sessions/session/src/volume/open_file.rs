//! Reads and writes a file that a program has opened.

use std::collections::VecDeque;
use std::sync::Arc;

use fuser::Errno;
use fuser::asynchronous::Result;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::client::{PIECE_BYTES, RemoteFile, Response};
use super::inodes::CACHE_DURATION;

/// The most pieces that are requested beyond a sequential read. The kernel itself reads only 128 KiB ahead.
const PIECES_AHEAD: usize = 4;

pub(super) struct OpenFile {
    pub(super) remote: Arc<RemoteFile>,
    /// Keeps the inode bound to its version.
    _version: Arc<RemoteFile>,
    ahead: Mutex<ReadAhead>,
}

#[derive(Default)]
struct ReadAhead {
    /// The end of the last read.
    offset: u64,
    /// The whole pieces from `offset` on, each with the time of its request.
    pieces: VecDeque<(Response, Instant)>,
    /// The inode's count of changes at the last read.
    changes: u64,
}

impl OpenFile {
    pub(super) fn new(remote: Arc<RemoteFile>, version: Arc<RemoteFile>) -> Self {
        Self {
            remote,
            _version: version,
            ahead: Mutex::default(),
        }
    }

    /// Returns less than `length` only at the end of the file.
    ///
    /// Nothing is read ahead beyond `size`, because an early response would hide that the file has grown. `changes` is
    /// the inode's count of changes.
    pub(super) async fn read(
        &self,
        offset: u64,
        length: u32,
        size: u64,
        changes: u64,
    ) -> Result<Vec<u8>> {
        let mut data = Vec::with_capacity(length as usize);
        for (response, requested) in self.request(offset, length, size, changes) {
            let piece = response.data().await?;
            if piece.len() > requested as usize {
                return Err(Errno::EIO);
            }
            data.extend_from_slice(&piece);
            if piece.len() < requested as usize {
                break;
            }
        }
        Ok(data)
    }

    /// Returns the responses for a range, each with its requested length.
    fn request(&self, offset: u64, length: u32, size: u64, changes: u64) -> Vec<(Response, u32)> {
        let piece_bytes = u64::from(PIECE_BYTES);
        let mut ahead = self.ahead.lock();
        let is_sequential = offset > 0
            && ahead.offset == offset
            && ahead.changes == changes
            && length.is_multiple_of(PIECE_BYTES);
        let has_expired = |(_, at): &(Response, Instant)| at.elapsed() > CACHE_DURATION;
        if !is_sequential || ahead.pieces.front().is_some_and(has_expired) {
            ahead.pieces.clear();
        }
        let mut responses = Vec::new();
        for start in (0..length).step_by(PIECE_BYTES as usize) {
            let requested = PIECE_BYTES.min(length - start);
            let response = match ahead.pieces.pop_front() {
                Some((response, _)) => response,
                None => self.remote.read(offset + u64::from(start), requested),
            };
            responses.push((response, requested));
        }
        ahead.offset = offset + u64::from(length);
        ahead.changes = changes;
        while is_sequential && ahead.pieces.len() < PIECES_AHEAD {
            let start = ahead.offset + ahead.pieces.len() as u64 * piece_bytes;
            if start + piece_bytes > size {
                break;
            }
            let response = self.remote.read(start, PIECE_BYTES);
            ahead.pieces.push_back((response, Instant::now()));
        }
        responses
    }

    /// Waits for the agent, because most programs ignore an error that only `close` reports.
    pub(super) async fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        let offsets = (offset..).step_by(PIECE_BYTES as usize);
        let responses: Vec<_> = data
            .chunks(PIECE_BYTES as usize)
            .zip(offsets)
            .map(|(piece, offset)| self.remote.write(offset, piece))
            .collect();
        let mut result = Ok(());
        for response in responses {
            result = result.and(response.done(Errno::EIO).await);
        }
        result
    }
}
