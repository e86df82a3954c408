//! The command line: parses the arguments, and runs their verb. `docs/internals/architecture.md` lists the folders.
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

/// The most arguments that name a verb, as in `help certs serve`.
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
    verb: Option<Verb>,
    #[command(flatten)]
    run: run::RunArgs,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Try a whole mesh in one process, with a file server.
    Demo(demo::DemoArgs),
    /// Set up this host as a proxy or an agent, or publish a site.
    Setup(Box<setup::SetupArgs>),
    /// Create a CA; issue, renew and revoke certificates.
    Certs(certs::CertsArgs),
    /// Write, check or show the configuration of a node.
    Config(config::ConfigArgs),
    #[command(flatten)]
    Inspect(status::InspectVerb),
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

/// Runs the verb of the arguments.
///
/// # Errors
/// A [`CliError`], whose text is for the user.
pub fn run(cli: Cli) -> Result<(), CliError> {
    match cli.verb {
        Some(Verb::Demo(args)) => demo::run(&args),
        Some(Verb::Setup(args)) => setup::run(&args),
        Some(Verb::Certs(args)) => certs::run(args),
        Some(Verb::Config(args)) => config::run(args),
        Some(Verb::Inspect(verb)) => verb.run(),
        Some(Verb::Agents(args)) => agents::run(&args),
        Some(Verb::Explain(args)) => explain::run(&args),
        Some(Verb::Doctor(args)) => doctor::run(&args),
        Some(Verb::Services(args)) => services::run(&args),
        Some(Verb::Sites(args)) => sites::run(&args),
        Some(Verb::Access(args)) => access::run(&args),
        Some(Verb::Streams(args)) => streams::run(&args),
        Some(Verb::Drain(args)) => drain::run(&args),
        Some(Verb::LogLevel(args)) => log::run(&args),
        Some(Verb::Debug(args)) => debug::run(&args),
        Some(Verb::Tunnel(args)) => tunnel::run(&args),
        Some(Verb::Login(args)) => login::login(&args),
        Some(Verb::Logout(args)) => login::logout(&args),
        Some(Verb::Ssh(args)) => ssh::run(&args),
        Some(Verb::SshConfig(args)) => ssh_config::run(&args),
        Some(Verb::Kube(args)) => kube::run(&args),
        Some(Verb::Forward(args)) => forward::run(&args),
        Some(Verb::Share(args)) => share::run(&args),
        Some(Verb::Session(args)) => session::run(&args),
        Some(Verb::Completions(args)) => completions::run(&args),
        Some(Verb::Manual(args)) => manual::run(&args),
        Some(Verb::Tap(args)) => tap::run(&args),
        None => run::run(&cli.run),
    }
}
