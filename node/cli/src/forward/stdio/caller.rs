//! The program that uses this process as its connection, usually ssh.
//!
//! A terminal sends Ctrl-C, Ctrl-Z and its hangup to a whole process group. ssh may survive them, and then still needs
//! its connection. Under ssh, this process therefore leaves the terminal, and ends when ssh closes its pipes. In any
//! other pipeline it remains a part of the job.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileTypeExt as _;

use futures_util::future::{OptionFuture, join, select_all};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::{CliError, hangup};

/// The first bytes of an ssh client or server (RFC 4253, section 4.2).
pub(super) const SSH_VERSION: &[u8; 8] = b"SSH-2.0-";

/// What the copy has noticed. Each token is cancelled at its event.
#[derive(Debug, Clone, Default)]
pub(super) struct PipeEvents {
    pub(super) is_ssh: CancellationToken,
    pub(super) output_closed: CancellationToken,
}

pub(super) fn metadata(stream: impl AsFd) -> io::Result<Metadata> {
    File::from(stream.as_fd().try_clone_to_owned()?).metadata()
}

/// Whether both standard input and output lead to a program, and not to a terminal or a file.
pub(super) fn is_program() -> bool {
    let ends = [metadata(io::stdin()), metadata(io::stdout())];
    ends.into_iter()
        .all(|end| end.is_ok_and(|end| end.file_type().is_fifo() || end.file_type().is_socket()))
}

/// The result completes at a signal that ends the command, unless the caller ignores it. ssh sends SIGHUP.
pub(super) fn ending_signal() -> Result<impl Future<Output = ()>, CliError> {
    let kinds = [
        SignalKind::hangup(),
        SignalKind::interrupt(),
        SignalKind::terminate(),
    ];
    let mut signals = kinds
        .into_iter()
        .filter(|kind| hangup::is_ignored(*kind) != Some(true))
        .map(signal)
        .collect::<io::Result<Vec<_>>>()
        .map_err(|error| CliError::Failed(format!("cannot listen for signals: {error}")))?;
    Ok(async move {
        if signals.is_empty() {
            return std::future::pending().await;
        }
        select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    })
}

/// Leaves the terminal if the caller is ssh, and completes when that has exited. The future keeps the output open until
/// the copy closes it.
pub(super) fn follow_ssh(events: &PipeEvents) -> impl Future<Output = ()> {
    let (is_program, output) = (is_program(), io::stdout().as_fd().try_clone_to_owned());
    let detached = async {
        events.is_ssh.cancelled().await;
        // Fails for the leader of a process group, which the caller has already separated from its own.
        let _ = nix::unistd::setsid();
    };
    let exited = async {
        let unread = closed(output?, Interest::WRITABLE);
        events
            .output_closed
            .run_until_cancelled(unread)
            .await
            .transpose()?;
        let input = io::stdin().as_fd().try_clone_to_owned()?;
        closed(input, Interest::READABLE).await
    };
    let both = is_program.then(|| join(detached, exited));
    async {
        if !matches!(OptionFuture::from(both).await, Some(((), Ok(())))) {
            std::future::pending::<()>().await;
        }
    }
}

/// Waits until the other end has closed this direction. Transfers nothing, so the descriptor may be blocking.
async fn closed(descriptor: OwnedFd, direction: Interest) -> io::Result<()> {
    #[expect(
        deprecated,
        reason = "its replacement is unsafe; an OwnedFd keeps its descriptor until it is dropped"
    )]
    let descriptor = AsyncFd::with_interest(descriptor, direction)?;
    loop {
        let mut event = descriptor.ready(direction).await?;
        if event.ready().is_read_closed() || event.ready().is_write_closed() {
            return Ok(());
        }
        event.clear_ready();
    }
}
