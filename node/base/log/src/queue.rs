//! A queue between the tasks that log and a reader that may be slow or stuck.
//!
//! [`LineQueue::push`] never waits for the reader: a separate thread writes the lines, and lines that do not fit are
//! dropped and counted. `tracing-appender` has a similar writer, but limits the number of lines and not their bytes.

use std::io::{self, Write};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Maximum size of the queue in bytes: enough for the access log of a busy proxy over some seconds.
const WAITING_BYTES_MAX: usize = 4 << 20;

/// Maximum size of a write in bytes. A pipe accepts writes up to `PIPE_BUF` atomically, so that lines of several
/// processes are not mixed, and the last line is complete when the process ends.
const WRITE_BYTES_MAX: usize = 4096;

/// Pause between writes. Under load, many lines are then written together.
const PAUSE: Duration = Duration::from_millis(25);

/// Capacity in bytes above which an empty buffer is shrunk.
const KEPT_BYTES_MAX: usize = 64 << 10;

/// How long [`LineQueue::flush`] waits for a reader that makes no progress.
const FLUSH_GRACE: Duration = Duration::from_secs(1);

/// How often [`LineQueue::flush`] waits at most while the reader makes progress.
const FLUSH_ROUNDS_MAX: u32 = 5;

/// A bounded queue of lines.
#[derive(Debug)]
pub struct LineQueue {
    state: Mutex<State>,
    /// Notified when an idle writer has lines to write, or when a flush starts.
    filled: Condvar,
    /// Notified when all lines are written.
    emptied: Condvar,
    /// Called with the number of dropped lines.
    count_dropped: fn(u64),
}

#[derive(Debug)]
struct State {
    waiting: Vec<u8>,
    /// Bytes that the writer took from `waiting` and has not written yet.
    taken_bytes: usize,
    /// Dropped lines that were not reported yet.
    dropped: u64,
    writer: WriterState,
    is_flushing: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriterState {
    /// Waits for a notification.
    Idle,
    Writing,
    /// Checks for lines after [`PAUSE`], without a notification.
    Pausing,
}

impl State {
    fn bytes(&self) -> usize {
        self.waiting.len() + self.taken_bytes
    }

    fn is_written(&self) -> bool {
        self.waiting.is_empty() && self.writer != WriterState::Writing
    }
}

impl LineQueue {
    /// Creates an empty queue. `count_dropped` is called with the number of dropped lines.
    pub const fn new(count_dropped: fn(u64)) -> Self {
        Self {
            state: Mutex::new(State {
                waiting: Vec::new(),
                taken_bytes: 0,
                dropped: 0,
                writer: WriterState::Pausing,
                is_flushing: false,
            }),
            filled: Condvar::new(),
            emptied: Condvar::new(),
            count_dropped,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Appends whole lines, or drops them if the queue is full.
    pub fn push(&self, lines: &[u8]) {
        let mut state = self.lock();
        if state.bytes() + lines.len() > WAITING_BYTES_MAX {
            return self.drop_lines(&mut state, lines);
        }
        state.waiting.extend_from_slice(lines);
        let is_idle = state.writer == WriterState::Idle;
        drop(state);
        if is_idle {
            self.filled.notify_one();
        }
    }

    fn drop_lines(&self, state: &mut State, lines: &[u8]) {
        let count = lines.iter().filter(|byte| **byte == b'\n').count() as u64;
        state.dropped += count;
        (self.count_dropped)(count);
    }

    /// Writes the lines to `output` forever. After a successful write, calls `report` with the number of lines
    /// dropped before it, if any.
    pub fn write_to(&self, mut output: impl Write, report: impl Fn(u64)) -> ! {
        let mut lines = Vec::new();
        loop {
            self.take(&mut lines);
            if self.write(&mut output, &lines) {
                let dropped = std::mem::take(&mut self.lock().dropped);
                if dropped > 0 {
                    report(dropped);
                }
            }
            lines.clear();
            lines.shrink_to(KEPT_BYTES_MAX);
            self.pause();
        }
    }

    /// Waits for lines and takes all of them.
    fn take(&self, lines: &mut Vec<u8>) {
        let mut state = self.lock();
        while state.waiting.is_empty() {
            state.writer = WriterState::Idle;
            self.filled.wait(&mut state);
        }
        state.writer = WriterState::Writing;
        std::mem::swap(lines, &mut state.waiting);
        state.taken_bytes = lines.len();
    }

    /// Writes the lines and returns whether the last write succeeded.
    fn write(&self, output: &mut impl Write, mut lines: &[u8]) -> bool {
        let mut is_written = false;
        while !lines.is_empty() {
            let (chunk, rest) = lines.split_at(chunk_bytes(lines));
            is_written = write_all(output, chunk).is_ok();
            lines = rest;
            let mut state = self.lock();
            state.taken_bytes = lines.len();
            if !is_written {
                self.drop_lines(&mut state, chunk);
            }
        }
        is_written
    }

    fn pause(&self) {
        let mut state = self.lock();
        state.writer = WriterState::Pausing;
        if state.is_written() {
            state.is_flushing = false;
            self.emptied.notify_all();
        }
        let is_paused = |state: &mut State| !state.is_flushing;
        self.filled.wait_while_for(&mut state, is_paused, PAUSE);
    }

    /// Waits until all lines are written. Gives up if the reader makes no progress, or after some seconds.
    pub fn flush(&self) {
        let mut state = self.lock();
        for _ in 0..FLUSH_ROUNDS_MAX {
            let before = state.bytes();
            state.is_flushing = true;
            self.filled.notify_one();
            let is_waiting = |state: &mut State| !state.is_written();
            let waited = self
                .emptied
                .wait_while_for(&mut state, is_waiting, FLUSH_GRACE);
            if !waited.timed_out() || state.bytes() == before {
                return;
            }
        }
    }
}

/// Like [`Write::write_all`], but supports a non-blocking output, because another process that shares the descriptor
/// may have set `O_NONBLOCK`.
fn write_all(output: &mut impl Write, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match output.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                std::thread::park_timeout(PAUSE);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the length of the whole lines that fit into one write, or of the first line if it is longer.
fn chunk_bytes(lines: &[u8]) -> usize {
    let is_end = |byte: &u8| *byte == b'\n';
    let within = &lines[..lines.len().min(WRITE_BYTES_MAX)];
    let end = within.iter().rposition(is_end);
    end.or_else(|| lines.iter().position(is_end))
        .map_or(lines.len(), |end| end + 1)
}

#[cfg(test)]
mod tests;
