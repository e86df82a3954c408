//! `mesh completions`: a script that completes this command line in a shell.

use clap::Args;
use clap_complete::Shell;

use crate::help;
use crate::terminal::error::CliError;
use crate::terminal::print::print;
use crate::terminal::program;

/// Arguments of `mesh completions`.
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// The shell.
    #[arg(value_name = "SHELL")]
    shell: Shell,
    /// The command to complete; the default is the name with which this program was started.
    #[arg(long, value_name = "COMMAND")]
    name: Option<String>,
}

/// Prints the script.
///
/// # Errors
/// If it cannot be written.
pub(crate) fn run(args: &CompletionsArgs) -> Result<(), CliError> {
    let name = args.name.as_deref().unwrap_or(program::bare_name());
    let mut script = Vec::new();
    let mut command = help::command(name);
    clap_complete::generate(args.shell, &mut command, name, &mut script);
    print(&String::from_utf8_lossy(&script))
}
