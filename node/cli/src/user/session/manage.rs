//! `mesh session list`, `close` and `doctor`: the subcommands that need no proxy.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Args;
use futures_util::future::join_all;
use mesh_proto::wire::clean_message;
use mesh_session::control::{self, ControlRequest, SessionInfo, SessionState};
use mesh_session::isolation::{Mode, Support, sudo_user};
use mesh_session::undo_journal::recover;
use serde_json::json;
use tokio::time::Instant;

use super::messages::traffic_text;
use crate::terminal::error::CliError;
use crate::terminal::print::{print, remark, render};
use crate::terminal::program::PROGRAM;
use crate::terminal::table::table;

/// The longest wait until a closed session has ended, and the interval of the checks.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub(super) struct CloseArgs {
    /// The session, as `mesh session list` shows it; by default the only one.
    id: Option<String>,
    /// Close all your sessions.
    #[arg(long, conflicts_with = "id")]
    all: bool,
}

/// Cleans up after killed sessions, and returns the running ones with their directories.
pub(super) async fn running() -> Result<Vec<(PathBuf, SessionState)>> {
    let states = recover(warn).await?.into_iter().map(async |directory| {
        let state = control::request(&directory, &ControlRequest::Status).await;
        Some((
            directory,
            state.inspect_err(|error| warn(&error.to_string())).ok()??,
        ))
    });
    Ok(join_all(states).await.into_iter().flatten().collect())
}

/// Explains why a command has found no session, if it runs under `sudo`.
pub(super) fn warn_of_sudo() {
    if sudo_user().is_some() {
        warn(
            "sudo finds only the sessions of root: leave it out for your own, also for those with --names",
        );
    }
}

pub(super) async fn list(json: bool) -> Result<()> {
    let sessions: Vec<_> = running()
        .await?
        .into_iter()
        .map(|(_, state)| state.info)
        .collect();
    let text = |_: &_| {
        if sessions.is_empty() {
            warn_of_sudo();
            return "no session is running\n".to_owned();
        }
        let rows = sessions.iter().map(|info| {
            let isolation = match info.isolation {
                Mode::Namespace => "namespace",
                Mode::Container => "container",
                Mode::Host => "host",
            };
            [
                info.id.clone(),
                format!("{}/{}", info.agent, info.workload),
                info.identity.clone(),
                isolation.into(),
                info.services.len().to_string(),
                info.pid.to_string(),
            ]
        });
        table(
            ["ID", "WORKLOAD", "IDENTITY", "ISOLATION", "SERVICES", "PID"],
            rows,
        ) + &intercepts_text(&sessions)
    };
    Ok(print(&render(
        &json!({ "sessions": sessions }),
        json,
        text,
    )?)?)
}

/// Describes the intercepts of each session, and those of all users at their agents.
fn intercepts_text(sessions: &[SessionInfo]) -> String {
    let mut text = String::new();
    let mut rows = BTreeSet::new();
    for info in sessions {
        text += &format!("\nsession {}\n{}\n", info.id, traffic_text(info));
        rows.extend(info.agent_intercepts.iter().map(|report| {
            let since = certs::format_utc(i64::try_from(report.since).unwrap_or(i64::MAX));
            // The agent chose these texts, which must not control the terminal.
            [
                &info.agent,
                &report.service,
                &report.who,
                &report.describe(),
                &since,
            ]
            .map(|cell| clean_message(cell))
        }));
    }
    if rows.is_empty() {
        return text;
    }
    text + "\n" + &table(["AGENT", "SERVICE", "OWNER", "REQUESTS", "SINCE"], rows)
}

pub(super) async fn close(args: &CloseArgs, json: bool) -> Result<()> {
    let mut directories = recover(warn).await?;
    directories.retain(|directory| args.id.as_ref().is_none_or(|id| *id == id_of(directory)));
    let ids: Vec<_> = directories.iter().map(|path| id_of(path)).collect();
    if ids.len() > 1 && !args.all {
        bail!(CliError::Usage(format!(
            "several sessions are running ({}): name one, or add --all; see `{PROGRAM} session list`",
            ids.join(", ")
        )));
    }
    let requests = directories
        .iter()
        .map(|directory| control::request(directory, &ControlRequest::Close));
    join_all(requests)
        .await
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    wait_until_ended(&directories).await?;
    let text = |_: &_| {
        if ids.is_empty() {
            warn_of_sudo();
            "no such session is running\n".into()
        } else {
            format!("closed {}\n", ids.join(", "))
        }
    };
    Ok(print(&render(&json!({ "closed": ids }), json, text)?)?)
}

/// Waits until the sessions with these directories have ended, and cleans up after killed ones.
pub(super) async fn wait_until_ended(directories: &[PathBuf]) -> Result<()> {
    let started = Instant::now();
    while let Some(left) = recover(|_| {})
        .await?
        .iter()
        .find(|directory| directories.contains(directory))
    {
        ensure!(
            started.elapsed() < CLOSE_TIMEOUT,
            "session {} has not ended: see its output",
            id_of(left)
        );
        tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits for the sessions that are ending, because they still have the ports, names and files that a new one needs.
pub(super) async fn wait_for_ending() -> Result<()> {
    let mut ending = Vec::new();
    for directory in recover(|_| {}).await? {
        if control::is_ending(&directory).await {
            ending.push(directory);
        }
    }
    if let Err(error) = wait_until_ended(&ending).await {
        warn(&error.to_string());
    }
    Ok(())
}

pub(super) async fn doctor(json: bool) -> Result<()> {
    recover(warn).await?;
    let support = Support::check().await;
    let text = |support: &Support| {
        let lines = support
            .requirements
            .iter()
            .map(|requirement| match &requirement.problem {
                None => format!("ok       {}\n", requirement.name),
                Some(_) if support.isolation.is_some() => format!(
                    "absent   {}, which a container does not need\n",
                    requirement.name
                ),
                Some(problem) => format!("missing  {problem}\n"),
            });
        let optional = support
            .optional
            .iter()
            .map(|feature| match &feature.problem {
                None => format!("ok       {}\n", feature.name),
                Some(problem) => format!("optional for {}: {problem}\n", feature.name),
            });
        lines
            .chain(optional)
            .chain(
                support
                    .isolation
                    .map(|mode| format!("isolation: {}\n", mode.description())),
            )
            .collect()
    };
    print(&render(&support, json, text)?)?;
    support.mode().map(drop)
}

fn id_of(directory: &Path) -> String {
    let name = directory.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

fn warn(text: &str) {
    remark(&format!("warning: {text}\n"));
}
