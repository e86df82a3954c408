//! `mesh forward`: local ports that lead to targets of agents.

mod check;
mod list;
pub(super) mod output;
mod socks;
mod stdio;

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use mesh_io::net::SystemNetwork;
use mesh_io::ports::{RESERVED_FILES_MAX, files_needed};
use mesh_os::host::raise_file_limit;
use mesh_os::shell::Shell;
use mesh_proto::flow::{IDLE_TIMEOUT, IDLE_TIMEOUT_RANGE};
use mesh_proto::resume::ORIGIN_TIMEOUT;
use mesh_user::forward::Forwarder;
use mesh_user::spec::{self, ForwardSpec, Local};
use mesh_user::{StartError, UserClient, UserConfig};

use self::output::Output;
use self::socks::SocksArgs;
use crate::client::connection::{self, Notice, ProxyOrder};
use crate::client::identity::{Logins, UserIdentity};
use crate::process::runtime::{Signals, block_on_with_grace};
use crate::terminal::error::CliError;

/// The time that open connections have after the first signal.
const GRACE: Duration = Duration::from_secs(10);

/// The time for notifying the proxy when the command ends at once.
const NOTIFY_GRACE: Duration = Duration::from_millis(200);

/// A connection attempt that takes longer than this is reported.
const REPORT_CONNECTING_AFTER: Duration = Duration::from_millis(500);

/// Arguments of `mesh forward`.
#[derive(Debug, Args)]
pub(crate) struct ForwardArgs {
    /// [BIND:]PORT:AGENT/TARGET, as 5432:a1/10.0.0.7:5432; may be repeated. Port 0 selects a free port
    /// and prints it. Without BIND or unix:/path, the port listens on 127.0.0.1 and ::1. PORT and the
    /// port of TARGET may be ranges, FIRST-LAST. A TARGET that begins with udp: forwards UDP.
    #[arg(value_name = "FORWARD", required_unless_present_any = ["stdio", "files", "socks"])]
    forwards: Vec<String>,
    /// A file with one FORWARD per line, in which # begins a comment; may be repeated.
    #[arg(long = "file", value_name = "FILE", conflicts_with = "stdio")]
    files: Vec<PathBuf>,
    /// Instead of ports: connect standard input and output to AGENT/TARGET, as `ProxyCommand` of ssh
    /// requires.
    #[arg(long, value_name = "AGENT/TARGET", conflicts_with_all = ["forwards", "json"])]
    stdio: Option<String>,
    /// With --stdio: if TARGET has port 22 and is not allowed, connect to service:ssh of the agent instead.
    #[arg(long, requires = "stdio", conflicts_with_all = ["forwards", "files"])]
    or_service_ssh: bool,
    #[command(flatten)]
    socks: SocksArgs,
    /// A proxy, HOST[:PORT] or a URL; may be repeated, or a list with commas. All addresses of all names are
    /// candidates: one is used, and another one if it is lost.
    #[arg(long, value_name = "ADDR", env = "MESH_PROXY", value_delimiter = ',')]
    proxy: Vec<String>,
    #[arg(long, value_name = "ORDER", env = "MESH_PROXY_ORDER", help = ProxyOrder::HELP)]
    proxy_order: Option<ProxyOrder>,
    /// The user's join file, or alice.pem next to alice.key and ca.pem; by default, that of `mesh login`.
    #[arg(long, value_name = "FILE", env = "MESH_IDENTITY")]
    identity: Option<PathBuf>,
    /// The most connections at one time, and the most UDP flows; further ones are refused.
    #[arg(long, value_name = "COUNT", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=65536))]
    connections_max: u32,
    /// The time without packets after which a UDP flow ends, from 1s to 1h [default: 60s].
    #[arg(long, value_name = "DURATION", value_parser = idle_timeout, conflicts_with = "stdio")]
    udp_idle_timeout: Option<Duration>,
    /// How long an open connection waits for a new path when its proxy is lost; 0 resets it at once [default: 15s].
    #[arg(long, value_name = "DURATION", value_parser = connection::resume_timeout)]
    resume: Option<Duration>,
    /// Write one JSON object per line to standard output, for programs.
    #[arg(long)]
    json: bool,
    /// Other tools have this flag. Its error shows the form for UDP.
    #[arg(long, hide = true)]
    udp: bool,
}

/// Runs `mesh forward` until a signal ends it.
///
/// # Errors
/// [`CliError::Usage`] for invalid arguments or files; [`CliError::Failed`] if every proxy rejects the
/// identity, or a local port cannot be bound.
pub(crate) fn run(args: &ForwardArgs) -> Result<(), CliError> {
    if args.stdio.is_some() {
        mesh_os::stdio::survive_kill()
            .map_err(|error| CliError::Failed(format!("cannot start a process: {error}")))?;
    }
    let outcome = forward(args);
    if let (Err(error), Some(_)) = (&outcome, &args.stdio) {
        stdio::ssh_error::send(error);
    }
    outcome
}

fn forward(args: &ForwardArgs) -> Result<(), CliError> {
    if args.udp {
        return Err(CliError::Usage(
            "--udp: each target selects its protocol; remove --udp, and write udp: before the target, as 5353:a1/udp:10.0.0.7:53".into(),
        ));
    }
    let unquoted = |text| Shell::LOCAL.without_ssh_quotes(text);
    let remote = args.stdio.as_deref().map(unquoted);
    let remote = remote.as_deref().map(spec::remote).transpose();
    let remote = remote.map_err(|error| CliError::Usage(format!("--stdio {error}")))?;
    let forwards = list::read(&args.forwards, &args.files)?;
    let logins = Logins::of_user();
    let identity = UserIdentity::select(args.identity.as_deref(), &logins, "forward")?;
    let config = identity.config(&args.proxy, &logins)?;
    reserve_files(&forwards, args.connections_max)?;
    // Prints panics and the last error.
    let _flush = crate::terminal::output::start(|_| {})?;
    let output = Output::start(args.json)?;
    let outcome = block_on_with_grace(
        pin!(async {
            match &remote {
                Some(request) => stdio::run(config, args, &identity, request, &output).await,
                None => serve(config, &identity, forwards, args, &output).await,
            }
        }),
        Duration::ZERO,
    );
    output.finish();
    outcome?
}

fn start_client(
    config: UserConfig,
    args: &ForwardArgs,
    report: impl Fn(&Notice<'_>) + Clone + Send + Sync + 'static,
) -> Result<UserClient, CliError> {
    let client = connection::start(config, report).map_err(|error| match error {
        StartError::NotAUser(_) | StartError::NoProxy => CliError::Usage(error.to_string()),
        StartError::Endpoint(_) | StartError::Metrics(_) => CliError::Failed(error.to_string()),
    })?;
    client.set_resume_timeout(args.resume.unwrap_or(ORIGIN_TIMEOUT));
    client.set_prefers_near(ProxyOrder::prefers_near(args.proxy_order));
    Ok(client)
}

async fn serve(
    config: UserConfig,
    identity: &UserIdentity,
    mut forwards: Vec<ForwardSpec>,
    args: &ForwardArgs,
    output: &Output,
) -> Result<(), CliError> {
    let (mut signals, mut hangup) = (Signals::new()?, pin!(mesh_os::signals::hangup()));
    let proxies = config.proxies.clone();
    let printer = output.printer();
    let client = start_client(config, args, move |notice| printer.notice(notice))?;
    let printer = output.printer();
    let mut following = identity.follow(client.dialer(), move |notice| printer.notice(notice));
    let renewal = identity.renew(client.dialer());
    let mut forwarder = Forwarder::start_with_idle_timeout(
        &client,
        &SystemNetwork,
        &mut forwards,
        usize::try_from(args.connections_max).unwrap_or(usize::MAX),
        args.udp_idle_timeout.unwrap_or(IDLE_TIMEOUT),
    )
    .map_err(|error| CliError::Failed(error.to_string()))?;
    let printer = output.printer();
    for range in &forwards {
        if range.local.is_exposed() {
            printer.exposed(&range.local, &range.local_side());
        }
    }
    let socks_ports = args.socks.listen(&mut forwarder, &printer)?;
    let work = async {
        let connected = client.connected();
        tokio::pin!(connected);
        let connected = match tokio::time::timeout(REPORT_CONNECTING_AFTER, &mut connected).await {
            Ok(connected) => connected,
            Err(_) => {
                printer.connecting(&proxies);
                connected.await
            }
        };
        if let Err(gave_up) = connected {
            return gave_up;
        }
        for range in &forwards {
            printer.ready(range);
        }
        args.socks.ready(&socks_ports, &printer);
        let dialer = client.dialer();
        tokio::select! {
            gave_up = client.gave_up() => gave_up,
            () = check::warn(&dialer, &forwards, &printer) => client.gave_up().await,
        }
    };
    let signal = tokio::select! {
        biased;
        name = signals.next() => name,
        () = &mut hangup => return end_at_once(client, mesh_os::signals::HANGUP).await,
        gave_up = work => {
            following.shutdown(Duration::ZERO).await;
            forwarder.shutdown(Duration::ZERO).await;
            client.shutdown().await;
            return Err(CliError::Failed(gave_up.to_string()));
        }
    };
    following.shutdown(Duration::ZERO).await;
    forwarder.stop();
    let open = forwarder.open();
    if open > 0 {
        printer.ending(signal, open, GRACE);
    }
    let ended = async {
        let cut = forwarder.shutdown(GRACE).await;
        renewal.finish().await;
        cut
    };
    let cause = tokio::select! {
        biased;
        cut = ended => {
            client.shutdown().await;
            printer.ended(cut);
            return Ok(());
        }
        name = signals.next() => format!("a second signal ({name})"),
        () = hangup => mesh_os::signals::HANGUP.to_owned(),
    };
    end_at_once(client, &cause).await
}

/// Only notifies the proxy, so that agents do not wait for the connections to resume.
async fn end_at_once(client: UserClient, cause: &str) -> Result<(), CliError> {
    let _ = tokio::time::timeout(NOTIFY_GRACE, client.shutdown()).await;
    Err(CliError::Failed(format!(
        "ended at once by {cause}, without waiting for connections"
    )))
}

fn idle_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = humantime::parse_duration(text).ok();
    timeout
        .filter(|timeout| IDLE_TIMEOUT_RANGE.contains(timeout))
        .ok_or("write a duration with its unit, from 1s to 1h")
}

/// Raises the limit of open files for the ports and their connections. Fails if it is too low for the ports.
fn reserve_files(forwards: &[ForwardSpec], connections_max: u32) -> Result<(), CliError> {
    let ports: u64 = forwards.iter().map(|range| u64::from(range.ports)).sum();
    let on_both_addresses = forwards
        .iter()
        .filter(|range| matches!(range.local, Local::Localhost(_)));
    let sockets = ports
        + on_both_addresses
            .map(|range| u64::from(range.ports))
            .sum::<u64>();
    let needed = files_needed(sockets);
    let wanted = sockets + RESERVED_FILES_MAX + u64::from(connections_max);
    // Two steps, because macOS rejects a value above a limit that it does not report.
    let limit = raise_file_limit(needed).max(raise_file_limit(wanted));
    if limit < needed {
        return Err(CliError::Failed(format!(
            "the {ports} ports need {sockets} open files, and each connection one more, but the limit is {limit}; raise `ulimit -Hn` to {wanted}, or forward fewer ports"
        )));
    }
    Ok(())
}
