//! SIGHUP, which a closed terminal sends.

use tokio::signal::unix::{SignalKind, signal};

/// Whether a handler would keep the effect of `nohup`. Only Linux shows that the signal is ignored.
pub(super) fn may_handle() -> bool {
    #[cfg(target_os = "linux")]
    if let Ok(status) = procfs::process::Process::myself().and_then(|process| process.status()) {
        return status.sigign & 1 == 0;
    }
    false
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
