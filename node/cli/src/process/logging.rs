//! Starts the log of a program that runs until a signal ends it.

use mesh_config::LogConfig;
use mesh_io::escape;
use mesh_log::{self, Log, LogError};

use crate::log_target;
use crate::terminal::error::CliError;
use crate::terminal::output;

/// Starts logging to the current output.
///
/// # Errors
/// If the filter is invalid, or logging was started before.
pub(crate) fn init_log(config: &LogConfig) -> Result<Log, CliError> {
    let write = |line: &[u8]| {
        output::write(&escape::utf8_lossy(line));
        Ok(())
    };
    let started = if output::is_file() {
        mesh_log::start_for_file(config, write)
    } else {
        Log::start(config, write)
    };
    started.map_err(|error| match error {
        LogError::Filter(error) => CliError::Usage(format!("log.level: {error}")),
        LogError::Started(_) | LogError::Reload(_) => CliError::Failed(error.to_string()),
    })
}

/// Logs the number of lines that were dropped because the output did not take them.
pub(crate) fn report_dropped(lines: u64) {
    let cause = if output::is_file() {
        "the file could not be written"
    } else {
        "standard error was not read"
    };
    tracing::warn!(target: log_target::CLI, lines, "lines of the log were dropped here: {cause}");
}
