//! Starts the user's web browser.

use std::io;
use std::process::{Command, Stdio};

#[cfg_attr(unix, path = "browser/unix.rs")]
#[cfg_attr(windows, path = "browser/windows.rs")]
mod system;

/// The character between the commands of the variable `BROWSER`.
pub const SEPARATOR: char = system::SEPARATOR;

/// Returns the words of a command that opens `url` in the default browser. No shell interprets them.
#[must_use]
pub fn default_command(url: &str) -> Vec<String> {
    system::default_command(url)
}

/// Starts a browser that Ctrl-C does not end, and does not wait for it.
///
/// # Errors
/// If the program cannot be started.
pub fn start(program: &str, arguments: &[String]) -> io::Result<()> {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    system::use_own_group(&mut command);
    command.spawn().map(drop)
}
