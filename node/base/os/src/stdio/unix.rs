use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

use futures_util::future::BoxFuture;
use nix::sys::socket::{Shutdown, shutdown};
use nix::sys::termios::{self, OutputFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::unix::pipe;

use super::{AsyncInput, AsyncOutput, CopyProgress};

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

pub(super) fn reopen_input(file: &File) -> Option<AsyncInput> {
    let pipe = pipe::OpenOptions::new().open_receiver(pipe_path(file)?);
    Some(Box::new(pipe.ok()?))
}

pub(super) fn reopen_output(file: &File) -> Option<AsyncOutput> {
    let pipe = pipe::OpenOptions::new().open_sender(pipe_path(file)?);
    Some(Box::new(pipe.ok()?))
}

/// Returns the path at which Linux opens the anonymous pipe `file` again. Only the pipe's owner may do that.
///
/// A named pipe has no such path here: if its writer has already closed it, a new reader is never notified of the end.
fn pipe_path(file: &File) -> Option<String> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let target = fs::read_link(&path).ok()?;
    target.to_str()?.starts_with("pipe:[").then_some(path)
}

pub(super) fn shut_down(output: &File) {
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

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::io::IoSlice;
    use std::os::fd::OwnedFd;
    use std::sync::atomic::{AtomicBool, Ordering};

    use nix::sys::stat::Mode;
    use rustix::fs::{OFlags, fcntl_getfl};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::stdio::{async_input, async_output};

    fn pipe_files() -> (File, File) {
        let (reader, writer) = io::pipe().unwrap();
        (OwnedFd::from(reader).into(), OwnedFd::from(writer).into())
    }

    #[test]
    fn pipes_need_no_thread_and_keep_their_mode() {
        static HAS_THREAD: AtomicBool = AtomicBool::new(false);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .on_thread_start(|| HAS_THREAD.store(true, Ordering::Relaxed))
            .build()
            .unwrap();
        let (reader, writer) = pipe_files();
        runtime.block_on(async {
            let mut input = async_input(&reader).unwrap();
            let mut output = async_output(&writer).unwrap();
            let slices = [b"head", b"body"].map(|slice| IoSlice::new(slice));
            assert_eq!(output.write_vectored(&slices).await.unwrap(), 8);
            let mut read = [0; 8];
            input.read_exact(&mut read).await.unwrap();
            assert_eq!(&read, b"headbody");
            for file in [&reader, &writer] {
                assert!(!fcntl_getfl(file).unwrap().contains(OFlags::NONBLOCK));
            }
        });
        assert!(!HAS_THREAD.load(Ordering::Relaxed));
    }

    #[tokio::test]
    async fn an_input_ends_if_its_writer_was_closed_before() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        nix::unistd::mkfifo(&path, Mode::S_IRWXU).unwrap();
        let writer = File::options().read(true).write(true).open(&path).unwrap();
        let named = (File::open(&path).unwrap(), writer);
        for (reader, writer) in [pipe_files(), named] {
            drop(writer);
            let mut input = async_input(&reader).unwrap();
            assert_eq!(input.read(&mut [0]).await.unwrap(), 0);
        }
    }
}
