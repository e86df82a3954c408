//! Reports the state of this node to its supervisor, which is systemd or the service manager of Windows: ready,
//! reloading, stopping, progress and watchdog pings. Without a supervisor, this module does nothing.

use std::time::Duration;

use mesh_app::Runtimes;
use mesh_app::admin::Readiness;
use mesh_io::tasks::Tasks;
use mesh_os::service::{self, CHANNEL, Report};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::log_target;

/// The interval at which a starting or stopping node extends its timeout.
const PERIOD: Duration = Duration::from_secs(5);

/// The length of an extension.
const EXTENSION: Duration = Duration::from_secs(30);

/// After this time, a node that only waits for other nodes counts as started, because a restart would not
/// help: an agent without a proxy, or a superseded proxy. Other nodes have `proxy.join_deadline`.
const STARTUP_WAIT_MAX: Duration = Duration::from_secs(5);

/// The time limit for the last messages.
const FINISH_GRACE: Duration = Duration::from_secs(1);

/// The capacity of the queue; a node never has more messages waiting.
const CHANGES_MAX: usize = 16;

/// Notifies the supervisor of this process. End it with [`Supervisor::finish`].
#[derive(Debug)]
pub(super) struct Supervisor {
    changes: mpsc::Sender<StateChange>,
    tasks: Tasks,
}

#[derive(Debug, Clone, Copy)]
enum StateChange {
    Reloading,
    Reloaded,
    Stopping,
}

impl Supervisor {
    /// Starts the notifications for a node that has started.
    pub(super) fn start(readiness: Readiness, runtimes: &Runtimes) -> Self {
        let (changes, received) = mpsc::channel(CHANGES_MAX);
        let mut tasks = Tasks::new("supervisor");
        let connection = {
            let _entered = runtimes.admin.enter();
            service::Notifier::connect()
        };
        match connection {
            Some(Ok(connection)) => {
                let notifier = Notifier {
                    watchdog: connection.watchdog(),
                    connection,
                    changes: received,
                    readiness,
                    shards: runtimes.shards.clone(),
                    started: Instant::now(),
                    is_ready: false,
                    stopping: false,
                };
                tasks.spawn_on(notifier.run(), &runtimes.admin);
            }
            Some(Err(error)) => tracing::warn!(
                target: log_target::CLI,
                %error,
                "cannot connect to {CHANNEL}: the supervisor receives no notifications"
            ),
            None => {}
        }
        Self { changes, tasks }
    }

    /// Reports that the config is being reloaded, until the result is dropped.
    pub(super) fn reloading(&self) -> Reloading<'_> {
        self.send(StateChange::Reloading);
        Reloading(self)
    }

    /// Reports that the node has started to shut down.
    pub(super) fn stopping(&self) {
        self.send(StateChange::Stopping);
    }

    fn send(&self, change: StateChange) {
        // The queue is full if the supervisor does not read the socket, and closed if there is no
        // socket.
        let _ = self.changes.try_send(change);
    }

    /// Ends the notifications.
    pub(super) async fn finish(self) {
        let Self { changes, mut tasks } = self;
        drop(changes);
        tasks.shutdown(FINISH_GRACE).await;
    }
}

/// See [`Supervisor::reloading`].
#[derive(Debug)]
pub(super) struct Reloading<'s>(&'s Supervisor);

impl Drop for Reloading<'_> {
    fn drop(&mut self) {
        self.0.send(StateChange::Reloaded);
    }
}

struct Notifier {
    connection: service::Notifier,
    changes: mpsc::Receiver<StateChange>,
    readiness: Readiness,
    shards: Vec<Handle>,
    /// The watchdog timeout, after which the supervisor kills the process.
    watchdog: Option<Duration>,
    started: Instant,
    is_ready: bool,
    stopping: bool,
}

impl Notifier {
    async fn run(mut self) {
        let period = self
            .watchdog
            .map_or(PERIOD, |timeout| PERIOD.min(timeout / 3));
        // An interval of zero would panic, and timeouts of microseconds are not realistic.
        let mut ticks = interval_at(Instant::now(), period.max(Duration::from_millis(1)));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.notify_state().await;
        loop {
            tokio::select! {
                biased;
                change = self.changes.recv() => match change {
                    Some(change) => self.notify_change(change).await,
                    None => return,
                },
                () = self.readiness.changed() => self.notify_state().await,
                _ = ticks.tick(), if self.watchdog.is_some() || !self.is_ready || self.stopping => self.tick().await,
            }
        }
    }

    async fn notify_change(&mut self, change: StateChange) {
        match change {
            StateChange::Reloading if self.is_ready => self.notify(&[Report::Reloading]).await,
            StateChange::Reloaded if self.is_ready => self.notify(&[Report::Ready]).await,
            // A node that is not ready yet has no reload to report: it becomes ready with its
            // current config.
            StateChange::Reloading | StateChange::Reloaded => {}
            StateChange::Stopping => {
                self.stopping = true;
                self.notify(&[Report::Stopping]).await;
            }
        }
    }

    /// Pings the watchdog, and extends the time for starting or stopping.
    async fn tick(&mut self) {
        // A stuck shard never completes this, so the watchdog pings stop.
        run_on_each(&self.shards).await;
        if self.watchdog.is_some() {
            self.notify(&[Report::Alive]).await;
        }
        if !self.is_ready || self.stopping {
            self.notify(&[Report::Progress(EXTENSION)]).await;
        }
        if !self.is_ready {
            self.notify_state().await;
        }
    }

    /// Reports the result of `/readyz`, and once that the node has started.
    async fn notify_state(&mut self) {
        let state = self.readiness.check();
        let (Ok(status) | Err(status)) = state;
        let status = Report::Status(status.trim_end());
        let has_waited = self.started.elapsed() >= STARTUP_WAIT_MAX;
        if !self.is_ready
            && (state.is_ok() || has_waited && self.readiness.depends_on_other_nodes())
        {
            self.is_ready = true;
            self.notify(&[Report::Ready, status]).await;
        } else {
            self.notify(&[status]).await;
        }
    }

    async fn notify(&self, reports: &[Report<'_>]) {
        if let Err(error) = self.connection.send(reports).await {
            tracing::warn!(target: log_target::CLI, %error, "cannot write to {CHANNEL}");
        }
    }
}

/// Waits until every runtime has run a new task.
async fn run_on_each(shards: &[Handle]) {
    let mut probes = JoinSet::new();
    for shard in shards {
        probes.spawn_on(async {}, shard);
    }
    while probes.join_next().await.is_some() {}
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::runtime::Builder;
    use tokio::time::{sleep, timeout};

    use super::run_on_each;

    /// One stuck shard is enough to stop the watchdog pings; they continue when it does.
    #[test]
    fn run_on_each_waits_for_a_stuck_shard() {
        let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
        let (own, stuck) = (runtime(), runtime());
        let shards = [own.handle().clone(), stuck.handle().clone()];
        own.block_on(run_on_each(&shards[..1]));
        let mut probes = Box::pin(run_on_each(&shards));
        own.block_on(async { timeout(Duration::from_millis(50), &mut probes).await })
            .unwrap_err();
        // `block_on` runs the spawned task before the sleep ends.
        stuck.block_on(async { sleep(Duration::from_millis(1)).await });
        own.block_on(probes);
    }
}
