//! Output of a command that ends after printing.
//!
//! A closed pipe is not an error, because readers such as `head` close it once they have enough.

use std::io::{self, Write};

use mesh_io::escape;
use serde::Serialize;

use super::error::CliError;

/// Prints a text, with colours if they are enabled.
///
/// # Errors
/// If the text cannot be written, unless the reader has closed the pipe.
pub(crate) fn print(text: &str) -> Result<(), CliError> {
    print_while_read(text).map(drop)
}

/// As [`print`]. Returns `false` if the reader has closed the pipe.
///
/// # Errors
/// As [`print`].
pub(crate) fn print_while_read(text: &str) -> Result<bool, CliError> {
    match write(&mut anstream::stdout().lock(), text) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(CliError::Failed(format!(
            "cannot write to standard output: {error}"
        ))),
    }
}

/// Formats a report as one line of JSON if `json` is set, and otherwise with `text`.
pub(crate) fn render<T: Serialize>(
    report: &T,
    json: bool,
    text: impl FnOnce(&T) -> String,
) -> Result<String, CliError> {
    if !json {
        return Ok(text(report));
    }
    serde_json::to_string(report)
        .map(|json| json + "\n")
        .map_err(|error| CliError::Failed(error.to_string()))
}

/// Prints a remark on standard error; ignores errors.
pub(crate) fn remark(text: &str) {
    let _ = write(&mut io::stderr().lock(), text);
}

/// Like [`remark`], in place of the current line of a terminal.
pub(crate) fn replace_remark(text: &str) {
    let mut stderr = io::stderr().lock();
    // Return to the start of the line, and clear it.
    let _ = stderr.write_all(b"\r\x1b[K");
    let _ = write(&mut stderr, text);
}

/// ssh puts its terminal into raw mode, in which a line feed does not return the cursor. Lines for standard error then
/// begin on a new one, because the cursor is usually after a prompt.
pub(crate) fn for_terminal(lines: String) -> String {
    if mesh_os::stdio::is_stderr_raw() {
        format!("\n{lines}").replace('\n', "\r\n")
    } else {
        lines
    }
}

fn write(out: &mut impl Write, text: &str) -> io::Result<()> {
    out.write_all(escape::output(text).as_bytes())?;
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_escaped() {
        let mut out = Vec::new();
        write(&mut out, "a\x1b]0;title\x07\n").unwrap();
        assert_eq!(out, b"a\\u001b]0;title\\u0007\n");
    }
}
