//! Runs the rounds in which a node asks its hooks again about all that is open.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_io::changes::Changes;
use mesh_proto::backoff::Backoff;
use tokio::sync::watch;

/// How long a hook may take to decide about an agent, or again about an open stream.
pub const DECISION_TIMEOUT: Duration = Duration::from_secs(5);

/// The most calls of hooks that a round makes at once, so that it does not overload the program's database.
const CALLS_MAX: usize = 32;

/// The waits before a round is repeated, while a hook cannot decide.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

/// The requests for rounds, and their results.
///
/// A task of the node runs the rounds, so that one is completed even if its requester goes away. One round serves all
/// requests from before its start.
#[derive(Debug, Default)]
pub struct Rounds {
    requests: Changes,
    last: watch::Sender<RoundResult>,
}

#[derive(Debug, Clone, Copy, Default)]
struct RoundResult {
    /// The number of requests before the round began.
    requests: u64,
    undecided: usize,
}

impl Rounds {
    /// Requests a round.
    pub fn start(&self) {
        self.requests.notify();
    }

    /// Requests a round, and waits for its end. It never completes unless [`Self::run`] is polled.
    ///
    /// # Errors
    /// If a hook could not decide. The round is then repeated.
    pub async fn request(&self) -> Result<(), String> {
        self.start();
        let request = self.requests.version();
        let mut results = self.last.subscribe();
        let result = results.wait_for(|result| result.requests >= request).await;
        match result.map_or(0, |result| result.undecided) {
            0 => Ok(()),
            count => Err(format!("{count} calls of its hooks have failed")),
        }
    }

    /// Runs `round` after each request. It returns the number of calls that were undecided. Never completes.
    pub async fn run<F: Future<Output = usize>>(&self, round: impl Fn() -> F) {
        let mut changes = self.requests.watch();
        let mut backoff = RETRY_BACKOFF;
        loop {
            let last = *self.last.borrow();
            changes.mark_unchanged();
            if last.requests == self.requests.version() {
                if last.undecided == 0 {
                    backoff.reset();
                    changes.changed().await;
                } else {
                    let _ = tokio::time::timeout(backoff.next_delay(), changes.changed()).await;
                }
            }
            let requests = self.requests.version();
            let is_repetition = requests == last.requests;
            let undecided = tokio::select! {
                biased;
                // A repetition has no caller, so a new request can cancel it.
                () = changes.changed(), if is_repetition => continue,
                undecided = round() => undecided,
            };
            self.last.send_replace(RoundResult {
                requests,
                undecided,
            });
        }
    }
}

/// Runs `decide` for each item, several at once. Returns how often it has returned `false`.
pub async fn count_undecided<T, F: Future<Output = bool>>(
    items: Vec<T>,
    decide: impl FnMut(T) -> F,
) -> usize {
    let mut decisions = stream::iter(items).map(decide).buffer_unordered(CALLS_MAX);
    let mut undecided = 0;
    while let Some(is_decided) = decisions.next().await {
        undecided += usize::from(!is_decided);
        // A hook that never waits would otherwise stall the thread for the whole round.
        tokio::task::coop::consume_budget().await;
    }
    undecided
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_round_is_repeated_until_all_is_decided() {
        let rounds = Rounds::default();
        let count = Cell::new(0);
        let round = async || {
            count.set(count.get() + 1);
            usize::from(count.get() < 3)
        };
        let requester = async {
            let (first, second) = tokio::join!(rounds.request(), rounds.request());
            assert!(first.is_err() && second.is_err());
            assert_eq!(count.get(), 1);
            tokio::time::sleep(Duration::from_secs(3600)).await;
            assert_eq!(count.get(), 3);
            assert_eq!(rounds.request().await, Ok(()));
        };
        tokio::select! {
            biased;
            () = requester => {}
            () = rounds.run(round) => unreachable!(),
        }
    }
}
