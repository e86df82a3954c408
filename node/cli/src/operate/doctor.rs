//! `mesh doctor`: finds problems of this host.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use http_body_util::Full;
use mesh_config::{Loaded, Sources, Warning};
use mesh_io::clock::WallClock;
use mesh_io::http::fetch::exchange;
use tokio::net::TcpStream;

use super::checks::{self, Examination, Finding, OpenFiles};
use crate::daemon::service::Service;
use crate::process::runtime::block_on;
use crate::process::sources::{SourceArgs, sets_keys};
use crate::terminal::error::CliError;
use crate::terminal::print::{print, render};
use crate::terminal::program::invocation;

/// The time limit for the answer of the running node.
const METRICS_DEADLINE: Duration = Duration::from_secs(2);

/// Arguments of `mesh doctor`.
#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Print JSON, for programs.
    #[arg(long)]
    json: bool,
}

/// Checks this host and prints the findings.
///
/// # Errors
/// If a finding prevents a node from working here.
pub(crate) fn run(args: &DoctorArgs) -> Result<(), CliError> {
    let examination = Examination::from(findings(&args.source.sources(), &|_| true)?);
    print(&render(&examination, args.json, text)?)?;
    outcome(&examination)
}

/// Checks this host, and the node of these sources. `is_shown` selects among the warnings of its config.
pub(crate) fn findings(
    sources: &Sources,
    is_shown: &dyn Fn(&Warning) -> bool,
) -> Result<Vec<Finding>, CliError> {
    let is_named = sources.file.is_some()
        || sources.join.is_some()
        || sources.role.is_some()
        || !sources.set.is_empty()
        || sets_keys(&sources.env);
    let config = is_named.then(|| {
        let mut resolved = mesh_config::resolve_with_default_state(sources)?;
        resolved.warnings.retain(is_shown);
        Ok(resolved.into_loaded())
    });
    let examination = block_on(async {
        let running = match &config {
            Some(Ok(loaded)) => running_files(loaded).await,
            Some(Err(_)) | None => None,
        };
        Ok(checks::examine(config.as_ref(), running, &WallClock::system()).await)
    })?;
    let mut findings = examination.findings;
    if let Some(Ok(loaded)) = &config {
        let file = sources.file.as_deref();
        let service = file.and_then(Service::with_config);
        let service = service.map(|it| (it.account(), it.trusted_paths().into()));
        findings.extend(checks::check_access(file, loaded, service));
    }
    Ok(findings)
}

/// Fails if a finding is an error.
pub(crate) fn outcome(examination: &Examination) -> Result<(), CliError> {
    match examination.errors {
        0 => Ok(()),
        errors => Err(CliError::Failed(format!(
            "the checks found {}",
            count(errors, "error")
        ))),
    }
}

fn count(count: usize, noun: &str) -> String {
    match count {
        1 => format!("1 {noun}"),
        _ => format!("{count} {noun}s"),
    }
}

/// The open files of the node of the config, if it runs and has a metrics listener.
async fn running_files(loaded: &Loaded) -> Option<OpenFiles> {
    let settings = loaded.clone().into_settings();
    let listen = settings.0.common().metrics.as_ref()?.listen;
    let text = tokio::time::timeout(METRICS_DEADLINE, metrics(listen))
        .await
        .ok()?
        .ok()?;
    let value = |name: &str| -> Option<u64> {
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        // Prometheus writes all numbers as floats.
        Some(line.trim().parse::<f64>().ok()? as u64)
    };
    Some(OpenFiles {
        open: value("process_open_fds ")?,
        limit: value("process_max_fds ")?,
    })
}

async fn metrics(listen: SocketAddr) -> anyhow::Result<String> {
    let mut address = listen;
    if address.ip().is_unspecified() {
        address.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
    }
    let request = http::Request::get("/metrics")
        .header(http::header::HOST, "localhost")
        .body(Full::<Bytes>::default())?;
    let (_, body) = exchange(TcpStream::connect(address).await?, request).await?;
    Ok(String::from_utf8(body.to_vec())?)
}

pub(crate) fn text(examination: &Examination) -> String {
    let mut text = match (examination.errors, examination.warnings) {
        (0, 0) => "ok\n".to_owned(),
        (errors, warnings) => format!(
            "{}, {}\n",
            count(errors, "error"),
            count(warnings, "warning")
        ),
    };
    for finding in &examination.findings {
        let _ = writeln!(
            text,
            "{:<8} {:<12} {}",
            finding.state.as_str(),
            finding.check,
            finding.found
        );
        if let Some(remedy) = &finding.remedy {
            let remedy = remedy.to_lines(invocation());
            let _ = writeln!(text, "{:>22}-> {remedy}", "");
        }
    }
    text
}
