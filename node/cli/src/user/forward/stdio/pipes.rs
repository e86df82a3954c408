//! Standard input and output as one socket.

use std::fmt;
use std::fs::File;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use mesh_io::net::Socket;
use mesh_os::stdio::{self, AsyncInput, AsyncOutput};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::caller::{PipeEvents, SSH_VERSION};
use crate::terminal::error::CliError;

/// Pipes have no reset, so that only the exit code shows a failure.
pub(super) struct Pipes {
    input: AsyncInput,
    /// `None` after the shutdown, because closing is the only way to end a pipe.
    output: Option<OpenOutput>,
    /// The output has failed. The input then fails too, because it may never end.
    has_failed: bool,
    /// `None` after the first read.
    is_ssh: Option<CancellationToken>,
    input_ended: CancellationToken,
}

struct OpenOutput {
    /// Writes to `file`.
    writer: AsyncOutput,
    file: File,
    _closed: DropGuard,
}

/// Takes standard input and output away from the rest of the process, so that the reader notices when
/// the output is closed.
pub(super) fn take_standard_io(events: PipeEvents) -> Result<Pipes, CliError> {
    let take = || Pipes::new(&stdio::stdin()?, stdio::take_stdout()?, events);
    take()
        .map_err(|error| CliError::Failed(format!("cannot use standard input and output: {error}")))
}

impl Pipes {
    fn new(input: &File, output: File, events: PipeEvents) -> io::Result<Self> {
        Ok(Self {
            input: stdio::async_input(input)?,
            output: Some(OpenOutput {
                writer: stdio::async_output(&output)?,
                file: output,
                _closed: events.output_closed.drop_guard(),
            }),
            has_failed: false,
            is_ssh: Some(events.is_ssh),
            input_ended: events.input_ended,
        })
    }

    fn poll_output<T>(
        &mut self,
        poll: impl FnOnce(Pin<&mut AsyncOutput>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let result = match &mut self.output {
            Some(output) => ready!(poll(Pin::new(&mut output.writer))),
            None => Err(io::ErrorKind::BrokenPipe.into()),
        };
        self.has_failed |= result.is_err();
        Poll::Ready(result)
    }
}

impl Drop for Pipes {
    /// After a failure, the output stays open until the process exits. ssh exits as soon as it closes, which would be
    /// before the reason is printed.
    fn drop(&mut self) {
        std::mem::forget(self.output.take().map(|output| output.file));
    }
}

impl fmt::Debug for Pipes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Pipes").finish_non_exhaustive()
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
        ready!(Pin::new(&mut self.input).poll_read(cx, buffer))?;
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

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_output(|io| io.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(|io| io.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.output.is_some() {
            ready!(self.poll_output(|io| io.poll_flush(cx)))?;
        }
        if let Some(output) = self.output.take() {
            stdio::close_output(output.file);
        }
        Poll::Ready(Ok(()))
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

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn several_packets_take_one_write() {
        let input = tempfile::tempfile().unwrap();
        let output = tempfile::NamedTempFile::new().unwrap();
        let events = PipeEvents::default();
        let mut pipes = Pipes::new(&input, output.reopen().unwrap(), events).unwrap();
        let slices = [b"head", b"body"].map(|slice| IoSlice::new(slice));
        assert_eq!(pipes.write_vectored(&slices).await.unwrap(), 8);
        pipes.shutdown().await.unwrap();
        assert_eq!(std::fs::read(output.path()).unwrap(), b"headbody");
    }
}
