//! Makes open streams check their rights again, but never against a mix of two configs.

use std::ops::Deref;

use mesh_io::changes::Changes;
use parking_lot::RwLock;

#[derive(Debug, Default)]
pub struct AccessChanges {
    changes: Changes,
    reloading: RwLock<()>,
}

impl Deref for AccessChanges {
    type Target = Changes;

    fn deref(&self) -> &Changes {
        &self.changes
    }
}

impl AccessChanges {
    /// Runs the steps that put a config in force, and then all checks.
    pub(crate) fn apply(&self, steps: impl FnOnce()) {
        let reloading = self.reloading.write();
        steps();
        drop(reloading);
        self.changes.notify();
    }

    /// Skips `check` during [`Self::apply`], which a change just before it may have caused on another thread.
    pub fn unless_reloading<T>(&self, check: impl FnOnce() -> T) -> Option<T> {
        let _settled = self.reloading.try_read()?;
        Some(check())
    }

    /// Like [`Changes::first_error`]. The first check is part of the admission, so it always runs.
    pub(crate) fn first_error<E>(
        &self,
        mut check: impl FnMut() -> Result<(), E>,
    ) -> impl Future<Output = E> {
        let mut is_first = true;
        self.changes
            .first_error(move || match std::mem::take(&mut is_first) {
                true => check(),
                false => self.unless_reloading(&mut check).unwrap_or(Ok(())),
            })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_check_that_was_due_waits_for_the_end_of_a_reload() {
        let (changes, result) = (AccessChanges::default(), Cell::new(Ok(())));
        let mut ended = Box::pin(changes.first_error(|| result.get()));
        assert_eq!((&mut ended).now_or_never(), None);
        changes.notify();
        changes.apply(|| {
            result.set(Err("half"));
            assert_eq!((&mut ended).now_or_never(), None);
            result.set(Err("whole"));
        });
        assert_eq!(ended.now_or_never(), Some("whole"));
    }
}
