//! Notifies watchers of changes, in the order in which they began to wait.
//!
//! tokio's `watch` wakes its receivers in a random order that cannot be seeded. This type wakes them first come,
//! first served, so that simulations are reproducible.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// Counts changes and notifies watchers.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    counter: Arc<ChangeCounter>,
}

#[derive(Debug, Default)]
struct ChangeCounter {
    version: AtomicU64,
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
    }

    /// Returns the number of changes so far.
    pub fn version(&self) -> u64 {
        self.counter.version.load(Ordering::Acquire)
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
