//! Prints a report of a running node: as text or JSON, once or repeatedly.

use std::io::{self, Write as _};
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::admin::{self, AdminArgs, AdminClient, ClientError};
use crate::terminal::error::CliError;
use crate::terminal::print::{print_while_read, remark, render};

/// The refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// The output options.
#[derive(Debug, Clone, Args)]
pub(crate) struct OutputArgs {
    /// Print JSON, for programs.
    #[arg(long)]
    pub(crate) json: bool,
    /// Refresh every two seconds, until Ctrl-C.
    #[arg(long)]
    watch: bool,
}

/// Requests and prints the state once, or repeatedly with `--watch`.
pub(crate) fn show<T: DeserializeOwned + Serialize>(
    admin: &AdminArgs,
    output: &OutputArgs,
    path: &str,
    text: impl FnMut(&T) -> String,
) -> Result<(), CliError> {
    show_with(admin, output, async |client| client.get(path).await, text)
}

/// As [`show`], for texts that need more than one request.
pub(crate) fn show_with<T: Serialize>(
    admin: &AdminArgs,
    output: &OutputArgs,
    mut fetch: impl AsyncFnMut(&AdminClient) -> Result<T, ClientError>,
    mut text: impl FnMut(&T) -> String,
) -> Result<(), CliError> {
    admin::with_client(admin, async |client| {
        loop {
            let printed = match fetch(client).await {
                Ok(report) => render(&report, output.json, &mut text)?,
                Err(error) if !output.watch => return Err(error.into()),
                Err(error) if output.json => {
                    remark(&format!("error: {error}\n"));
                    String::new()
                }
                Err(error) => format!("{error}\n"),
            };
            if output.watch && !output.json && mesh_os::stdio::stdout_accepts_escapes() {
                // Clears a terminal; in a file, the reports follow each other.
                let _ = io::stdout().write_all(b"\x1b[H\x1b[2J");
            }
            if !print_while_read(&printed)? || !output.watch {
                return Ok(());
            }
            tokio::select! {
                _ = mesh_os::signals::interrupt() => return Ok(()),
                () = tokio::time::sleep(WATCH_INTERVAL) => {}
            }
        }
    })
}
