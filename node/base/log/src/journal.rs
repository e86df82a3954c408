//! Formats lines for the systemd journal, if standard error is connected to it.
//!
//! Each line starts with its level, as in sd-daemon(3), and has no time, because the journal adds one.
//! `tracing-journald` is not used because it sends from the task that logs, which then waits for a slow journal.

use tracing::Level;

/// Puts the journal's prefix for `level` in front of each line of `text`.
pub fn with_level(level: Level, text: &[u8]) -> Vec<u8> {
    let prefix: &[u8; 3] = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        Level::DEBUG | Level::TRACE => b"<7>",
    };
    let mut prefixed = Vec::with_capacity(text.len() + prefix.len());
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        prefixed.extend_from_slice(prefix);
        prefixed.extend_from_slice(line);
    }
    prefixed
}

/// Removes the leading time from a line of text.
pub(super) fn without_time(line: &[u8]) -> &[u8] {
    let end = line.iter().position(|byte| *byte == b' ');
    end.map_or(line, |end| line[end..].trim_ascii_start())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_their_level_and_no_time() {
        let line = b"2026-12-21T01:46:31.000001Z  WARN node::proxy: one\nand two\n";
        let line = with_level(Level::WARN, without_time(line));
        assert_eq!(line, b"<4>WARN node::proxy: one\n<4>and two\n");
        let levels = [Level::ERROR, Level::INFO, Level::DEBUG, Level::TRACE];
        let lines = levels.map(|level| with_level(level, b"a\n"));
        assert_eq!(lines, [b"<3>a\n", b"<6>a\n", b"<7>a\n", b"<7>a\n"]);
    }
}
