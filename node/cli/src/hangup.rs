//! SIGHUP, which a closed terminal sends.

use tokio::signal::unix::{SignalKind, signal};

/// Whether a handler would keep the effect of `nohup`.
pub(super) fn may_handle() -> bool {
    is_ignored(SignalKind::hangup()) == Some(false)
}

/// Whether this process ignores a signal. Only Linux shows that.
pub(super) fn is_ignored(kind: SignalKind) -> Option<bool> {
    ignored_signals().map(|mask| (mask >> (kind.as_raw_value() - 1)) & 1 == 1)
}

fn ignored_signals() -> Option<u64> {
    #[cfg(target_os = "linux")]
    if let Ok(status) = procfs::process::Process::myself().and_then(|process| process.status()) {
        return Some(status.sigign);
    }
    None
}

/// Completes at the signal. Without a handler it never completes, and the signal keeps its effect.
pub(super) fn received() -> impl Future<Output = ()> {
    let hangups = may_handle().then(|| signal(SignalKind::hangup()));
    async {
        match hangups {
            Some(Ok(mut hangups)) => hangups.recv().await.unwrap_or_default(),
            Some(Err(_)) | None => std::future::pending().await,
        }
    }
}
