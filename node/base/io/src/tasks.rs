//! A set of tasks with one owner, and optional waits.

use std::any::Any;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::task::AtomicWaker;
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::future::FutureExt as _;
use tokio_util::sync::CancellationToken;

use crate::log_target;

/// Awaits `future`, or never completes if there is none. For optional branches of `select!`.
pub fn or_pending<F: Future>(future: Option<F>) -> impl Future<Output = F::Output> {
    match future {
        Some(future) => future.left_future(),
        None => std::future::pending().right_future(),
    }
}

/// Sleeps until `deadline`, or forever if there is none.
pub fn sleep_until(deadline: Option<Instant>) -> impl Future<Output = ()> {
    or_pending(deadline.map(tokio::time::sleep_until))
}

/// Polls `event` only after it has woken the task. For rare events in a `select!` of a busy task: each poll of a
/// cancellation or a notification takes a lock that all threads share.
pub async fn when_woken<F: Future>(event: F) -> F::Output {
    let flag = Arc::new(WakeFlag {
        is_set: AtomicBool::new(true),
        task: AtomicWaker::new(),
    });
    let (mut event, waker) = (pin!(event), Waker::from(flag.clone()));
    std::future::poll_fn(|cx| {
        flag.task.register(cx.waker());
        if flag.is_set.swap(false, Ordering::AcqRel) {
            return event.as_mut().poll(&mut Context::from_waker(&waker));
        }
        Poll::Pending
    })
    .await
}

struct WakeFlag {
    is_set: AtomicBool,
    task: AtomicWaker,
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        self.task.wake();
    }
}

/// As [`tokio::task::spawn_blocking`], whose code would be compiled again for each closure.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    Blocking(spawn_erased(Box::new(|| Box::new(work()))), PhantomData)
}

#[expect(clippy::disallowed_methods, reason = "each caller gives its reason")]
fn spawn_erased(work: Box<dyn FnOnce() -> Erased + Send>) -> JoinHandle<Erased> {
    tokio::task::spawn_blocking(work)
}

/// A value that passes through code without type parameters.
pub(crate) type Erased = Box<dyn Any + Send>;

/// Returns the value in `erased`, which the caller has put there.
pub(crate) fn restore<T: 'static>(erased: Erased) -> T {
    match erased.downcast() {
        Ok(value) => *value,
        Err(_) => unreachable!("the value has another type"),
    }
}

/// The result of [`spawn_blocking`]. The work continues if this is dropped.
#[derive(Debug)]
pub struct Blocking<T>(JoinHandle<Erased>, PhantomData<fn() -> T>);

impl<T: 'static> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map_ok(restore)
    }
}

/// The tasks of one owner. Dropping the set aborts them.
///
/// The futures are boxed, because tokio's code for a task is compiled four times for each type of future.
#[derive(Debug)]
pub struct Tasks {
    what: &'static str,
    set: JoinSet<()>,
}

impl Tasks {
    /// Creates an empty set. `what` describes the tasks in the log if one panics.
    pub fn new(what: &'static str) -> Self {
        Self {
            what,
            set: JoinSet::new(),
        }
    }

    /// Starts a task on the caller's runtime.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.set.spawn(task.boxed());
    }

    /// Starts a task on the caller's runtime, and drops it when `cut` is cancelled.
    pub fn spawn_until(
        &mut self,
        cut: &CancellationToken,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        // Not an async block, because its state would contain the task twice: as a captured variable and as the
        // awaited future.
        self.spawn(
            task.with_cancellation_token_owned(cut.clone())
                .map(|_: Option<()>| ()),
        );
    }

    /// Starts a task on `runtime`.
    pub fn spawn_on(&mut self, task: impl Future<Output = ()> + Send + 'static, runtime: &Handle) {
        self.set.spawn_on(task.boxed(), runtime);
    }

    pub fn is_empty(&self) -> bool {
        self.set.is_empty()
    }

    pub fn len(&self) -> usize {
        self.set.len()
    }

    /// Joins the next task that ends; never completes while the set is empty. Owners with a loop poll this, so that
    /// ended tasks do not accumulate.
    pub async fn reap(&mut self) {
        match self.set.join_next().await {
            Some(result) => self.report(result),
            None => std::future::pending().await,
        }
    }

    /// Joins all tasks that have ended. For owners without a loop that polls [`Self::reap`].
    pub fn reap_ended(&mut self) {
        while let Some(result) = self.set.try_join_next() {
            self.report(result);
        }
    }

    /// Waits until all tasks have ended.
    pub async fn join_all(&mut self) {
        while let Some(result) = self.set.join_next().await {
            self.report(result);
        }
    }

    /// Waits at most `grace` for all tasks to end, and aborts the others. Returns the number of aborted tasks.
    pub async fn shutdown(&mut self, grace: Duration) -> usize {
        let _ = tokio::time::timeout(grace, self.join_all()).await;
        let left = self.set.len();
        self.set.abort_all();
        self.join_all().await;
        left
    }

    fn report(&self, result: Result<(), JoinError>) {
        if let Err(error) = result
            && error.is_panic()
        {
            tracing::error!(
                target: log_target::IO,
                task = self.what,
                %error,
                "a task panicked: this is a defect of the program, please report it with this line; the node continues"
            );
        }
    }
}
