//! `mesh forward --stdio`: connects standard input and output to a target, for the `ProxyCommand` of
//! ssh.

use std::fs::File as StdFile;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::fs::File;
use tokio::io::{AsyncWrite, Join};
use tokio::signal::unix::{SignalKind, signal};

use super::{Output, start_client};
use crate::cli::CliError;
use crate::cli::connection::Notice;
use crate::cli::identity::UserIdentity;
use crate::io::forward;
use crate::io::net::Socket;
use crate::user::{Event, Request, UserClient, UserConfig, UserStream};

/// The time limit for closing the connection after a signal: ssh sends one as soon as it has closed its
/// side.
const GRACE: Duration = Duration::from_secs(1);

/// Copies standard input to the target, and its answer to standard output. Each direction can end
/// first.
///
/// # Errors
/// If the target cannot be reached, or the connection fails.
pub(super) async fn run(
    config: UserConfig,
    resume: Option<Duration>,
    identity: &UserIdentity,
    request: &Request,
    output: &Output,
) -> Result<(), CliError> {
    let (input, mut signals) = (take_standard_io()?, Signals::new()?);
    let printer = output.printer();
    let client = start_client(config, resume, move |notice| {
        // Without errors, only ssh writes to the terminal.
        if !matches!(
            notice,
            Notice::Event(Event::Connected { .. }, _) | Notice::Replaced { .. }
        ) {
            printer.notice(notice);
        }
    })?;
    let renewal = identity.renew(client.dialer());
    let outcome = {
        let mut work = pin!(connect(&client, request, input));
        tokio::select! {
            outcome = &mut work => outcome,
            () = signals.next() => {
                // The process that sent the signal does not need the result.
                let _ = tokio::time::timeout(GRACE, work).await;
                Ok(())
            }
        }
    };
    renewal.finish().await;
    client.shutdown().await;
    outcome
}

async fn connect(
    client: &UserClient,
    request: &Request,
    (reader, writer): (File, ClosingFile),
) -> Result<(), CliError> {
    let remote = format!("{}/{}", request.agent, request.target);
    let stream = client.dialer().dial_resumable(request, None).await;
    let stream =
        stream.map_err(|error| CliError::Failed(format!("cannot reach {remote}: {error}")))?;
    let mut io = tokio::io::join(reader, writer);
    let forwarded = match stream {
        UserStream::Plain(tunnel) => forward::stream(&mut io, tunnel).await.map_err(Into::into),
        resumable @ UserStream::Resumable(_) => resumable.forward(Box::new(io)).await,
    };
    forwarded
        .map_err(|error| CliError::Failed(format!("the connection to {remote} broke: {error}")))
}

/// Pipes have no reset, so that only the exit code shows a failure.
impl Socket for Join<File, ClosingFile> {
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
fn take_standard_io() -> Result<(File, ClosingFile), CliError> {
    let take = || {
        let input = io::stdin().as_fd().try_clone_to_owned()?;
        let output = io::stdout().as_fd().try_clone_to_owned()?;
        nix::unistd::dup2_stdout(StdFile::options().write(true).open("/dev/null")?)?;
        io::Result::Ok((input, output))
    };
    let file = |descriptor: OwnedFd| File::from_std(StdFile::from(descriptor));
    let (input, output) = take().map_err(|error| {
        CliError::Failed(format!("cannot use standard input and output: {error}"))
    })?;
    Ok((file(input), ClosingFile(Some(file(output)))))
}

/// A file that is closed on shutdown, because that is the only way to end a pipe.
#[derive(Debug)]
struct ClosingFile(Option<File>);

impl ClosingFile {
    fn poll_with<T>(
        &mut self,
        poll: impl FnOnce(Pin<&mut File>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match &mut self.0 {
            Some(file) => poll(Pin::new(file)),
            None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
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
            self.0 = None;
        }
        Poll::Ready(Ok(()))
    }
}

/// The signals that end the command: ssh sends SIGHUP.
struct Signals([tokio::signal::unix::Signal; 3]);

impl Signals {
    fn new() -> Result<Self, CliError> {
        let listen = |kind| {
            signal(kind)
                .map_err(|error| CliError::Failed(format!("cannot listen for signals: {error}")))
        };
        Ok(Self([
            listen(SignalKind::hangup())?,
            listen(SignalKind::interrupt())?,
            listen(SignalKind::terminate())?,
        ]))
    }

    async fn next(&mut self) {
        let Self([hangup, interrupt, terminate]) = self;
        tokio::select! {
            _ = hangup.recv() => {}
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
}
