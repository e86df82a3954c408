//! `mesh manual`: the pages that `man` shows, one for each verb.

use std::path::PathBuf;

use clap::Args;

use super::{CliError, help, program};

/// Arguments of `mesh manual`.
#[derive(Debug, Args)]
pub struct ManualArgs {
    /// The directory, which is created if it is missing. Pages with the same names are replaced.
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
}

/// Writes the pages.
///
/// # Errors
/// If a page cannot be written.
pub fn run(args: &ManualArgs) -> Result<(), CliError> {
    let directory = &args.directory;
    let command = help::command(program::name())
        .name(program::name())
        .bin_name(program::name());
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(command, directory))
        .map_err(|error| {
            CliError::Failed(format!(
                "cannot write the manual to {}: {error}; check the permissions of the directory",
                directory.display()
            ))
        })
}
