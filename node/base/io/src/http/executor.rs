//! The tasks of HTTP connections and requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::FutureExt as _;
use futures_util::future::{AbortHandle, Abortable};
use tokio_util::future::FutureExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::log_target;
use crate::net::BoxFuture;

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static THREAD_NUMBER: usize = THREADS.fetch_add(1, Ordering::Relaxed);
}

tokio::task_local! {
    static ABORT: AbortHandle;
}

/// Lets code inside `work` end it from outside, with [`abort_handle`].
pub fn abortable<F: Future<Output = ()>>(work: F) -> impl Future<Output = ()> {
    let (handle, registration) = AbortHandle::new_pair();
    ABORT
        .scope(handle, Abortable::new(work, registration))
        .map(drop)
}

/// Returns the handle that ends the current HTTP/2 request or HTTP/1 connection. An error of the response's body
/// cannot do that, because the body is not polled while the client does not read.
pub fn abort_handle() -> Option<AbortHandle> {
    ABORT.try_with(AbortHandle::clone).ok()
}

/// Runs these tasks, so that their owner can wait for them. Cancels them when the node is cut.
#[derive(Debug, Clone)]
pub struct TrackedExecutor {
    tasks: TaskTracker,
    /// One for each thread, because each poll of a task locks its token.
    cuts: Arc<[CancellationToken]>,
}

impl TrackedExecutor {
    pub fn new(cut: CancellationToken) -> Self {
        Self {
            tasks: TaskTracker::new(),
            cuts: Arc::new([cut]),
        }
    }

    /// For tasks on so many threads.
    pub fn for_threads(threads: usize, cut: &CancellationToken) -> Self {
        Self {
            tasks: TaskTracker::new(),
            cuts: (0..threads.max(1)).map(|_| cut.child_token()).collect(),
        }
    }

    /// Waits for all tasks. No further tasks may be added.
    pub async fn join(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl<F> hyper::rt::Executor<F> for TrackedExecutor
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, task: F) {
        self.spawn(Box::pin(task));
    }
}

impl TrackedExecutor {
    /// The task is boxed, for the same reason as those of `Tasks`.
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let task = std::panic::AssertUnwindSafe(abortable(task)).catch_unwind();
        let cut = THREAD_NUMBER.with(|number| self.cuts[number % self.cuts.len()].clone());
        let task = task.with_cancellation_token_owned(cut);
        // Not an async block, for the same reason as in `Tasks::spawn_until`.
        self.tasks.spawn(task.map(|ended| {
            if let Some(Err(panic)) = ended {
                let why = panic
                    .downcast_ref::<&str>()
                    .map(|why| (*why).to_owned())
                    .or_else(|| panic.downcast_ref::<String>().cloned());
                tracing::error!(
                    target: log_target::HTTP,
                    task = "http connection",
                    error = why.as_deref().unwrap_or("unknown"),
                    "a task panicked: this is a defect of the program, please report it with this line; the node continues"
                );
            }
        }));
    }
}
