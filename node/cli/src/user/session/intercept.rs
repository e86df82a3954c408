//! `mesh session intercept` and `expose`, and the options of the same names.

use std::fmt::Display;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use mesh_proto::intercept::{HeaderMatch, PathPrefix};
use mesh_session::control::{self, ControlRequest, SessionInfo};
use mesh_session::intercept::{InterceptInfo, InterceptKind, InterceptSpec, RequestSelection};
use mesh_session::processes::SESSION_VARIABLE;
use serde_json::json;

use super::messages::{conditions_text, intercept_text};
use super::{SessionOptions, manage, target};
use crate::terminal::error::CliError;
use crate::terminal::print::{print, render};
use crate::terminal::program::PROGRAM;

#[derive(Debug, Args)]
pub(super) struct InterceptArgs {
    /// The service and your port, as web=8080. By default, the service has the workload's name or is the only one that
    /// selects its pods, and the port is that of the original.
    #[arg(value_name = "SERVICE[=PORT]|PORT", value_parser = parse_intercept, required_unless_present = "stop")]
    intercept: Option<InterceptSpec>,
    #[command(flatten)]
    requests: RequestOptions,
    #[command(flatten)]
    change: ChangeOptions,
}

#[derive(Debug, Args)]
pub(super) struct ExposeArgs {
    /// Your port.
    #[arg(value_parser = parse_expose, required_unless_present = "stop")]
    port: Option<InterceptSpec>,
    #[command(flatten)]
    change: ChangeOptions,
}

/// The options of `exec` and `start`.
#[derive(Debug, Clone, Args)]
pub(super) struct InterceptOptions {
    /// Send the requests to a service that have the session's flag to your port, as web=8080; may be repeated. By
    /// default, the service has the workload's name or is the only one that selects its pods, and the port is that of
    /// the original.
    #[arg(long, value_name = "SERVICE[=PORT]|PORT", value_parser = parse_intercept, value_delimiter = ',')]
    intercept: Vec<InterceptSpec>,
    #[command(flatten)]
    requests: RequestOptions,
    /// Make your port the service WORKLOAD-USER of the agent.
    #[arg(long, value_name = "PORT", value_parser = parse_expose)]
    expose: Option<InterceptSpec>,
}

impl InterceptOptions {
    pub(super) fn add_defaults(&mut self, defaults: Self) {
        if self.intercept.is_empty() {
            self.intercept = defaults.intercept;
            self.requests = defaults.requests;
        }
        self.expose = self.expose.take().or(defaults.expose);
    }

    pub(super) fn specs(&self, owner_pid: Option<u32>) -> Vec<InterceptSpec> {
        self.intercept
            .iter()
            .map(|spec| self.requests.apply(spec))
            .chain(self.expose.clone())
            .map(|spec| InterceptSpec { owner_pid, ..spec })
            .collect()
    }
}

#[derive(Debug, Clone, Args)]
struct RequestOptions {
    /// Intercept only requests with this header.
    #[arg(long, value_name = "NAME:VALUE", requires = "intercept")]
    header: Option<HeaderMatch>,
    /// Intercept only requests whose path begins with this text.
    #[arg(long, value_name = "PREFIX", requires = "intercept")]
    path: Option<PathPrefix>,
    /// Also intercept requests without the flag, or all connections of a service that is not HTTP.
    #[arg(long, requires = "intercept")]
    all: bool,
    /// Receive copies of the requests; the original answers them.
    #[arg(long, requires = "intercept")]
    copy: bool,
    /// In Kubernetes, close the quiet connections from before the intercept, such as those of an ingress controller.
    /// This can cut a waiting request of any caller.
    #[arg(long, requires = "intercept")]
    close_earlier: bool,
}

impl RequestOptions {
    fn apply(&self, spec: &InterceptSpec) -> InterceptSpec {
        InterceptSpec {
            kind: InterceptKind::Requests(RequestSelection {
                header: self.header.clone(),
                path: self.path.clone(),
                all: self.all,
                copy: self.copy,
            }),
            close_earlier: self.close_earlier,
            ..spec.clone()
        }
    }
}

#[derive(Debug, Args)]
pub(super) struct ChangeOptions {
    /// End it; the session continues.
    #[arg(long)]
    pub(super) stop: bool,
    /// The session, as `mesh session list` shows it; by default the only one.
    #[arg(long, value_name = "ID", env = SESSION_VARIABLE)]
    pub(super) session: Option<String>,
}

pub(super) async fn intercept(args: &InterceptArgs, options: &SessionOptions) -> Result<()> {
    let spec = args.intercept.clone().unwrap_or_default();
    change(args.requests.apply(&spec), &args.change, options).await
}

pub(super) async fn expose(args: &ExposeArgs, options: &SessionOptions) -> Result<()> {
    let spec = InterceptSpec {
        kind: InterceptKind::Exposed,
        ..args.port.clone().unwrap_or_default()
    };
    change(spec, &args.change, options).await
}

async fn change(
    spec: InterceptSpec,
    change: &ChangeOptions,
    options: &SessionOptions,
) -> Result<()> {
    let (directory, before) = select(change.session.as_deref(), options).await?;
    let request = if change.stop {
        ControlRequest::StopIntercepts(vec![spec])
    } else {
        ControlRequest::Intercept(vec![spec])
    };
    let after = control::request(&directory, &request)
        .await?
        .context("the session has just ended")?
        .info;
    let (object, text) = if change.stop {
        let mut stopped = before.intercepts;
        stopped.retain(|old| {
            after
                .intercepts
                .iter()
                .all(|left| left.serial != old.serial)
        });
        (
            json!({ "stopped": stopped }),
            stopped_text(&stopped, &after.flag),
        )
    } else {
        let new = after
            .intercepts
            .last()
            .context("the agent has just ended the intercept")?;
        (
            json!({"flag": after.flag, "intercepts": [new]}),
            intercept_text(new, &after) + "\n",
        )
    };
    Ok(print(&render(&object, options.json, |_: &_| {
        text.clone()
    })?)?)
}

fn stopped_text(stopped: &[InterceptInfo], flag: &dyn Display) -> String {
    if stopped.is_empty() {
        return format!("nothing to stop: see `{PROGRAM} session list`\n");
    }
    stopped
        .iter()
        .map(|old| {
            let conditions = match &old.kind {
                InterceptKind::Requests(requests) => conditions_text(requests, flag),
                InterceptKind::Exposed => String::new(),
            };
            format!(
                "stopped: requests to {}{conditions} no longer go to your port {}\n",
                old.service, old.port
            )
        })
        .collect()
}

pub(super) async fn select(
    id: Option<&str>,
    options: &SessionOptions,
) -> Result<(PathBuf, SessionInfo)> {
    let mut sessions = target::own_sessions(options).await?;
    sessions.retain(|(_, state)| id.is_none_or(|id| id == state.info.id));
    if sessions.len() > 1 {
        let ids: Vec<_> = sessions
            .iter()
            .map(|(_, state)| state.info.id.as_str())
            .collect();
        bail!(CliError::Usage(format!(
            "several sessions are running ({}): select one with --session; see `{PROGRAM} session list`",
            ids.join(", ")
        )));
    }
    if sessions.is_empty() {
        manage::warn_of_sudo();
    }
    match (sessions.pop(), id) {
        (Some((directory, state)), _) => Ok((directory, state.info)),
        (None, Some(id)) => bail!("session {id} is not running: see `{PROGRAM} session list`"),
        (None, None) => {
            bail!("no session is running: start one with `{PROGRAM} session start AGENT/WORKLOAD`")
        }
    }
}

fn parse_intercept(text: &str) -> Result<InterceptSpec> {
    let (service, port) = match text.split_once('=') {
        Some((service, port)) => (Some(service), Some(port)),
        None if text.bytes().all(|byte| byte.is_ascii_digit()) => (None, Some(text)),
        None => (Some(text), None),
    };
    Ok(InterceptSpec {
        service: service
            .map(str::parse)
            .transpose()
            .map_err(|error| anyhow!("{error}; write SERVICE=PORT, as web=8080"))?,
        port: port.map(parse_port).transpose()?,
        ..InterceptSpec::default()
    })
}

fn parse_expose(text: &str) -> Result<InterceptSpec> {
    Ok(InterceptSpec {
        port: Some(parse_port(text)?),
        kind: InterceptKind::Exposed,
        ..InterceptSpec::default()
    })
}

fn parse_port(text: &str) -> Result<u16> {
    text.parse()
        .ok()
        .filter(|port| *port != 0)
        .context("expected a port from 1 to 65535")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_intercepts_of_one_service_and_port_differ_in_their_conditions() {
        let intercept = |all: bool, path: Option<&str>| InterceptInfo {
            serial: 1,
            service: "web".parse().unwrap(),
            port: 8080,
            kind: InterceptKind::Requests(RequestSelection {
                header: None,
                path: path.map(|path| path.parse().unwrap()),
                all,
                copy: false,
            }),
            agents: Vec::new(),
            earlier_connections: 0,
            has_taps: false,
            close_earlier: false,
        };
        let stopped = [intercept(false, None), intercept(true, Some("/api"))];
        assert_eq!(
            stopped_text(&stopped, &"FLAG"),
            "stopped: requests to web with `X-Mesh-Session: FLAG` no longer go to your port 8080\n\
             stopped: requests to web with a path that begins with /api no longer go to your port 8080\n"
        );
    }

    #[test]
    fn a_number_is_always_a_port() {
        for (text, service, port) in [
            ("8080", None, Some(8080)),
            ("web", Some("web"), None),
            ("web=1", Some("web"), Some(1)),
        ] {
            let spec = parse_intercept(text).unwrap();
            assert_eq!(
                (spec.service, spec.port),
                (service.map(|name| name.parse().unwrap()), port)
            );
        }
        for text in ["", "0", "65536", "web=", "=80", "web=0", "web:80"] {
            assert!(parse_intercept(text).is_err(), "{text}");
        }
    }
}
