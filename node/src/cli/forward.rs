//! `mesh forward`: local ports that lead to targets of agents.

pub(super) mod output;
mod socks;
mod stdio;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use self::output::Output;
use self::socks::SocksArgs;
use super::CliError;
use super::connection::{self, Notice};
use super::identity::{Logins, UserIdentity};
use super::run::{Signals, single_threaded};
use crate::io::net::SystemNetwork;
use crate::user::forward::Forwarder;
use crate::user::spec::{self, ForwardSpec, Local};
use crate::user::{StartError, UserClient, UserConfig};

/// The time that open connections have after the first signal.
const GRACE: Duration = Duration::from_secs(10);

/// A connection attempt that takes longer than this is reported.
const REPORT_CONNECTING_AFTER: Duration = Duration::from_millis(500);

/// The most forwards of one command.
const FORWARDS_MAX: usize = 64;

/// Arguments of `mesh forward`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ForwardArgs {
    /// [BIND:]PORT:AGENT/TARGET, as 5432:a1/10.0.0.7:5432; may be repeated. Port 0 selects a free port
    /// and prints it. Without BIND or unix:/path, the port listens on 127.0.0.1.
    #[arg(value_name = "FORWARD", required_unless_present_any = ["stdio", "socks"])]
    forwards: Vec<String>,
    /// Instead of ports: connect standard input and output to AGENT/TARGET, as `ProxyCommand` of ssh
    /// requires.
    #[arg(long, value_name = "AGENT/TARGET", conflicts_with_all = ["forwards", "json"])]
    stdio: Option<String>,
    #[command(flatten)]
    socks: SocksArgs,
    /// A proxy, HOST[:PORT] or a URL; may be repeated, or a list with commas. All addresses of all names are
    /// candidates: one is used, and another one if it is lost.
    #[arg(long, value_name = "ADDR", env = "MESH_PROXY", value_delimiter = ',')]
    proxy: Vec<String>,
    /// The user's join file, or alice.pem next to alice.key and ca.pem; by default, that of `mesh login`.
    #[arg(long, value_name = "FILE", env = "MESH_IDENTITY")]
    identity: Option<PathBuf>,
    /// The most connections at one time; further ones are refused.
    #[arg(long, value_name = "COUNT", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=65536))]
    connections_max: u32,
    /// Write one JSON object per line to standard output, for programs.
    #[arg(long)]
    json: bool,
    /// Not supported: the mesh carries only byte streams.
    #[arg(long, hide = true)]
    udp: bool,
}

const EXAMPLES: &str = "\
Examples:
  mesh forward --proxy proxy.example.com --identity alice.pem 5432:db-1/10.0.0.7:5432
  mesh forward 2222:a1/127.0.0.1:22 0:a1/service:web        (after `mesh login`)
  mesh forward unix:/tmp/db.sock:db-1/unix:/run/postgresql/.s.PGSQL.5432
  mesh forward --socks 1080:a1        (then: curl -x socks5h://127.0.0.1:1080 http://10.0.0.7/)
  mesh forward --stdio a1/127.0.0.1:22        (the ProxyCommand of ssh)

A TARGET is host:port, [v6]:port, unix:/path or service:name, as the agent sees it.";

/// Runs `mesh forward` until a signal ends it.
///
/// # Errors
/// [`CliError::Usage`] for invalid arguments or files; [`CliError::Failed`] if every proxy rejects the
/// identity, or a local port cannot be bound.
pub fn run(args: &ForwardArgs) -> Result<(), CliError> {
    if args.udp {
        return Err(CliError::Usage(
            "--udp: UDP is not forwarded. The mesh carries only byte streams (TCP, Unix sockets); remove --udp, or reach the service by TCP".into(),
        ));
    }
    let remote = args.stdio.as_deref().map(spec::remote).transpose();
    let remote = remote.map_err(|error| CliError::Usage(format!("--stdio {error}")))?;
    let forwards = forwards(&args.forwards)?;
    let logins = Logins::of_user();
    let identity = UserIdentity::select(args.identity.as_deref(), &logins, "forward")?;
    let config = identity.config(&args.proxy, &logins)?;
    let runtime = single_threaded()
        .map_err(|error| CliError::Failed(format!("cannot start a thread: {error}")))?;
    // Prints panics and the last error.
    let _flush = super::output::start(|_| {})?;
    let output = Output::start(args.json)?;
    let connections_max = usize::try_from(args.connections_max).unwrap_or(usize::MAX);
    let outcome = runtime.block_on(async {
        match &remote {
            Some(request) => stdio::run(config, &identity, request, &output).await,
            None => {
                serve(
                    config,
                    &identity,
                    &forwards,
                    &args.socks,
                    connections_max,
                    &output,
                )
                .await
            }
        }
    });
    // Dropping the runtime would wait for a resolver that does not answer.
    runtime.shutdown_background();
    output.finish();
    outcome
}

fn start_client(
    config: UserConfig,
    report: impl Fn(&Notice<'_>) + Clone + Send + Sync + 'static,
) -> Result<UserClient, CliError> {
    connection::start(config, report).map_err(|error| match error {
        StartError::NotAUser(_) | StartError::NoProxy => CliError::Usage(error.to_string()),
        StartError::Endpoint(_) | StartError::Metrics(_) => CliError::Failed(error.to_string()),
    })
}

async fn serve(
    config: UserConfig,
    identity: &UserIdentity,
    forwards: &[ForwardSpec],
    socks: &SocksArgs,
    connections_max: usize,
    output: &Output,
) -> Result<(), CliError> {
    let mut signals = Signals::new()?;
    let proxies = config.proxies.clone();
    let printer = output.printer();
    let client = start_client(config, move |notice| printer.notice(notice))?;
    let printer = output.printer();
    let mut following = identity.follow(client.dialer(), move |notice| printer.notice(notice));
    let renewal = identity.renew(client.dialer());
    let mut forwarder = Forwarder::start(&client, &SystemNetwork, forwards, connections_max)
        .map_err(|error| CliError::Failed(error.to_string()))?;
    let printer = output.printer();
    for listening in forwarder.listening() {
        if listening.local.is_exposed() {
            printer.exposed(&listening.local);
        }
    }
    let socks_ports = socks.listen(&mut forwarder, &printer)?;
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
        for listening in forwarder.listening() {
            printer.ready(listening);
        }
        socks.ready(&socks_ports, &printer);
        client.gave_up().await
    };
    let signal = tokio::select! {
        biased;
        name = signals.next() => name,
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
        client.shutdown().await;
        cut
    };
    tokio::select! {
        biased;
        cut = ended => {
            printer.ended(cut);
            Ok(())
        }
        name = signals.next() => Err(CliError::Failed(format!(
            "ended at once by a second signal ({name}), without waiting for connections"
        ))),
    }
}

/// Parses all forwards, or returns all errors.
fn forwards(texts: &[String]) -> Result<Vec<ForwardSpec>, CliError> {
    if texts.len() > FORWARDS_MAX {
        return Err(CliError::Usage(format!(
            "one command has at most {FORWARDS_MAX} forwards: start several"
        )));
    }
    let (mut forwards, mut errors) = (Vec::<ForwardSpec>::new(), Vec::new());
    let mut locals = BTreeSet::new();
    for text in texts {
        match text.parse::<ForwardSpec>() {
            Ok(spec) => {
                let is_chosen = matches!(spec.local, Local::Tcp(address) if address.port() == 0);
                if !is_chosen && !locals.insert(spec.local.clone()) {
                    errors.push(format!(
                        "`{text}`: the local side {} is used twice: give each forward its own, or port 0",
                        spec.local
                    ));
                }
                forwards.push(spec);
            }
            Err(error) => errors.push(error.to_string()),
        }
    }
    if errors.is_empty() {
        Ok(forwards)
    } else {
        Err(CliError::Usage(errors.join("\nerror: ")))
    }
}
