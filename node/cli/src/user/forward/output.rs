//! The output of `mesh forward`: a short line for each event, or a JSON object for programs.

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::Duration;

use mesh_io::clock::whole_ms;
use mesh_io::escape;
use mesh_proto::target::{IpProtocol, TOTAL_PORTS_MAX};
use mesh_proto::transport_selection::PacketTransport;
use mesh_user::spec::{ForwardSpec, Local};
use mesh_user::{ConnectFailure, Event};
use serde_json::{Value, json};

use crate::client::connection::Notice;
use crate::terminal::error::CliError;
use crate::terminal::print::for_terminal;

/// The most lines that are queued; further ones are dropped, because a stopped terminal or a program
/// that does not read must not block the connections. At the start, each forward may have two lines.
const LINES_MAX: usize = 2 * TOTAL_PORTS_MAX + 1024;

/// The time limit for writing the last lines.
const FINISH_GRACE: Duration = Duration::from_secs(1);

enum Line {
    Out(String),
    Error(String),
}

/// The thread that writes, so that no other thread waits for a reader.
pub(crate) struct Output {
    printer: Printer,
    written: Receiver<()>,
}

impl Output {
    pub(crate) fn start(json: bool) -> Result<Self, CliError> {
        let (lines, waiting) = mpsc::sync_channel(LINES_MAX);
        let (done, written) = mpsc::sync_channel(1);
        #[expect(
            clippy::disallowed_methods,
            reason = "only main starts threads, and this runs in main"
        )]
        thread::Builder::new()
            .name("output".into())
            .spawn(move || {
                write(&waiting);
                let _ = done.send(());
            })
            .map_err(|error| CliError::Failed(format!("cannot start a thread: {error}")))?;
        Ok(Self {
            printer: Printer {
                json,
                has_stdout: true,
                mirrors_progress: io::stderr().is_terminal()
                    && (json || !io::stdout().is_terminal()),
                lines,
            },
            written,
        })
    }

    /// Returns a printer that drops its lines for standard output, because that carries a connection.
    pub(super) fn stderr_printer(&self) -> Printer {
        Printer {
            has_stdout: false,
            ..self.printer()
        }
    }

    pub(crate) fn printer(&self) -> Printer {
        self.printer.clone()
    }

    /// Waits up to [`FINISH_GRACE`] until all lines are written. The other printers must have been
    /// dropped.
    pub(crate) fn finish(self) {
        let Self { printer, written } = self;
        drop(printer);
        // If the thread is blocked in a write, it ends with the process.
        let _ = written.recv_timeout(FINISH_GRACE);
    }
}

fn write(lines: &Receiver<Line>) {
    while let Ok(line) = lines.recv() {
        // A closed pipe (`mesh forward … | head`) does not end the forwards.
        let _ = match line {
            Line::Out(text) => writeln!(io::stdout().lock(), "{}", escape::output(&text)),
            Line::Error(text) => {
                let text = format!("{}\n", escape::output(&text));
                io::stderr().write_all(for_terminal(text).as_bytes())
            }
        };
    }
}

/// Queues events without waiting.
#[derive(Clone)]
pub(crate) struct Printer {
    json: bool,
    has_stdout: bool,
    /// Standard error is a terminal, and standard output goes to a program or a file.
    mirrors_progress: bool,
    lines: SyncSender<Line>,
}

impl Printer {
    /// Writes `object` for programs, or `text` for people, on standard error if `is_warning`.
    pub(crate) fn line(&self, is_warning: bool, text: String, object: &Value) {
        let line = match (self.json, is_warning) {
            (true, _) => Line::Out(object.to_string()),
            (false, false) => Line::Out(text),
            (false, true) => Line::Error(text),
        };
        if self.has_stdout || matches!(line, Line::Error(_)) {
            let _ = self.lines.try_send(line);
        }
    }

    /// Reports the state of the connection to a proxy: as [`Self::line`], and always on the terminal.
    fn progress(&self, is_warning: bool, text: String, object: &Value) {
        if self.mirrors_progress && (self.json || !is_warning) {
            let _ = self.lines.try_send(Line::Error(text.clone()));
        }
        self.line(is_warning, text, object);
    }

    pub(super) fn connecting(&self, proxies: &[String]) {
        let text = format!("connecting to {}", proxies.join(", "));
        let object = json!({"event": "connecting", "proxies": proxies});
        self.progress(true, text, &object);
    }

    /// `local` and `target` are those of the first port, so that programs can parse them as without a range.
    pub(super) fn ready(&self, range: &ForwardSpec) {
        let ForwardSpec {
            local,
            ports,
            agent,
            targets,
            ..
        } = range;
        let text = format!("ready: {} leads to {agent}/{targets}", range.local_side());
        let protocol = match range.protocol() {
            IpProtocol::Tcp => "tcp",
            IpProtocol::Udp => "udp",
        };
        let object = json!({
            "event": "ready", "local": local.to_string(),
            "agent": agent.to_string(), "target": targets.first().to_string(),
            "protocol": protocol, "ports": ports, "target_ports": targets.count(),
        });
        self.line(false, text, &object);
    }

    /// Warns of a local side, which begins at `first` and has the text `whole`.
    pub(super) fn exposed(&self, first: &Local, whole: &dyn Display) {
        let message = "other hosts can reach it, and act as you";
        let object = json!({"event": "warning", "local": first.to_string(), "message": message});
        self.line(true, format!("warning: {whole}: {message}"), &object);
    }

    pub(super) fn ending(&self, signal: &str, open: usize, grace: Duration) {
        let text = format!(
            "{signal}: waiting at most {grace:?} for open connections ({open}); a second one ends at once"
        );
        let object = json!({"event": "ending", "signal": signal, "connections": open, "grace_ms": whole_ms(grace)});
        self.line(true, text, &object);
    }

    pub(super) fn ended(&self, cut: usize) {
        let text = match cut {
            0 => "ended".into(),
            _ => format!("ended; open connections that were cut: {cut}"),
        };
        self.line(cut > 0, text, &json!({"event": "ended", "cut": cut}));
    }

    pub(crate) fn notice(&self, notice: &Notice<'_>) {
        let (text, object) = describe(notice);
        match notice {
            Notice::Event(Event::Refused { .. } | Event::AcceptFailed { .. }, _)
            | Notice::Warning(_) => self.line(true, text, &object),
            Notice::Event(..)
            | Notice::Replaced { .. }
            | Notice::Paused { .. }
            | Notice::PauseEnded { .. } => {
                self.progress(!notice.is_success(), text, &object);
            }
        }
    }
}

/// Returns a notice as text and as JSON.
pub(crate) fn describe(notice: &Notice<'_>) -> (String, Value) {
    match notice {
        Notice::Event(event, transport) => describe_event(event, *transport),
        Notice::Replaced {
            from,
            proxy,
            remote,
            transport,
            why,
        } => {
            let (why, text) = match why {
                None => ("udp_works", "UDP works again".to_owned()),
                Some(why) => why.describe(from),
            };
            let object = json!({
                "event": "moved", "from": from, "proxy": proxy, "remote": remote,
                "why": why, "transport": transport.as_str(),
            });
            let over = over(*transport);
            (
                format!("moved to {proxy} at {remote}{over}: {text}"),
                object,
            )
        }
        Notice::Paused { why, timeout } => (
            format!(
                "paused: open connections wait up to {} for a new path: {why}",
                humantime::format_duration(*timeout)
            ),
            json!({"event": "paused", "timeout_ms": whole_ms(*timeout), "message": why}),
        ),
        Notice::PauseEnded {
            after,
            resumed,
            reset,
            why,
        } => {
            let mut text = format!(
                "after {:.1} s, connections that continue: {resumed}",
                after.as_secs_f64()
            );
            if *reset > 0 {
                text += &format!(", that were reset: {reset}");
                text.extend(why.map(|why| format!("; {why}")));
            }
            let object = json!({
                "event": "pause_ended", "after_ms": whole_ms(*after), "resumed": resumed, "reset": reset, "message": why,
            });
            (
                format!(
                    "{}: {text}",
                    if *resumed > 0 {
                        "resumed"
                    } else {
                        "not resumed"
                    }
                ),
                object,
            )
        }
        Notice::Warning(message) => (
            format!("warning: {message}"),
            json!({"event": "warning", "message": message}),
        ),
    }
}

fn over(transport: PacketTransport) -> &'static str {
    if transport == PacketTransport::WebSocket {
        " over WebSocket"
    } else {
        ""
    }
}

fn describe_event(event: &Event, transport: PacketTransport) -> (String, Value) {
    let over = over(transport);
    match event {
        Event::Connected { proxy, remote } => {
            let object = json!({
                "event": "connected", "proxy": proxy.as_str(), "remote": remote,
                "transport": transport.as_str(),
            });
            (format!("connected to {proxy} at {remote}{over}"), object)
        }
        Event::Moved {
            from,
            proxy,
            remote,
            why,
        } => {
            let text = format!("moved to {proxy} at {remote}{over}: {from} {why}");
            let object = json!({
                "event": "moved", "from": from.as_str(), "proxy": proxy.as_str(),
                "remote": remote, "why": why.as_str(), "transport": transport.as_str(),
            });
            (text, object)
        }
        Event::Lost { proxy, why } => {
            let text = format!("lost the connection to {proxy}, reconnecting: {why}");
            let object = json!({"event": "lost", "proxy": proxy.as_str(), "message": why});
            (text, object)
        }
        Event::Unreachable { failures, retry_in } => {
            let seconds = retry_in.as_secs_f64();
            let mut text =
                format!("could not connect to any proxy, trying again in {seconds:.1} s:");
            let mut objects = Vec::new();
            for ConnectFailure { at, kind, message } in failures {
                text += &format!("\n  {at}: {message}");
                objects.push(json!({"at": at, "reason": kind.as_str(), "message": message}));
            }
            let object = json!({"event": "unreachable", "retry_in_ms": whole_ms(*retry_in), "failures": objects});
            (text, object)
        }
        Event::Refused {
            local,
            remote,
            reason,
            message,
            untold,
        } => {
            let mut text = format!("refused: {local} to {remote}: {reason}: {message}");
            if *untold > 0 {
                text += &format!(" ({untold} more like this before)");
            }
            let object = json!({
                "event": "refused", "local": local, "remote": remote, "reason": reason,
                "message": message, "untold": untold,
            });
            (text, object)
        }
        Event::AcceptFailed { local, error } => {
            let text = format!(
                "{local} cannot accept connections, trying again: {error}; {}",
                mesh_os::host::ADVICE.no_socket
            );
            let object = json!({"event": "accept_failed", "local": local, "message": error});
            (text, object)
        }
    }
}
