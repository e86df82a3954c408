//! `mesh forward --stdio`: connects standard input and output to a target, for the `ProxyCommand` of
//! ssh.

mod caller;
mod pipes;
pub(super) mod ssh_error;

use std::pin::pin;
use std::time::Duration;

use mesh_io::forward;
use mesh_proto::refusal::Reason;
use mesh_user::{DialError, Event, Request, UserClient, UserConfig, UserDialer, UserStream};
use tokio::sync::watch;

use self::pipes::take_standard_io;
use super::{Output, start_client};
use crate::client::connection::Notice;
use crate::client::identity::UserIdentity;
use crate::terminal::error::CliError;

/// The time limit for closing the connection after a signal, or after ssh has exited.
const GRACE: Duration = Duration::from_secs(1);

/// Copies standard input to the target, and its answer to standard output. Each direction can end
/// first.
///
/// # Errors
/// If the target cannot be reached, or the connection fails.
pub(super) async fn run(
    config: UserConfig,
    args: &super::ForwardArgs,
    identity: &UserIdentity,
    request: &Request,
    output: &Output,
) -> Result<(), CliError> {
    let signal = mesh_os::signals::ending()
        .map_err(|error| CliError::Failed(format!("cannot listen for signals: {error}")))?;
    let (set_causes, causes) = watch::channel(String::new());
    let printer = output.stderr_printer();
    let client = start_client(config, args, move |notice| {
        if let Notice::Event(Event::Unreachable { failures, .. }, _) = notice {
            let causes = failures
                .iter()
                .map(|it| format!("{}: {}", it.at, it.message));
            set_causes.send_replace(causes.collect::<Vec<_>>().join("; "));
        }
        // Without errors, only ssh writes to the terminal.
        if !matches!(
            notice,
            Notice::Event(Event::Connected { .. }, _) | Notice::Replaced { .. }
        ) {
            printer.notice(notice);
        }
    })?;
    let (printer, dialer) = (output.stderr_printer(), client.dialer());
    let mut following = identity.poll(client.dialer(), move |notice| {
        // The error of the connection reports the end of a login.
        if dialer.ended_login().is_none() {
            printer.notice(notice);
        }
    });
    let renewal = identity.renew(client.dialer());
    let outcome = {
        let mut work = pin!(connect(&client, request, args.or_service_ssh, causes));
        tokio::select! {
            outcome = &mut work => outcome,
            () = signal => {
                // The process that sent the signal does not need the result.
                let _ = tokio::time::timeout(GRACE, work).await;
                Ok(())
            }
        }
    };
    following.shutdown(Duration::ZERO).await;
    renewal.finish().await;
    client.shutdown().await;
    outcome
}

/// `causes` has the failures of the last attempt to connect to a proxy.
async fn connect(
    client: &UserClient,
    request: &Request,
    or_service_ssh: bool,
    causes: watch::Receiver<String>,
) -> Result<(), CliError> {
    let remote = format!("{}/{}", request.agent, request.target);
    let stream = dial(client, request, or_service_ssh, causes).await;
    let stream =
        stream.map_err(|error| CliError::Failed(format!("cannot reach {remote}: {error}")))?;
    let events = caller::PipeEvents::default();
    let ssh_exited = caller::follow_ssh(&events);
    // Only now, because `ssh_error` needs the output for a refusal.
    let mut io = take_standard_io(events.clone())?;
    let mut forwarded = pin!(async {
        match stream {
            UserStream::Plain(tunnel) => forward::stream(&mut io, tunnel).await.map_err(Into::into),
            resumable @ UserStream::Resumable(_) => resumable.forward(Box::new(io)).await,
        }
    });
    let result = tokio::select! {
        biased;
        () = ssh_exited => {
            // An error would appear at the user's next prompt.
            let _ = tokio::time::timeout(GRACE, forwarded).await;
            Ok(())
        }
        result = &mut forwarded => result,
    };
    result.map_err(|error| {
        let why = client.dialer().ended_login();
        let why = why.unwrap_or_else(|| error.to_string());
        CliError::Failed(format!("the connection to {remote} broke: {why}"))
    })
}

/// Grants name an sshd either by its address or as a service, and the lines of `mesh ssh-config` must work with both.
async fn dial_target(
    dialer: &UserDialer,
    request: &Request,
    or_service_ssh: bool,
) -> Result<UserStream, DialError> {
    let refusal = match dialer.dial_resumable(request, None).await {
        Err(
            error @ DialError::Refused {
                reason: Reason::NotAllowed,
                ..
            },
        ) => error,
        result => return result,
    };
    let applies = or_service_ssh && request.target.port() == Some(22);
    let Some(target) = "service:ssh".parse().ok().filter(|_| applies) else {
        return Err(refusal);
    };
    let agent = request.agent.clone();
    match dialer
        .dial_resumable(&Request { agent, target }, None)
        .await
    {
        Err(DialError::Refused {
            reason: Reason::NotAllowed | Reason::BadTarget,
            ..
        }) => Err(refusal),
        result => result,
    }
}

/// Fails at once if the user has too many connections, because ssh's own timeout would hide that reason.
async fn dial(
    client: &UserClient,
    request: &Request,
    or_service_ssh: bool,
    causes: watch::Receiver<String>,
) -> Result<UserStream, String> {
    let (dialer, mut changes) = (client.dialer(), causes.clone());
    let at_limit = changes.wait_for(|causes| !causes.is_empty() && client.has_reached_limit());
    let result = tokio::select! {
        biased;
        result = dial_target(&dialer, request, or_service_ssh) => result,
        Ok(causes) = at_limit => return Err(causes.clone()),
    };
    let causes = causes.borrow();
    result.map_err(|error| {
        if matches!(error, DialError::NoProxy { .. }) && !causes.is_empty() {
            format!("{error}: {}", *causes)
        } else {
            error.to_string()
        }
    })
}
