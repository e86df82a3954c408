//! A value that can be replaced while it is in use, such as the config.

use std::sync::Arc;

use arc_swap::ArcSwap;

use crate::changes::{Changes, Watcher};

/// A replaceable value. Readers keep the version that they loaded until they load again.
#[derive(Debug)]
pub struct Live<T> {
    now: ArcSwap<T>,
    changes: Changes,
}

impl<T> Live<T> {
    pub fn new(value: T) -> Self {
        Self {
            now: ArcSwap::from_pointee(value),
            changes: Changes::default(),
        }
    }

    /// Returns the current value.
    pub fn now(&self) -> Arc<T> {
        self.now.load_full()
    }

    /// Replaces the value, notifies the watchers, and returns the previous value.
    pub fn replace(&self, value: T) -> Arc<T> {
        let before = self.now.swap(Arc::new(value));
        self.changes.notify();
        before
    }

    /// Replaces the value with an edited copy. `edit` runs again if another thread has replaced it meanwhile.
    pub fn edit(&self, edit: impl Fn(&mut T))
    where
        T: Clone,
    {
        self.now.rcu(|now| {
            let mut value = T::clone(now);
            edit(&mut value);
            value
        });
        self.changes.notify();
    }

    /// Returns the number of replacements so far.
    pub fn version(&self) -> u64 {
        self.changes.version()
    }

    /// Runs `check` now and after each replacement: see [`Changes::first_error`].
    pub fn first_error<E>(&self, check: impl FnMut() -> Result<(), E>) -> impl Future<Output = E> {
        self.changes.first_error(check)
    }

    /// Returns a watcher of later replacements.
    pub fn changes(&self) -> Watcher {
        self.changes.watch()
    }
}
