//! `mesh setup`: writes and changes the ordinary files of a node, starts its unit, and checks the result. It has no state besides those files.
//!
//! Each subcommand has a file in `setup/`. It makes a plan (`plan.rs`), which tries the new config in memory.
//! `execute.rs` then carries the plan out, and `verify.rs` checks the result.

mod agent;
mod allow;
mod checksum;
mod cluster;
mod copies;
mod deny;
mod execute;
mod exposure;
mod followers;
mod host;
mod issuer;
mod joining;
mod main_config;
mod node;
mod password;
mod plan;
mod port;
pub(super) mod recover;
mod renew;
mod service;
mod sharing;
mod signer;
mod site;
mod ssh;
mod sso;
mod stand_ins;
mod templates;
mod temporary;
mod unpack;
mod user;
mod verify;

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use mesh_config::{ConfigFiles, ReloadPlan, ReplacedCertificates, Sources};

use self::execute::execute;
use self::host::Host;
use self::node::proxy_spec;
use self::plan::Plan;
pub(super) use self::plan::installed_credentials;
use crate::operate::checks::Finding;
use crate::terminal::error::{CliError, usage};
use crate::terminal::program::invocation;

/// Arguments of `mesh setup`.
#[derive(Debug, Args)]
pub(crate) struct SetupArgs {
    #[command(subcommand)]
    command: SetupCommand,
}

#[derive(Debug, Subcommand)]
enum SetupCommand {
    /// Set up the first public host: CA, proxy, signer, and an administrator's join file.
    Cluster(cluster::ClusterArgs),
    /// Set up an agent from its join file, or from an enrolment file.
    Agent(agent::AgentArgs),
    /// Set up a further proxy from its join file. It follows the config of another proxy, or gets a copy of it.
    Proxy(joining::ProxyArgs),
    /// Make the proxy of this host the source of the shared config. A follower starts from its copy.
    Source(sharing::SourceArgs),
    /// Let the proxy of this host take its grants, sites and revocations from another proxy.
    Follow(sharing::FollowArgs),
    /// Let the agent of this host reach a further target.
    Allow(allow::AllowArgs),
    /// Let the agent of this host refuse a proxy, if the denial of `mesh certs deny` cannot reach it.
    Deny(deny::DenyArgs),
    /// Publish an HTTPS site at the proxy of this host, for all visitors, with a password or with single sign-on.
    Site(site::SiteArgs),
    /// Give a person a password for a site. The first one protects the site.
    Password(password::PasswordArgs),
    /// Publish a TCP or UDP port, for all clients, at the proxy of this host.
    Port(port::PortArgs),
    /// Add a user who may reach some agents, or set the grant of a group. Run it on the hosts of a proxy and of the CA key.
    User(user::UserArgs),
    /// Let people log in with their company account. Run it on the hosts of the signer and of each proxy that follows no other.
    Sso(sso::SsoArgs),
    /// Let people use accounts of this host over ssh, with their login by single sign-on and no key of their own.
    Ssh(ssh::SshArgs),
    /// Replace the certificates of this host's proxy and signer if they have expired or are not valid yet. Run it on the host with the CA key.
    Renew(renew::RenewArgs),
    /// Stop and delete the Windows service of an agent, with its files and its key.
    Remove(service::remove::RemoveArgs),
}

#[derive(Debug, Args)]
struct HostArgs {
    /// Write the files to this directory, and start nothing. The default is ./mesh-setup if this command cannot start a
    /// service, which needs root and systemd. For an agent, OpenRC, launchd or an administrator on Windows also suffices.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Check the arguments and print the files, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Correct what an earlier run has written. This shows the changes and keeps a copy. It never replaces a CA or a
    /// file that someone has edited.
    #[arg(long)]
    replace: bool,
}

#[derive(Debug, Args)]
struct ListenerArgs {
    /// A port of 127.0.0.1 for the admin listener, in place of its Unix socket. On Windows, the default is 7480.
    #[arg(long, value_name = "PORT")]
    admin_port: Option<u16>,
    /// The IP address of the metrics listener. For a Prometheus on another host, choose a private address, or 0.0.0.0
    /// behind a firewall: the listener has no authentication.
    #[arg(long, value_name = "IP", default_value_t = Ipv4Addr::LOCALHOST.into())]
    metrics_address: IpAddr,
    /// The port of the metrics listener.
    #[arg(long, value_name = "PORT", default_value_t = 7481)]
    metrics_port: u16,
}

/// Runs `mesh setup`.
pub(crate) fn run(args: &SetupArgs) -> Result<(), CliError> {
    // The accounts of the units must be able to enter new parent directories. Everything else gets an explicit mode.
    mesh_os::service::files::reset_umask();
    match &args.command {
        SetupCommand::Cluster(args) => cluster::run(args),
        SetupCommand::Agent(args) => agent::run(args),
        SetupCommand::Proxy(args) => joining::proxy(args),
        SetupCommand::Source(args) => sharing::source(args),
        SetupCommand::Follow(args) => sharing::follow(args),
        SetupCommand::Allow(args) => allow::run(args),
        SetupCommand::Deny(args) => deny::run(args),
        SetupCommand::Site(args) => site::run(args),
        SetupCommand::Password(args) => password::run(args),
        SetupCommand::Port(args) => port::run(args),
        SetupCommand::User(args) => user::run(args),
        SetupCommand::Sso(args) => sso::run(args),
        SetupCommand::Ssh(args) => ssh::run(args),
        SetupCommand::Renew(args) => renew::run(args),
        SetupCommand::Remove(args) => service::remove::run(args),
    }
}

fn set_up_node(
    args: &HostArgs,
    plan_for: impl Fn(&Host) -> Result<Plan, CliError>,
) -> Result<(), CliError> {
    set_up_on(&Host::detect(args.dir.as_deref())?, args, plan_for)
}

/// Sets up a node. Its config is checked first, because a wrong argument would otherwise leave files behind.
fn set_up_on(
    host: &Host,
    args: &HostArgs,
    plan_for: impl Fn(&Host) -> Result<Plan, CliError>,
) -> Result<(), CliError> {
    let lock = node::lock(host)?;
    let mut plan = plan_for(host)?;
    plan.lock = lock;
    // Other files may depend on the edits in a file that the plan cannot replace.
    plan.changes(true)?;
    let loaded = plan.trial(&sources(&plan.config), None).map_err(usage)?;
    let warnings = allow::rule_warnings(&loaded.warnings);
    // A repeated command can restore shared files that were changed or removed since.
    if let Ok(staged) = proxy_spec(loaded.settings.clone())
        && let Some(installed) = stand_ins::load_valid_part(&plan.config)
        && let Ok(installed) = proxy_spec(installed.settings)
    {
        plan.effects = ReloadPlan::access_between(&installed, &staged);
    }
    plan.staged = Some(loaded.settings);
    // A real run shows them among the checks of `mesh doctor`.
    if args.dry_run {
        plan.warnings.extend(warnings.map(Finding::config_warning));
    }
    execute(plan, host, args)
}

/// The environment is left out, because a unit does not inherit it.
fn sources(config: &Path) -> Sources {
    Sources {
        file: Some(config.to_owned()),
        ..Sources::default()
    }
}

fn load(sources: &Sources, files: &ConfigFiles) -> Result<mesh_config::Resolved, CliError> {
    mesh_config::load_from(sources, files, ReplacedCertificates::default()).map_err(|errors| {
        let errors = errors.to_lines(invocation());
        usage(format!("the resulting configuration is invalid:\n{errors}"))
    })
}
