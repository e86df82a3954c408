//! Keeps the streams that a program has dropped after `shutdown()`, as the kernel keeps a closed TCP socket.
//!
//! Dropping a tunnel stops the direction in which its peer sends. The next node takes that for a failure of the whole
//! connection, and discards the bytes that the target has not read yet. So a finished stream *lingers*: a task keeps
//! it open until the other side ends its direction too. A drain waits for it as for any open stream.

use std::time::Duration;

use mesh_io::tasks::Tasks;
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// How long a stream lingers at most. Linux waits as long for the FIN of a closed socket's peer.
pub(super) const LINGER_MAX: Duration = Duration::from_secs(60);

const TASK_NAME: &str = "dropped stream of a program";

/// Owns the tasks of a node's lingering streams. Dropping it ends them.
///
/// Each task holds one QUIC stream, so the node's limits on streams also bound their number.
#[derive(Debug)]
pub struct LingeringStreams(Mutex<Tasks>);

impl Default for LingeringStreams {
    fn default() -> Self {
        Self(Mutex::new(Tasks::new(TASK_NAME)))
    }
}

impl LingeringStreams {
    /// Waits for the streams that linger now. They end with their connection, or after a minute.
    pub async fn join(&self) {
        let mut tasks = std::mem::replace(&mut *self.0.lock(), Tasks::new(TASK_NAME));
        // The limit also applies if the program no longer drives the runtime of a task.
        let _ = tokio::time::timeout(LINGER_MAX, tasks.join_all()).await;
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static, runtime: &Handle) {
        let mut tasks = self.0.lock();
        tasks.reap_ended();
        tasks.spawn_on(task, runtime);
    }
}
