//! `mesh forward --stdio`: connects standard input and output to a target, for the `ProxyCommand` of
//! ssh.

mod pipes;

use std::pin::pin;
use std::time::Duration;

use mesh_core::user::{Event, Request, UserClient, UserConfig, UserStream};
use mesh_io::forward;
use tokio::signal::unix::{SignalKind, signal};

use self::pipes::take_standard_io;
use super::{Output, start_client};
use crate::cli::CliError;
use crate::cli::connection::Notice;
use crate::cli::identity::UserIdentity;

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
    let mut signals = Signals::new()?;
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
        let mut work = pin!(connect(&client, request));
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

async fn connect(client: &UserClient, request: &Request) -> Result<(), CliError> {
    let remote = format!("{}/{}", request.agent, request.target);
    let stream = client.dialer().dial_resumable(request, None).await;
    let stream =
        stream.map_err(|error| CliError::Failed(format!("cannot reach {remote}: {error}")))?;
    // Only now: ssh exits as soon as the output closes, which would be before the reason of a refusal is printed.
    let mut io = take_standard_io()?;
    let forwarded = match stream {
        UserStream::Plain(tunnel) => forward::stream(&mut io, tunnel).await.map_err(Into::into),
        resumable @ UserStream::Resumable(_) => resumable.forward(Box::new(io)).await,
    };
    forwarded
        .map_err(|error| CliError::Failed(format!("the connection to {remote} broke: {error}")))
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
