//! Closes the quiet connections from before a redirect, so that their clients reconnect through the tap.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_io::tasks::Tasks;
use tokio::time::{Instant, sleep, timeout};

use super::diagnostics::{AddressPair, SocketActivity, SocketDiagnostics};
use super::sockets::PodSockets;

/// A connection that is never quiet in this time remains open.
const SWEEP_DURATION: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The silence after which a connection is quiet, if the application has sent the last bytes.
const SILENCE_AFTER_RESPONSE: Duration = Duration::from_millis(200);
/// The same in the second half of a sweep, because an ingress controller under steady load never pauses for long.
const SHORT_SILENCE_AFTER_RESPONSE: Duration = Duration::from_millis(10);
/// The same if the client has sent the last bytes. It may wait for a response, but idle connections of HTTP/2 look the same.
const SILENCE_AFTER_REQUEST: Duration = Duration::from_secs(5);

/// Closes the earlier connections of one port for one intercept. Dropping it stops that.
pub(super) struct Sweep {
    task: Option<Tasks>,
    failure: Arc<OnceLock<String>>,
}

impl Sweep {
    /// `port` must already be redirected.
    pub(super) fn start(tap_port: u16, port: u16) -> Self {
        let (mut task, failure) = (
            Tasks::new("closing earlier connections"),
            Arc::new(OnceLock::new()),
        );
        let reported = failure.clone();
        task.spawn(async move {
            let _ = reported.set(match timeout(SWEEP_DURATION, close_quiet(tap_port, port)).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => format!(
                    "cannot close earlier connections: {error}: reload their clients, or use a kernel with CONFIG_INET_DIAG_DESTROY"
                ),
                Err(_) => "earlier connections were never quiet, and remain open: reload their clients".into(),
            });
        });
        Self {
            task: Some(task),
            failure,
        }
    }

    pub(super) fn stop(&mut self) {
        drop(self.task.take());
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }
}

async fn close_quiet(tap_port: u16, port: u16) -> io::Result<()> {
    // The kernel's list is not atomic, so a single one may lack the tap's end of a new connection.
    let first = direct_connections(tap_port, port).await?;
    let mut remaining = direct_connections(tap_port, port).await?;
    remaining.retain(|pair| first.contains(pair));
    let kernel = SocketDiagnostics::open()?;
    let began = Instant::now();
    while !remaining.is_empty() {
        for pair in std::mem::take(&mut remaining) {
            if let Some(activity) = kernel.activity(pair)? {
                if is_quiet(&activity, began.elapsed()) {
                    kernel.reset(pair, activity.cookie)?;
                } else {
                    remaining.insert(pair);
                }
            }
            // The tap has one thread.
            tokio::task::yield_now().await;
        }
        sleep(CHECK_INTERVAL).await;
    }
    Ok(())
}

async fn direct_connections(tap_port: u16, port: u16) -> io::Result<BTreeSet<AddressPair>> {
    let mut sockets = PodSockets::read(tap_port).await?;
    Ok(sockets.direct.remove(&port).unwrap_or_default())
}

fn is_quiet(activity: &SocketActivity, sweep_age: Duration) -> bool {
    let is_silent = if activity.since_sent > activity.since_received {
        activity.since_received >= SILENCE_AFTER_REQUEST
    } else if sweep_age < SWEEP_DURATION / 2 {
        activity.since_sent >= SILENCE_AFTER_RESPONSE
    } else {
        activity.since_sent >= SHORT_SILENCE_AFTER_RESPONSE
    };
    is_silent && !activity.has_queued_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_and_recent_requests_are_not_quiet() {
        for (case, sent_ms, received_ms, has_queued_bytes, expected) in [
            ("answered", 300, 310, false, [true, true]),
            ("answered at once", 300, 300, false, [true, true]),
            ("steady requests", 20, 22, false, [false, true]),
            ("download", 4, 9000, false, [false, false]),
            ("stalled download", 8000, 9000, true, [false, false]),
            ("waiting request", 9000, 3000, false, [false, false]),
            ("idle HTTP/2", 9000, 8990, false, [true, true]),
        ] {
            let activity = SocketActivity {
                cookie: [0; 8],
                has_queued_bytes,
                since_sent: Duration::from_millis(sent_ms),
                since_received: Duration::from_millis(received_ms),
            };
            let ages = [Duration::ZERO, SWEEP_DURATION];
            assert_eq!(ages.map(|age| is_quiet(&activity, age)), expected, "{case}");
        }
    }
}
