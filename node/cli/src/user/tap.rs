//! `mesh tap`: the commands that an agent runs in the ephemeral containers of pods.

mod process;

use clap::{Args, Subcommand};
use nix::sys::signal::{SigSet, Signal};

use crate::terminal::error::CliError;

/// Arguments of `mesh tap`.
#[derive(Debug, Args)]
pub(crate) struct TapArgs {
    #[command(subcommand)]
    command: TapCommand,
}

#[derive(Debug, Subcommand)]
enum TapCommand {
    /// Redirect the ports that agents name, and split their traffic.
    Run,
    /// Connect standard input and output to the tap in the working directory.
    Connect,
    /// Keep a container running until SIGTERM or SIGINT.
    Wait,
    /// Serve a volume in the working directory on standard input and output.
    Files,
}

pub(crate) fn run(args: &TapArgs) -> Result<(), CliError> {
    let result = match args.command {
        TapCommand::Run => return process::run(),
        TapCommand::Connect => process::connect(),
        TapCommand::Wait => wait(),
        TapCommand::Files => mesh_develop::workload::serve_pod_volume(),
    };
    result.map_err(|error| CliError::Failed(format!("{error:#}")))
}

/// The first process of a container receives only signals that it handles or blocks.
fn wait() -> anyhow::Result<()> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    signals.thread_block()?;
    signals.wait()?;
    Ok(())
}
