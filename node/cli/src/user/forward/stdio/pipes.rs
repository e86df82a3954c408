//! Standard input and output as one socket.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use mesh_io::net::Socket;
use mesh_os::stdio;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncWrite, Join, ReadBuf};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::caller::{PipeEvents, SSH_VERSION};
use crate::terminal::error::CliError;

/// Pipes have no reset, so that only the exit code shows a failure.
#[derive(Debug)]
pub(super) struct Pipes {
    io: Join<File, ClosingFile>,
    /// The output has failed. The input then fails too, because it may never end.
    has_failed: bool,
    /// `None` after the first read.
    is_ssh: Option<CancellationToken>,
    input_ended: CancellationToken,
}

impl Pipes {
    fn poll_output<T>(
        &mut self,
        poll: impl FnOnce(Pin<&mut Join<File, ClosingFile>>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let result = ready!(poll(Pin::new(&mut self.io)));
        self.has_failed |= result.is_err();
        Poll::Ready(result)
    }
}

impl AsyncRead for Pipes {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.has_failed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        if buffer.filled().len() == before && buffer.remaining() > 0 {
            self.input_ended.cancel();
        }
        if let Some(is_ssh) = self.is_ssh.take()
            && buffer.filled()[before..].starts_with(SSH_VERSION)
        {
            is_ssh.cancel();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pipes {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_output(|io| io.poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(|io| io.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(|io| io.poll_shutdown(cx))
    }
}

impl Socket for Pipes {
    fn set_reset_on_close(&self, _: bool) {}

    fn peer_addr(&self) -> Option<SocketAddr> {
        None
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        Ok(self)
    }
}

/// Takes standard input and output away from the rest of the process, so that the reader notices when
/// the output is closed.
pub(super) fn take_standard_io(events: PipeEvents) -> Result<Pipes, CliError> {
    let take = || io::Result::Ok((stdio::stdin()?, stdio::take_stdout()?));
    let (input, output) = take().map_err(|error| {
        CliError::Failed(format!("cannot use standard input and output: {error}"))
    })?;
    let output_guard = events.output_closed.drop_guard();
    let output = ClosingFile(Some((File::from_std(output), output_guard)));
    Ok(Pipes {
        io: tokio::io::join(File::from_std(input), output),
        has_failed: false,
        is_ssh: Some(events.is_ssh),
        input_ended: events.input_ended,
    })
}

/// A file that is closed on shutdown, because that is the only way to end a pipe.
#[derive(Debug)]
struct ClosingFile(Option<(File, DropGuard)>);

impl ClosingFile {
    fn poll_with<T>(
        &mut self,
        poll: impl FnOnce(Pin<&mut File>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match &mut self.0 {
            Some((file, _)) => poll(Pin::new(file)),
            None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }
}

impl Drop for ClosingFile {
    /// After a failure, the output stays open until the process exits. ssh exits as soon as it closes, which would be
    /// before the reason is printed.
    fn drop(&mut self) {
        std::mem::forget(self.0.take().map(|(file, _)| file));
    }
}

impl AsyncWrite for ClosingFile {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_with(|file| file.poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_with(|file| file.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.0.is_some() {
            ready!(self.poll_with(|file| file.poll_flush(cx)))?;
        }
        if let Some((file, _)) = self.0.take() {
            stdio::close_output(file);
        }
        Poll::Ready(Ok(()))
    }
}
