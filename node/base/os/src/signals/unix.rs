//! Signals.

use std::io::{self, IsTerminal as _};

use futures_util::future::select_all;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub(super) const HANGUP: &str = "SIGHUP";

pub(super) const HOW_TO_RELOAD: &str = "send SIGHUP";

#[derive(Debug)]
pub(super) struct Stop {
    terminate: Signal,
    interrupt: Signal,
}

impl Stop {
    pub(super) fn listen() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    pub(super) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

#[derive(Debug)]
pub(super) struct Reload(Signal);

impl Reload {
    pub(super) fn listen() -> io::Result<Self> {
        signal(SignalKind::hangup()).map(Self)
    }

    pub(super) async fn recv(&mut self) -> Option<()> {
        self.0.recv().await
    }
}

pub(super) fn hangups() -> Option<Signal> {
    may_handle_hangup().then(|| signal(SignalKind::hangup()).ok())?
}

pub(super) fn ending() -> io::Result<impl Future<Output = ()>> {
    let kinds = [
        SignalKind::hangup(),
        SignalKind::interrupt(),
        SignalKind::terminate(),
    ];
    let mut signals = kinds
        .into_iter()
        .filter(|kind| is_ignored(*kind) != Some(true))
        .map(signal)
        .collect::<io::Result<Vec<_>>>()?;
    Ok(async move {
        if signals.is_empty() {
            return std::future::pending().await;
        }
        select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    })
}

pub(super) fn leave_terminal() {
    // Fails for the leader of a process group, which the caller has already separated from its own.
    let _ = nix::unistd::setsid();
}

/// If the system does not show which signals are ignored, it is `true` only in a terminal, which `nohup` replaces.
#[must_use]
pub fn may_handle_hangup() -> bool {
    is_ignored(SignalKind::hangup())
        .map_or_else(|| io::stderr().is_terminal(), |is_ignored| !is_ignored)
}

/// Whether this process ignores a signal. Only Linux shows that.
fn is_ignored(kind: SignalKind) -> Option<bool> {
    ignored_signals().map(|mask| (mask >> (kind.as_raw_value() - 1)) & 1 == 1)
}

fn ignored_signals() -> Option<u64> {
    #[cfg(linux)]
    if let Ok(status) = procfs::process::Process::myself().and_then(|process| process.status()) {
        return Some(status.sigign);
    }
    None
}
