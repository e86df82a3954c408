//! The runtime on which a command runs, and the signals that end it.

use std::pin::{Pin, pin};
use std::time::Duration;

use mesh_os::signals::Stop;
use tokio::runtime::{Builder, Runtime};

use crate::terminal::error::CliError;

/// The number of task polls after which a runtime checks its sockets, even if more tasks are ready. A
/// poll of bulk traffic takes 0.1 ms or more, so that with tokio's default of 61 a small request next
/// to it would wait for hundreds of them.
const EVENT_INTERVAL: u32 = 4;

/// The number of task polls after which a runtime runs a task that another thread has woken. With tokio's default of
/// 31, the driver of QUIC would wait behind that many requests of its own thread.
const REMOTE_WAKE_INTERVAL: u32 = 2;

/// The time limit at the end for file reads and name lookups that still run.
pub(crate) const BLOCKED_GRACE: Duration = Duration::from_secs(1);

/// The requests to stop, such as SIGTERM and SIGINT.
pub(crate) struct Signals(Stop);

impl Signals {
    pub(crate) fn new() -> Result<Self, CliError> {
        Stop::listen()
            .map(Self)
            .map_err(|error| CliError::Failed(format!("cannot listen for signals: {error}")))
    }

    pub(crate) async fn next(&mut self) -> &'static str {
        self.0.next().await
    }
}

/// Runs a command other than a node.
///
/// # Errors
/// The error of the command, or [`CliError::Failed`] if the runtime cannot start.
pub(crate) fn block_on<T>(
    command: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    block_on_with_grace(pin!(command), BLOCKED_GRACE)?
}

/// Like [`block_on`]. Blocking work, such as a resolver that does not respond, gets `grace` after the end of the
/// command. The command is a trait object, because the runtime's code is compiled for each type of future.
pub(crate) fn block_on_with_grace<T>(
    command: Pin<&mut dyn Future<Output = T>>,
    grace: Duration,
) -> Result<T, CliError> {
    let runtime =
        single_threaded().map_err(|error| CliError::Failed(format!("cannot start: {error}")))?;
    let outcome = runtime.block_on(command);
    runtime.shutdown_timeout(grace);
    Ok(outcome)
}

pub(crate) fn single_threaded() -> std::io::Result<Runtime> {
    Builder::new_current_thread()
        .enable_all()
        .event_interval(EVENT_INTERVAL)
        .global_queue_interval(REMOTE_WAKE_INTERVAL)
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_ends_although_a_lookup_hangs() {
        let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
        let (start, started) = tokio::sync::oneshot::channel();
        let command = async {
            #[expect(clippy::disallowed_methods, reason = "the resolver runs like this")]
            let lookup = tokio::task::spawn_blocking(move || {
                start.send(()).unwrap();
                released.recv_timeout(Duration::from_secs(60)).is_ok()
            });
            started.await.unwrap();
            Ok([lookup])
        };
        let [lookup] = block_on(command).unwrap();
        assert!(!lookup.is_finished());
        release.send(()).unwrap();
    }
}
