//! `mesh session`: runs programs as though they were beside a remote service.

mod background;
mod env;
mod exec;
mod file;
mod flag;
mod intercept;
mod manage;
mod messages;
mod mount;
mod start;
mod summary;
mod target;
mod terminal;

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_session::host_names;
use mesh_session::namespace::init;
use mesh_session::processes::Launch;
use mesh_session::volume::ServeVolume;

use crate::process::runtime::block_on_with_grace;
use crate::terminal::error::CliError;

/// Arguments of `mesh session`.
#[derive(Debug, Args)]
pub(crate) struct SessionArgs {
    #[command(subcommand)]
    command: SessionCommand,
    #[command(flatten)]
    options: SessionOptions,
}

/// The options of all subcommands.
#[derive(Debug, Clone, Args)]
struct SessionOptions {
    /// A proxy, HOST[:PORT] or a URL; may be repeated, or a list with commas.
    #[arg(
        long,
        global = true,
        value_name = "ADDR",
        env = "MESH_PROXY",
        value_delimiter = ','
    )]
    proxy: Vec<String>,
    #[arg(long, global = true, value_name = "ORDER", env = "MESH_PROXY_ORDER", help = crate::client::connection::ProxyOrder::HELP)]
    proxy_order: Option<crate::client::connection::ProxyOrder>,
    /// The user's join file, or alice.pem next to alice.key and ca.pem; by default, that of `mesh login`.
    #[arg(long, global = true, value_name = "FILE", env = "MESH_IDENTITY")]
    identity: Option<PathBuf>,
    /// How long an open connection waits for a new path when its proxy is lost; 0 resets it at once [default: 15s].
    #[arg(long, global = true, value_name = "DURATION", value_parser = crate::client::connection::resume_timeout)]
    resume: Option<Duration>,
    /// Write one JSON object per line, for programs.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum SessionCommand {
    /// Run a command with the names, variables and files of a workload.
    ///
    /// Uses the running session of the workload, or starts one that ends with its last command. Exits with the
    /// command's code; with 125 if the session failed, and with 126 or 127 if the command could not be started.
    Exec(exec::ExecArgs),
    /// Start a session for commands in other terminals, until Ctrl-C.
    Start(start::StartCommandArgs),
    /// Print the variables of a workload, or write them to a file.
    Env(env::EnvArgs),
    /// Send requests to a service to your own port, until the running session ends.
    Intercept(intercept::InterceptArgs),
    /// Print your flag, the value of X-Mesh-Session that selects your intercepts.
    Flag(flag::FlagArgs),
    /// Make your own port a service of the agent, until the running session ends.
    Expose(intercept::ExposeArgs),
    /// Mount a volume on a directory of this host, until the running session ends.
    Mount(mount::MountArgs),
    /// List your sessions on this host, and the intercepts at their agents.
    List,
    /// End sessions and their commands.
    Close(manage::CloseArgs),
    /// Check whether this host can run sessions.
    Doctor {
        /// Only print the AppArmor profile that Ubuntu needs.
        #[arg(long)]
        apparmor_profile: bool,
    },
    /// Internal: maintains the namespaces of a session. Without a directory, only checks that it can create them.
    #[command(hide = true)]
    NamespaceInit { directory: Option<PathBuf> },
    /// Internal: holds the names of `start --names`, as root.
    #[command(hide = true)]
    HostNames,
    /// Internal: starts a program of a session.
    #[command(hide = true)]
    Launch(Launch),
    /// Internal: serves the mount of a volume.
    #[command(hide = true)]
    ServeVolume(ServeVolume),
}

/// Runs a subcommand. No other thread may exist yet, because the kernel lets only a single one change its user
/// namespace.
pub(crate) fn run(args: &SessionArgs) -> Result<(), CliError> {
    let options = &args.options;
    match &args.command {
        SessionCommand::Exec(args) => exec::main(args, options),
        SessionCommand::Start(args) => block_on(start::run(args.clone(), options.clone())),
        SessionCommand::Env(args) => block_on(env::run(args, options)),
        SessionCommand::Intercept(args) => block_on(intercept::intercept(args, options)),
        SessionCommand::Flag(args) => block_on(flag::run(args, options)),
        SessionCommand::Expose(args) => block_on(intercept::expose(args, options)),
        SessionCommand::Mount(args) => block_on(mount::run(args, options)),
        SessionCommand::List => block_on(manage::list(options.json)),
        SessionCommand::Close(args) => block_on(manage::close(args, options.json)),
        SessionCommand::Doctor {
            apparmor_profile: true,
        } => crate::terminal::print::print(include_str!("session/apparmor-profile")),
        SessionCommand::Doctor { .. } => block_on(manage::doctor(options.json)),
        SessionCommand::NamespaceInit { directory } => {
            init::enter().map_err(into_cli_error)?;
            directory
                .as_ref()
                .map_or(Ok(()), |directory| block_on(init::serve(directory)))
        }
        SessionCommand::HostNames => {
            block_on(async { host_names::root::serve(start::SessionSignals::new()?.next()).await })
        }
        SessionCommand::ServeVolume(volume) => {
            volume.prepare().map_err(into_cli_error)?;
            block_on(volume.run())
        }
        SessionCommand::Launch(launch) => exec::exit(exec::launch(launch).map_err(into_cli_error)),
    }
}

fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> Result<T, CliError> {
    block_on_with_grace(pin!(command), Duration::ZERO)?.map_err(into_cli_error)
}

fn into_cli_error(error: anyhow::Error) -> CliError {
    error
        .downcast()
        .unwrap_or_else(|error| CliError::Failed(format!("{error:#}")))
}
