//! `mesh manual`: the pages that `man` shows, one for each command.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{Args, Command};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::help;
use crate::terminal::error::CliError;
use crate::terminal::program;

/// Arguments of `mesh manual`.
#[derive(Debug, Args)]
pub(crate) struct ManualArgs {
    /// The directory, which is created if it is missing. Pages with the same names are replaced.
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
}

/// Writes the pages.
///
/// # Errors
/// If a page cannot be written.
pub(crate) fn run(args: &ManualArgs) -> Result<(), CliError> {
    let directory = &args.directory;
    let mut command = help::command(program::bare_name())
        .name(program::bare_name())
        .bin_name(program::bare_name())
        .disable_help_subcommand(true);
    command.build();
    fs::create_dir_all(directory)
        .and_then(|()| write_pages(&command, directory))
        .map_err(|error| {
            CliError::Failed(format!(
                "cannot write the manual to {}: {error}; check the permissions of the directory",
                directory.display()
            ))
        })
}

fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    let man = Man::new(command.clone().after_help(None));
    let mut page = Vec::new();
    man.render(&mut page)?;
    // `Man` would wrap and hyphenate the examples, so that they could not be pasted.
    if let Some(examples) = command.get_after_help() {
        let examples = examples.to_string();
        Roff::new()
            .control("SH", ["EXAMPLES"])
            .control("nf", [])
            .text([roman(examples.trim_start_matches("Examples:\n"))])
            .control("fi", [])
            .to_writer(&mut page)?;
    }
    fs::write(directory.join(man.get_filename()), page)?;
    command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set())
        .try_for_each(|subcommand| write_pages(subcommand, directory))
}
