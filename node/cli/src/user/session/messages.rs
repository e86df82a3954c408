//! The messages of a session, as text or JSON. None contains the value of a variable.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use mesh_session::control::{SessionInfo, SessionState};
use mesh_session::holds::{HoldEvent, HoldSender};
use mesh_session::intercept::{InterceptInfo, InterceptKind, RequestSelection};
use serde_json::{Value, json};

use super::summary::{LISTED_MAX, Summaries, Summary, withheld_lines};
use crate::client::connection::Notice;
use crate::terminal::output;
use crate::terminal::program::PROGRAM;
use crate::user::forward::output::{Printer, describe};

/// Prints without blocking, so that a stopped terminal does not stop the traffic.
#[derive(Clone)]
pub(super) enum Messages {
    /// Of `start`, which also sends the messages of its session to each `exec`.
    Stdout(Printer, HoldSender),
    /// Of a session without a terminal.
    Background(HoldSender),
    /// Standard output belongs to the command, or to the variables.
    Stderr { json: bool },
}

impl Messages {
    pub(super) fn ready(&self, state: &SessionState, summaries: &Summaries) {
        let info = &state.info;
        let Summary {
            mut text, object, ..
        } = summaries.next("ready", state);
        let lists_all = matches!(self, Self::Stdout(..));
        let width = info
            .services
            .iter()
            .map(|service| service.name.as_str().len())
            .max()
            .unwrap_or(0);
        let has_udp = info.services.iter().any(|service| service.is_udp);
        let address_width = if has_udp { 22 } else { 18 };
        for (index, service) in info.services.iter().enumerate() {
            if index == LISTED_MAX && !lists_all {
                text += &format!("\n  … `{PROGRAM} session list --json` shows all");
                break;
            }
            let local = if lists_all && service.is_udp {
                format!("{:30}", "")
            } else if lists_all {
                format!("on this host {:16} ", service.local)
            } else {
                String::new()
            };
            text += &format!(
                "\n  {:width$}  {:address_width$} {local}{}",
                service.name.as_str(),
                format!(
                    "{}{}",
                    service.address,
                    if service.is_udp { "/udp" } else { "" }
                ),
                service.names.join(", ")
            );
        }
        self.print(
            false,
            &format!(
                "{text}\nisolation: {}\n{}",
                info.isolation.description(),
                traffic_text(info)
            ),
            &object,
        );
    }

    pub(super) fn file(&self, keys: &[String]) {
        let path = super::file::NAME;
        self.print(
            false,
            &format!("read {path}: {}", keys.join(", ")),
            &json!({"event": "file", "path": path, "keys": keys}),
        );
    }

    pub(super) fn changed(&self, state: &SessionState, summaries: &Summaries) {
        self.share(|| HoldEvent::Changed(Box::new(state.clone())));
        let summary = summaries.next("changed", state);
        if summary.is_new || !matches!(self, Self::Stderr { json: false }) {
            self.print(false, &format!("updated {}", summary.text), &summary.object);
        }
    }

    pub(super) fn ended(&self, kept: &[PathBuf]) {
        self.share(|| HoldEvent::Ended(kept.into()));
        let text = match kept {
            [] => "session ended; nothing is left on this host".to_owned(),
            _ => format!("session ended; these files stay because they were changed: {kept:?}"),
        };
        self.print(false, &text, &json!({"event": "ended", "kept": kept}));
    }

    pub(super) fn warning(&self, text: &str) {
        self.share(|| HoldEvent::Warning(text.into()));
        self.print(
            true,
            &format!("warning: {text}"),
            &json!({"event": "warning", "message": text}),
        );
    }

    pub(super) fn withheld(&self, withheld: &BTreeMap<String, String>, secrets: &[String]) {
        if !withheld.is_empty() {
            self.print(
                true,
                &withheld_lines(withheld, secrets).join("\n"),
                &json!({"event": "withheld", "withheld": withheld}),
            );
        }
    }

    pub(super) fn written(&self, path: &Path, is_updated: bool) {
        let path = path.to_string_lossy();
        let future = if is_updated {
            "the session updates it, and removes it at its end"
        } else {
            "no session is running, so it stays until you remove it"
        };
        self.print(
            false,
            &format!("wrote {path}; {future}"),
            &json!({"event": "written", "path": path, "updated": is_updated}),
        );
    }

    pub(super) fn connection(&self, notice: &Notice<'_>) {
        if let Self::Stdout(printer, _) = self {
            printer.notice(notice);
        }
        let (text, object) = describe(notice);
        self.described_connection(text, object, notice.is_success());
    }

    pub(super) fn described_connection(&self, text: String, object: Value, is_success: bool) {
        match self {
            // Only problems interrupt the output of a command.
            Self::Stderr { json: false } if is_success => {}
            Self::Stderr { .. } => self.print(true, &text, &object),
            Self::Stdout(..) | Self::Background(_) => self.share(|| HoldEvent::Connection {
                text,
                object,
                is_success,
            }),
        }
    }

    fn share(&self, event: impl FnOnce() -> HoldEvent) {
        if let Self::Stdout(_, holders) | Self::Background(holders) = self {
            holders.send(event());
        }
    }

    fn print(&self, is_problem: bool, text: &str, object: &Value) {
        match self {
            Self::Stdout(printer, _) => printer.line(is_problem, text.to_owned(), object),
            Self::Background(_) => {}
            Self::Stderr { json: true } => output::write(&format!("{object}\n")),
            Self::Stderr { json: false } => output::write(&format!("{text}\n")),
        }
    }
}

/// Describes the volumes, the intercepts and the inspector of a session.
pub(super) fn traffic_text(session: &SessionInfo) -> String {
    let intercepts = session
        .intercepts
        .iter()
        .map(|intercept| intercept_text(intercept, session) + "\n");
    let volumes = session.volumes.iter().map(super::mount::volume_text);
    let api_text = |url: &String| format!("Kubernetes API: {url}, with your rights\n");
    volumes
        .chain(session.kube_api.iter().map(api_text))
        .chain(intercepts)
        .chain([format!("inspector: {}", session.inspector)])
        .collect()
}

pub(super) fn intercept_text(intercept: &InterceptInfo, session: &SessionInfo) -> String {
    let InterceptInfo {
        service,
        port,
        agents,
        earlier_connections,
        ..
    } = intercept;
    let InterceptKind::Requests(requests) = &intercept.kind else {
        return format!(
            "expose: your port {port} is service:{service}; each http ingress serves it at /client/{}/http/service:{service}/",
            session.agent
        );
    };
    let conditions = conditions_text(requests, &session.flag);
    let all = if requests.all { "all " } else { "" };
    let mut text = format!("intercept: {all}requests to {service}{conditions}");
    text += &match (requests.copy, conditions.is_empty()) {
        (true, _) => format!(" are copied to your port {port}; the original answers"),
        (false, true) => format!(" go to your port {port}"),
        (false, false) => format!(" go to your port {port}; all others go to the original"),
    };
    match &agents[..] {
        [] => text += "\n  interrupted: no agent is connected",
        [only] if *only == session.agent => {}
        _ => text += &format!("\n  at {}", agents.join(", ")),
    }
    if intercept.has_taps {
        text += &format!(
            "\n  kubectl port-forward and the pod's own containers bypass it: test it with `{PROGRAM} session exec` and the Service's name"
        );
    }
    if *earlier_connections > 0 {
        text += &format!(
            "\n  earlier connections: {earlier_connections}; their requests still reach the original, unless the caller reconnects"
        );
        text += if intercept.close_earlier {
            "\n  the tap closes those that are quiet in the intercept's first 10 s"
        } else {
            "\n  with a tap in Kubernetes, --close-earlier closes the quiet ones, which can cut a waiting request"
        };
    }
    text
}

/// Returns the words that follow "requests to SERVICE". They are empty if the intercept takes every request.
pub(super) fn conditions_text(requests: &RequestSelection<String>, flag: &dyn Display) -> String {
    let mut conditions = Vec::new();
    conditions.extend((!requests.all).then(|| format!("`X-Mesh-Session: {flag}`")));
    conditions.extend(
        requests
            .header
            .iter()
            .map(|name| format!("the header {name}")),
    );
    conditions.extend(
        requests
            .path
            .iter()
            .map(|path| format!("a path that begins with {path}")),
    );
    if conditions.is_empty() {
        return String::new();
    }
    format!(" with {}", conditions.join(" and "))
}
