use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

use futures_util::future::BoxFuture;
use nix::sys::socket::{Shutdown, shutdown};
use nix::sys::termios::{self, OutputFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::CopyProgress;

const NULL_DEVICE: &str = "/dev/null";

pub(super) fn duplicate(stream: &dyn AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

pub(super) fn stdout() -> io::Result<File> {
    duplicate(&io::stdout())
}

pub(super) fn text_stderr() -> io::Result<Box<dyn Write + Send>> {
    // The handle of the standard library has a lock, which a blocked write would hold.
    Ok(Box::new(super::stderr()?))
}

pub(super) fn enable_escapes(_terminal: &dyn AsFd) -> bool {
    true
}

pub(super) fn is_stderr_raw() -> bool {
    termios::tcgetattr(io::stderr())
        .is_ok_and(|modes| !modes.output_flags.contains(OutputFlags::OPOST))
}

pub(super) fn is_stderr_discarded() -> bool {
    let own = super::stderr().and_then(|stderr| stderr.metadata());
    own.is_ok_and(|own| fs::metadata(NULL_DEVICE).is_ok_and(|null| own.rdev() == null.rdev()))
}

pub(super) fn is_pipe(file: &File) -> bool {
    file.metadata()
        .is_ok_and(|it| it.file_type().is_fifo() || it.file_type().is_socket())
}

pub(super) fn take_stdout() -> io::Result<File> {
    let output = stdout()?;
    nix::unistd::dup2_stdout(File::options().write(true).open(NULL_DEVICE)?)?;
    Ok(output)
}

pub(super) fn shut_down(output: &tokio::fs::File) {
    // This fails for anything but a socket.
    let _ = shutdown(output.as_raw_fd(), Shutdown::Write);
}

pub(super) fn survive_kill() -> io::Result<()> {
    Ok(())
}

/// The future keeps the output open until the copy closes it.
pub(super) fn ssh_exited(progress: CopyProgress<'_>) -> BoxFuture<'_, io::Result<()>> {
    let output = stdout();
    Box::pin(async move {
        let unread = closed(output?, Interest::WRITABLE);
        tokio::select! {
            biased;
            () = progress.output_closed => {}
            result = unread => result?,
        }
        closed(super::stdin()?, Interest::READABLE).await
    })
}

/// Waits until the other end has closed this direction. Transfers nothing, so the descriptor may be blocking.
async fn closed(file: File, direction: Interest) -> io::Result<()> {
    #[expect(
        deprecated,
        reason = "its replacement is unsafe; a File keeps its descriptor until it is dropped"
    )]
    let file = AsyncFd::with_interest(file, direction)?;
    loop {
        let mut event = file.ready(direction).await?;
        if event.ready().is_read_closed() || event.ready().is_write_closed() {
            return Ok(());
        }
        event.clear_ready();
    }
}
