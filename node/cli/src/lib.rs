//! The command line: parses the arguments, and runs the command that they name. `docs/internals/architecture.md` lists
//! the folders.
//!
//! It owns the process: threads, signals, the terminal and the exit code. It must not know how a node routes or serves
//! dials, because a program that embeds a node does not compile this crate.

#![allow(
    rustdoc::broken_intra_doc_links,
    rustdoc::invalid_html_tags,
    reason = "the comments of arguments are their help, with forms such as HOST[:PORT]"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../fuzz/target_macro.rs"]
mod target_macro;

mod client;
mod daemon;
mod help;
mod install;
mod log_target;
mod operate;
mod process;
mod terminal;
mod user;

use clap::{FromArgMatches as _, Parser, Subcommand};

use self::daemon::run;
use self::help::{completions, manual};
use self::install::setup;
use self::install::{certs, config, demo, tunnel};
pub use self::operate::checks;
use self::operate::{access, sites};
use self::operate::{agents, debug, doctor, drain, explain, log, services, status, streams};
use self::process::sources::{sets_keys, variables};
pub use self::terminal::error::CliError;
pub use self::terminal::output::print_error;
use self::terminal::program;
use self::user::forward;
use self::user::{kube, login, session, share, ssh, ssh_config, tap};

/// The most arguments that name a command, as in `help certs serve`.
const LEADING_ARGUMENTS_MAX: usize = 3;

/// A mesh of reverse tunnels over QUIC: reach services behind NAT and firewalls.
#[derive(Debug, Parser)]
#[command(
    name = "mesh",
    version,
    args_conflicts_with_subcommands = true,
    arg_required_else_help = true
)]
pub struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: run::RunArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Try a whole mesh in one process, with a file server.
    Demo(demo::DemoArgs),
    /// Set up this host as a proxy or an agent, or publish a site.
    Setup(Box<setup::SetupArgs>),
    /// Create a CA; issue, renew and revoke certificates.
    Certs(certs::CertsArgs),
    /// Write, check or show the configuration of a node.
    Config(config::ConfigArgs),
    #[command(flatten)]
    Inspect(status::InspectCommand),
    /// List the connected, gone and missing agents of the cluster.
    Agents(agents::AgentsArgs),
    /// Explain, step by step, why a target can or cannot be reached.
    Explain(explain::ExplainArgs),
    /// Check this host's connections, certificates, clock and limits.
    Doctor(doctor::DoctorArgs),
    /// List the services that the agents of a running proxy offer.
    Services(services::ServicesArgs),
    /// List a proxy's sites and ports, and whether they are public.
    Sites(sites::SitesArgs),
    /// List who can reach what, and by which rule.
    Access(access::AccessArgs),
    /// List the open streams of a proxy, with their traffic.
    Streams(streams::StreamsArgs),
    /// Drain and stop a running node, as SIGTERM does.
    Drain(drain::DrainArgs),
    /// Show or change the log filter of a running node.
    LogLevel(log::LogLevelArgs),
    /// Collect diagnostic data from a running node.
    Debug(debug::DebugArgs),
    /// List, store and remove tunnels to other clusters.
    Tunnel(tunnel::TunnelArgs),
    /// Log in with your company account or a file, for later commands.
    ///
    /// Without arguments, it repeats the selected login by single sign-on.
    ///
    /// Flags and variables take precedence over the login. Commands that affect one node, such as `mesh drain`, use it
    /// only with --proxy.
    Login(login::LoginArgs),
    /// Remove a stored identity.
    Logout(login::LogoutArgs),
    /// Run ssh to the host of an agent, with your login.
    Ssh(ssh::SshArgs),
    /// Print lines for ~/.ssh/config, to reach agents with ssh.
    SshConfig(ssh_config::SshConfigArgs),
    /// Use Kubernetes through the mesh.
    Kube(kube::KubeArgs),
    /// Forward local ports to targets behind agents.
    ///
    /// A TARGET is host:port, [v6]:port, unix:/path or service:name, as the agent sees it. For UDP, write udp:host:port
    /// or udp:service:name.
    Forward(forward::ForwardArgs),
    /// Publish a local port under a public host name, until Ctrl-C.
    Share(share::ShareArgs),
    /// Run a program with a remote service's names, variables and files.
    Session(Box<session::SessionArgs>),
    /// Print a shell script that completes this command line.
    Completions(completions::CompletionsArgs),
    /// Write man pages, one for each command, to a directory.
    Manual(manual::ManualArgs),
    /// The commands that an agent runs in pods.
    #[command(hide = true)]
    Tap(tap::TapArgs),
}

/// Parses the arguments of this process. Exits if they are invalid or request help.
///
/// `version` is the text that `--version` prints. The binary supplies its commit here, so that a new commit does
/// not rebuild the library.
#[must_use]
pub fn parse(version: &'static str) -> Cli {
    let leading = std::env::args_os().skip(1).take(LEADING_ARGUMENTS_MAX);
    let leading = Vec::from_iter(leading.map(|word| word.to_string_lossy().into_owned()));
    help::check_supported(&leading).unwrap_or_else(|error| error.exit());
    let mut command = help::command(program::name())
        .version(version)
        .arg_required_else_help(!sets_keys(&variables()))
        .display_name(program::bare_name())
        .bin_name(program::bare_name());
    let matches = command.try_get_matches_from_mut(std::env::args_os());
    let matches = matches.unwrap_or_else(|error| {
        let first = leading.first().map_or("", String::as_str);
        help::improve_error(error, first, program::name()).exit()
    });
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut command).exit())
}

/// Runs the command that the arguments name.
///
/// # Errors
/// A [`CliError`], whose text is for the user.
pub fn run(cli: Cli) -> Result<(), CliError> {
    match cli.command {
        Some(Command::Demo(args)) => demo::run(&args),
        Some(Command::Setup(args)) => setup::run(&args),
        Some(Command::Certs(args)) => certs::run(args),
        Some(Command::Config(args)) => config::run(args),
        Some(Command::Inspect(command)) => command.run(),
        Some(Command::Agents(args)) => agents::run(&args),
        Some(Command::Explain(args)) => explain::run(&args),
        Some(Command::Doctor(args)) => doctor::run(&args),
        Some(Command::Services(args)) => services::run(&args),
        Some(Command::Sites(args)) => sites::run(&args),
        Some(Command::Access(args)) => access::run(&args),
        Some(Command::Streams(args)) => streams::run(&args),
        Some(Command::Drain(args)) => drain::run(&args),
        Some(Command::LogLevel(args)) => log::run(&args),
        Some(Command::Debug(args)) => debug::run(&args),
        Some(Command::Tunnel(args)) => tunnel::run(&args),
        Some(Command::Login(args)) => login::login(&args),
        Some(Command::Logout(args)) => login::logout(&args),
        Some(Command::Ssh(args)) => ssh::run(&args),
        Some(Command::SshConfig(args)) => ssh_config::run(&args),
        Some(Command::Kube(args)) => kube::run(&args),
        Some(Command::Forward(args)) => forward::run(&args),
        Some(Command::Share(args)) => share::run(&args),
        Some(Command::Session(args)) => session::run(&args),
        Some(Command::Completions(args)) => completions::run(&args),
        Some(Command::Manual(args)) => manual::run(&args),
        Some(Command::Tap(args)) => tap::run(&args),
        None => run::run(&cli.run),
    }
}
