//! Notifies watchers of changes, in the order in which they began to wait.
//!
//! tokio's `watch` wakes its receivers in a random order that cannot be seeded. This type wakes them first come,
//! first served, so that simulations are reproducible.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};

use tokio::sync::Notify;

/// Counts changes and notifies watchers.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    counter: Arc<ChangeCounter>,
}

#[derive(Debug, Default)]
struct ChangeCounter {
    version: AtomicU64,
    /// The changes whose watchers have all been woken.
    delivered: AtomicU64,
    notify: Notify,
}

/// Waits for changes that it has not seen.
#[derive(Debug)]
pub struct Watcher {
    counter: Arc<ChangeCounter>,
    seen: u64,
}

impl Changes {
    /// Counts a change and wakes all watchers.
    pub fn notify(&self) {
        self.counter.version.fetch_add(1, Ordering::AcqRel);
        self.counter.notify.notify_waiters();
        self.counter.delivered.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the number of changes so far.
    pub fn version(&self) -> u64 {
        self.counter.version.load(Ordering::Acquire)
    }

    /// Runs `check` now and after each change, and completes with its first error.
    ///
    /// Busy streams poll this beside their bytes, so it allocates nothing, and takes no lock between changes.
    pub async fn first_error<E>(&self, mut check: impl FnMut() -> Result<(), E>) -> E {
        loop {
            // It receives each change after its creation, also one during the check.
            let mut notified = std::pin::pin!(self.counter.notify.notified());
            if let Err(error) = check() {
                return error;
            }
            let mut registered: Option<(u64, Waker)> = None;
            std::future::poll_fn(move |cx| {
                if let Some((delivered, waker)) = &registered
                    && *delivered == self.version()
                    && waker.will_wake(cx.waker())
                {
                    return Poll::Pending;
                }
                let delivered = self.counter.delivered.load(Ordering::Acquire);
                registered = Some((delivered, cx.waker().clone()));
                notified.as_mut().poll(cx)
            })
            .await;
        }
    }

    /// Returns a watcher of later changes.
    pub fn watch(&self) -> Watcher {
        Watcher {
            counter: self.counter.clone(),
            seen: self.counter.version.load(Ordering::Acquire),
        }
    }
}

impl Watcher {
    /// Marks all changes so far as seen.
    pub fn mark_unchanged(&mut self) {
        self.seen = self.counter.version.load(Ordering::Acquire);
    }

    /// Completes when there is an unseen change, and marks it as seen. Cancel-safe.
    pub async fn changed(&mut self) {
        loop {
            let mut notified = std::pin::pin!(self.counter.notify.notified());
            // Registers before the version is read, so that no change is missed.
            notified.as_mut().enable();
            let version = self.counter.version.load(Ordering::Acquire);
            if version != self.seen {
                self.seen = version;
                return;
            }
            notified.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_runs_for_each_change_and_wakes_its_current_task() {
        let (changes, mut checks) = (Changes::default(), 0);
        let mut error = Box::pin(changes.first_error(|| {
            checks += 1;
            match checks {
                1 => changes.notify(),
                2 => {}
                _ => return Err(checks),
            }
            Ok(())
        }));
        let mut former = std::task::Context::from_waker(Waker::noop());
        for _ in 0..3 {
            assert!(error.as_mut().poll(&mut former).is_pending());
        }
        let mut error = std::pin::pin!(crate::tasks::when_woken(error));
        assert!(error.as_mut().poll(&mut former).is_pending());
        changes.notify();
        assert_eq!(error.poll(&mut former), Poll::Ready(3));
    }

    #[tokio::test]
    async fn watchers_wake_once_and_in_order() {
        let changes = Changes::default();
        let mut watcher = changes.watch();
        changes.notify();
        changes.notify();
        watcher.changed().await;
        changes.notify();
        watcher.mark_unchanged();
        let woken = Arc::new(std::sync::Mutex::new(Vec::new()));
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..20 {
            let (mut watcher, woken) = (changes.watch(), woken.clone());
            tasks.spawn(async move {
                watcher.changed().await;
                if let Ok(mut woken) = woken.lock() {
                    woken.push(number);
                }
            });
        }
        tokio::task::yield_now().await;
        changes.notify();
        while tasks.join_next().await.is_some() {}
        let woken = woken.lock().map(|woken| woken.clone());
        assert_eq!(woken.ok(), Some((0..20).collect::<Vec<_>>()));
    }
}
