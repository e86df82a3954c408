//! `mesh share`: publishes one local port until a signal ends it.

mod instance;
mod server;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use http::uri::Authority;
use mesh_agent::Agent;
use mesh_app::{Parts, agent_assembly};
use mesh_config::{AgentSpec, Role, RoleSpec, Sources};
use mesh_io::clock::WallClock;
use mesh_io::tasks::sleep_until;
use mesh_link::observe::metrics::Registry;
use mesh_proto::name::NodeName;
use mesh_proto::target::Target;
use mesh_proto::wire::SHARE_URLS_MAX;
use mesh_proto::wire::members::CertificateWait;
use mesh_share::{SERVICE, Share, ShareEvent, ShareOptions, ShareTls};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::instance::InstanceLock;
use self::server::SharedServer;
use super::forward::output::{Output, Printer};
use crate::log_target;
use crate::process::logging::{init_log, report_dropped};
use crate::process::runtime::{Signals, block_on_with_grace};
use crate::process::sources::variables;
use crate::terminal::error::CliError;
use crate::terminal::program::{self, PROGRAM};

/// The most events that wait to be printed.
const EVENTS_MAX: usize = 1024;

/// How long the other proxies have to send a URL if the first one has none.
const URL_GRACE: Duration = Duration::from_secs(1);

/// How long the other proxies have to fetch a new certificate, before its URL is printed.
const FETCH_GRACE: Duration = Duration::from_secs(1);

/// The settings whose defaults differ from those of an agent.
const DEFAULTS: [(&str, &str); 2] = [
    ("MESH__LOG__LEVEL", "warn"),
    ("MESH__AGENT__DRAIN_DEADLINE", "2s"),
];

const SITE: &str = r#"[[site]]
name = "*.share.example.com"
agent = "{}"
target = "service:share"
acme_on_demand = true"#;

/// Arguments of `mesh share`.
#[derive(Debug, Args)]
pub(crate) struct ShareArgs {
    /// The port to publish, or a URL such as `https://localhost:5001`. Without HOST, it is a port of 127.0.0.1, or else of ::1.
    #[arg(value_name = "[HOST:]PORT", value_parser = SharedServer::parse)]
    shared: SharedServer,
    /// A file of `mesh certs bundle agent NAME`. NAME becomes part of the URL, and no other agent may use it.
    #[arg(long, value_name = "FILE", env = "MESH__JOIN")]
    join: PathBuf,
    /// Send this Host instead of the public name, for a development server that accepts only `localhost`. Signatures
    /// that cover the URL, as those of some webhooks do, then fail.
    #[arg(long, value_name = "HOST[:PORT]", value_parser = target_host)]
    target_host: Option<Authority>,
}

/// Runs `mesh share` until a signal ends it.
///
/// # Errors
/// [`CliError::Usage`] for an invalid join file; [`CliError::Failed`] if its agent is already connected.
pub(crate) fn run(args: &ShareArgs) -> Result<(), CliError> {
    let loaded = mesh_config::resolve_with_default_state(&sources(args))
        .map_err(|errors| CliError::Usage(errors.to_string()))?;
    let RoleSpec::Agent(config) = loaded.settings.0.into_role() else {
        return Err(CliError::Usage("--join: use the file of an agent".into()));
    };
    if config.common.credentials.enrolment().is_some() {
        return Err(CliError::Usage(format!(
            "--join: an enrolment file has no fixed name for the share: use a file of `{PROGRAM} certs bundle agent NAME`"
        )));
    }
    let _flush = crate::terminal::output::start(report_dropped)?;
    init_log(&config.common.log)?;
    for warning in &loaded.warnings {
        tracing::warn!(target: log_target::CLI, "{warning}");
    }
    let host = args.shared.tls_host(args.target_host.as_ref());
    let tls = args
        .shared
        .has_tls
        .then(|| ShareTls::new(&host, &WallClock::system()))
        .transpose()
        .map_err(|error| CliError::Usage(format!("cannot use HTTPS with {host}: {error}")))?;
    let lock = InstanceLock::acquire(&config.common.cluster, &config.common.name);
    let (sender, events) = mpsc::channel(EVENTS_MAX);
    let options = ShareOptions {
        events: sender,
        target_host: args.target_host.clone(),
        tls,
        instance: lock.as_ref().map(|lock| lock.instance),
    };
    let output = Output::start(false)?;
    let reporter = ShareReporter {
        printer: output.printer(),
        agent: config.common.name.clone(),
        server: args.shared.clone(),
        target_host: args.target_host.clone(),
    };
    let served = pin!(serve(*config, options, events, reporter));
    let outcome = block_on_with_grace(served, Duration::ZERO);
    output.finish();
    outcome?
}

fn sources(args: &ShareArgs) -> Sources {
    let SharedServer { target, port, .. } = &args.shared;
    let mut env = variables();
    for (name, value) in DEFAULTS {
        if !env.iter().any(|(set, _)| set == name) {
            env.push((name.into(), value.into()));
        }
    }
    let service = format!(r#"[{{ name = "{SERVICE}", address = "{target}" }}]"#);
    Sources {
        role: Some(Role::Agent),
        join: Some(args.join.clone()),
        // A rule for a name such as `localhost` does not cover loopback addresses. Clients can dial only the service.
        allow: vec![
            target.to_string(),
            format!("127.0.0.0/8:{port}"),
            format!("[::1]:{port}"),
        ],
        file: None,
        optional_file: None,
        env,
        set: vec![("service".into(), service)],
    }
}

async fn serve(
    config: AgentSpec,
    options: ShareOptions,
    events: mpsc::Receiver<ShareEvent>,
    reporter: ShareReporter,
) -> Result<(), CliError> {
    let (mut signals, hangup) = (Signals::new()?, mesh_os::signals::hangup());
    let share = Arc::new(Share::new(options));
    let assembly = agent_assembly(Parts::current(), Registry::new());
    let agent = Agent::from_spec(config, assembly, Some(share))
        .map_err(|error| CliError::Failed(error.to_string()))?;
    let outcome = tokio::select! {
        biased;
        _ = signals.next() => Ok(()),
        () = hangup => Ok(()),
        outcome = reporter.run(events) => outcome,
    };
    tokio::select! {
        biased;
        _ = agent.shutdown() => outcome,
        name = signals.next() => Err(CliError::Failed(format!(
            "ended at once by a second signal ({name}), without waiting for connections"
        ))),
    }
}

/// Prints the events of a share.
struct ShareReporter {
    printer: Printer,
    agent: NodeName,
    server: SharedServer,
    target_host: Option<Authority>,
}

impl ShareReporter {
    /// Fails when a proxy refuses the agent's name.
    async fn run(&self, mut events: mpsc::Receiver<ShareEvent>) -> Result<(), CliError> {
        let Self {
            printer,
            agent,
            server,
            target_host,
        } = self;
        let print = |text| printer.line(false, text, &Value::Null);
        let mut printed = BTreeSet::new();
        let mut waits = BTreeSet::new();
        let (mut hint_at, mut is_hint_printed) = (None, false);
        let mut note = server.virtual_host_note().filter(|_| target_host.is_none());
        let (mut is_first_answer, mut suggests_target_host) = (true, true);
        loop {
            let event = tokio::select! {
                biased;
                event = events.recv() => event,
                () = sleep_until(hint_at), if printed.is_empty() && waits.is_empty() && !is_hint_printed => {
                    is_hint_printed = true;
                    print(format!("shared as {agent}/service:{SERVICE}; no proxy has a site for it, add this one:\n{SITE}"));
                    continue;
                }
            };
            match event {
                Some(ShareEvent::Urls(urls)) => {
                    hint_at.get_or_insert(Instant::now() + URL_GRACE);
                    for url in urls {
                        if printed.len() < SHARE_URLS_MAX && printed.insert(url.clone()) {
                            if !waits.is_empty() && url.starts_with("https:") {
                                tokio::time::sleep(FETCH_GRACE).await;
                            }
                            print(format!("{url} leads to {}", server.description));
                        }
                    }
                    if let Some(note) = note.take_if(|_| !printed.is_empty()) {
                        printer.line(true, note, &Value::Null);
                    }
                }
                Some(ShareEvent::NoCertificate(wait)) => {
                    if waits.insert(wait) {
                        printer.line(true, wait_text(wait), &Value::Null);
                    }
                }
                Some(ShareEvent::Request {
                    request,
                    status,
                    duration,
                }) => {
                    let answer = status.map_or("no response".into(), |status| status.to_string());
                    print(format!("{request} {answer} {}ms", duration.as_millis()));
                    if let Some(status) = status.filter(|_| suggests_target_host) {
                        let is_first = std::mem::take(&mut is_first_answer);
                        if let Some(hint) = server.host_hint(status, is_first, target_host.as_ref())
                        {
                            suggests_target_host = false;
                            printer.line(true, hint, &Value::Null);
                        }
                    }
                }
                Some(ShareEvent::Connection {
                    received_bytes,
                    sent_bytes,
                    duration,
                }) => print(format!(
                    "connection: {received_bytes} bytes received, {sent_bytes} bytes sent, {}ms",
                    duration.as_millis()
                )),
                Some(ShareEvent::Unreachable(why)) => {
                    printer.line(true, format!("warning: {why}"), &Value::Null);
                }
                Some(ShareEvent::NameInUse) => {
                    return Err(CliError::Failed(format!(
                        "{agent} is already connected: stop the other process, or create a join file for this share ({} certs bundle agent NAME)",
                        program::name()
                    )));
                }
                None => return Ok(()),
            }
        }
    }
}

fn wait_text(wait: CertificateWait) -> String {
    match wait {
        CertificateWait::Ordering => "waiting for a certificate, which usually takes a few seconds".into(),
        CertificateWait::Failed => format!(
            "warning: the order of a certificate has failed, and will be repeated: `{PROGRAM} status` at the proxies shows the cause"
        ),
        CertificateWait::Limited => format!(
            "warning: the proxy orders no certificates for new names at present: use a name that you have shared before, or see `{PROGRAM} status` at the proxy"
        ),
        CertificateWait::Forbidden => {
            "warning: the proxy orders no certificate, because visitors may not reach this share: add a [[grant]] for its ingress".into()
        }
    }
}

fn target_host(text: &str) -> Result<Authority, &'static str> {
    let is_host = Target::default_port(text, 80).is_ok_and(|target| target.port().is_some());
    let host = text.parse().ok().filter(|_| is_host);
    host.ok_or("write host, host:port or [v6]:port, as in localhost or localhost:3000")
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    share_target_host,
    ["localhost:3000", "[::1]:80"],
    |text: &str| {
        if let Ok(host) = target_host(text) {
            assert!(
                http::HeaderValue::from_str(host.as_str()).is_ok() && !text.contains(['@', '/'])
            );
        }
    }
);
