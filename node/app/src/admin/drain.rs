//! Drains that are requested over the admin API. They can be cancelled during their notice.

use std::time::Duration;

use tokio::sync::watch;

/// The state of a drain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// No drain was requested.
    #[default]
    None,
    /// A drain was requested, with this deadline, and can be cancelled.
    Requested(Option<Duration>),
    /// The node is leaving.
    Started,
}

/// Requests a drain of the node, or cancels it. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct DrainControl {
    stage: watch::Sender<Stage>,
}

/// The drain cannot be requested or cancelled in its current state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainStateError;

impl DrainControl {
    /// Creates the state of a node without a drain.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Requests a drain. `deadline` replaces the one in the config.
    ///
    /// # Errors
    /// If a drain was requested or has started already.
    pub fn request(&self, deadline: Option<Duration>) -> Result<(), DrainStateError> {
        self.change(|stage| (stage == Stage::None).then_some(Stage::Requested(deadline)))
    }

    /// Cancels a requested drain.
    ///
    /// # Errors
    /// If no drain was requested, or if it has started.
    pub fn cancel(&self) -> Result<(), DrainStateError> {
        self.change(|stage| matches!(stage, Stage::Requested(_)).then_some(Stage::None))
    }

    /// Starts the requested drain, which can then no longer be cancelled. Fails if it was cancelled before.
    pub(crate) fn begin_requested(&self) -> Result<(), DrainStateError> {
        self.change(|stage| matches!(stage, Stage::Requested(_)).then_some(Stage::Started))
    }

    /// Starts a drain, whether it was requested or not.
    pub(crate) fn begin(&self) {
        self.stage.send_replace(Stage::Started);
    }

    /// Completes when a drain is requested, and returns its deadline.
    pub(crate) async fn requested(&self) -> Option<Duration> {
        let mut stage = self.stage.subscribe();
        loop {
            if let Stage::Requested(deadline) = *stage.borrow_and_update() {
                return deadline;
            }
            // Cannot fail: `self` has the sender.
            let _ = stage.changed().await;
        }
    }

    /// Completes when the requested drain is cancelled.
    pub(crate) async fn cancelled(&self) {
        let mut stage = self.stage.subscribe();
        let _ = stage.wait_for(|stage| *stage == Stage::None).await;
    }

    fn change(&self, next: impl FnOnce(Stage) -> Option<Stage>) -> Result<(), DrainStateError> {
        let changed = self.stage.send_if_modified(|stage| match next(*stage) {
            Some(next) => {
                *stage = next;
                true
            }
            None => false,
        });
        if changed {
            Ok(())
        } else {
            Err(DrainStateError)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_drain_can_be_cancelled_until_it_starts() {
        let drain = DrainControl::new();
        assert_eq!(drain.cancel(), Err(DrainStateError));
        assert_eq!(drain.request(Some(Duration::from_secs(3))), Ok(()));
        assert_eq!(drain.requested().await, Some(Duration::from_secs(3)));
        assert_eq!(drain.request(None), Err(DrainStateError));
        assert_eq!(drain.cancel(), Ok(()));
        drain.cancelled().await;
        assert_eq!(drain.begin_requested(), Err(DrainStateError));
        assert_eq!(drain.request(None), Ok(()));
        assert_eq!(drain.begin_requested(), Ok(()));
        assert_eq!(drain.cancel(), Err(DrainStateError));
        assert_eq!(drain.request(None), Err(DrainStateError));
    }
}
