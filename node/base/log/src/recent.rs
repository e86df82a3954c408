//! Keeps the last lines of the log in memory, for diagnosis.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use mesh_io::escape;
use parking_lot::Mutex;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use super::journal;

/// Bytes kept of the access log and of all other lines. They are separate so that the access log of a busy proxy does
/// not evict errors.
const ACCESS_BYTES: usize = 256 << 10;
const OTHER_BYTES: usize = 512 << 10;

/// The last lines, up to a number of bytes. The buffer is allocated once, so that adding a line only copies it.
#[derive(Debug)]
struct Ring {
    bytes: Mutex<VecDeque<u8>>,
    bytes_max: usize,
}

impl Ring {
    fn new(bytes_max: usize) -> Self {
        Self {
            bytes: Mutex::new(VecDeque::with_capacity(bytes_max)),
            bytes_max,
        }
    }

    fn push(&self, line: &[u8]) {
        // Of a line longer than the buffer, keep the end.
        let line = &line[line.len().saturating_sub(self.bytes_max)..];
        let mut bytes = self.bytes.lock();
        let over = (bytes.len() + line.len()).saturating_sub(self.bytes_max);
        bytes.drain(..over);
        bytes.extend(line);
    }

    /// Returns the complete lines, oldest first.
    fn text(&self) -> String {
        let bytes: Vec<u8> = {
            let bytes = self.bytes.lock();
            let (start, end) = bytes.as_slices();
            [start, end].concat()
        };
        // If the buffer is full, the first line may be incomplete.
        let start = if bytes.len() < self.bytes_max {
            0
        } else {
            bytes
                .iter()
                .position(|byte| *byte == b'\n')
                .map_or(bytes.len(), |end| end + 1)
        };
        let text = String::from_utf8_lossy(&bytes[start..]);
        escape::plain_output(&text)
    }
}

/// Writes a whole line to the output of the log.
pub(crate) type WriteLine = fn(&[u8]) -> io::Result<()>;

/// Format of the written lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineFormat {
    /// Unchanged.
    Plain,
    /// Text for the journal: level prefix, no time, because the journal has its own.
    JournalText,
    /// JSON for the journal: level prefix; the time stays because programs read that field.
    JournalJson,
}

/// Writer of the log that also keeps the last lines.
#[derive(Debug, Clone)]
pub(super) struct LogWriter {
    write: WriteLine,
    format: LineFormat,
    access: Arc<Ring>,
    other: Arc<Ring>,
}

/// The kept lines of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LastLines {
    /// Lines of the target `access`.
    pub access: String,
    /// All other lines.
    pub other: String,
}

impl LogWriter {
    pub(super) fn new(write: WriteLine, format: LineFormat) -> Self {
        Self {
            write,
            format,
            access: Arc::new(Ring::new(ACCESS_BYTES)),
            other: Arc::new(Ring::new(OTHER_BYTES)),
        }
    }

    pub(super) fn lines(&self) -> LastLines {
        LastLines {
            access: self.access.text(),
            other: self.other.text(),
        }
    }
}

/// Writes one line and keeps it.
#[derive(Debug)]
pub(super) struct Line<'a> {
    writer: &'a LogWriter,
    level: Level,
    ring: &'a Ring,
}

impl Write for Line<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.write_all(line)?;
        Ok(line.len())
    }

    // The subscriber passes whole lines to this method.
    fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        self.ring.push(line);
        let write = self.writer.write;
        match self.writer.format {
            LineFormat::Plain => write(line),
            LineFormat::JournalText => {
                let line = journal::without_time(line);
                write(&journal::with_level(self.level, line))
            }
            LineFormat::JournalJson => write(&journal::with_level(self.level, line)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogWriter {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line {
            writer: self,
            level: Level::INFO,
            ring: &self.other,
        }
    }

    fn make_writer_for(&'a self, line: &Metadata<'_>) -> Line<'a> {
        let is_access = line.target() == "access";
        Line {
            writer: self,
            level: *line.level(),
            ring: if is_access { &self.access } else { &self.other },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_complete_lines_are_kept() {
        let ring = Ring::new(20);
        ring.push(b"first line\n");
        assert_eq!(ring.text(), "first line\n");
        ring.push(b"2nd\n");
        assert_eq!(ring.text(), "first line\n2nd\n");
        ring.push(b"\x1b[31m3rd\x1b[0m\n");
        assert_eq!(ring.text(), "2nd\n3rd\n");
        ring.push(b"a line that is much longer than the ring\n");
        assert_eq!(ring.text(), "");
        ring.push(b"next\n");
        assert_eq!(ring.text(), "next\n");
    }

    #[test]
    fn styles_are_removed_and_other_sequences_are_escaped() {
        let ring = Ring::new(100);
        ring.push(b"\x1b[2mdim\x1b[0m \x1b[2J\n");
        assert_eq!(ring.text(), "dim \\u001b[2J\n");
    }
}
