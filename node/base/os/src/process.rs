//! Lets another program take the place of this one.

use std::convert::Infallible;
use std::io;
use std::process::Command;

/// Runs a program with the terminal and the signals of this process, which ends with the program's exit code. Call it
/// outside a runtime.
///
/// # Errors
/// Returns only if the program cannot be started.
pub fn replace(command: &mut Command) -> io::Result<Infallible> {
    #[cfg(unix)]
    {
        Err(std::os::unix::process::CommandExt::exec(command))
    }
    #[cfg(windows)]
    #[expect(clippy::disallowed_methods, reason = "Windows has no exec")]
    {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build()?;
        let _context = runtime.enter();
        // The console sends these events to both processes, and the program decides whether they end it.
        let _interrupts = tokio::signal::windows::ctrl_c()?;
        let _breaks = tokio::signal::windows::ctrl_break()?;
        std::process::exit(command.status()?.code().unwrap_or(1))
    }
}
