//! Limits the unanswered connection attempts for each target, and repeats those that it has dropped.
//!
//! A server with a full listen queue drops SYNs, and the last packet of handshakes that it has already answered. The
//! kernel retransmits those of a burst all at the same time, and overflows the queue again after each of its growing
//! delays. Attempts therefore take turns, and a turn ends with the answer, or when the answer is overdue.
//!
//! An answer may just be late, so a dial never abandons its first attempt, and only that attempt can fail it. For a
//! distant target, waiting for a turn would cost round trips, so only the repetitions wait.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

/// The first and the lowest limit. Python's servers have a listen queue of 5.
const TURNS_MIN: usize = 4;

/// How many answers raise the limit by one while all turns are in use. Faster growth overflows a short queue.
const ANSWERS_PER_TURN: usize = 4;

/// A target is distant if even its fastest answer takes longer. A busy node or host delays the others.
const NEAR: Duration = Duration::from_millis(5);

/// How long the fastest answer counts, because the route to a target can change.
const FASTEST_LIFETIME: Duration = Duration::from_secs(10);

/// First attempts stop waiting when a target has been silent for this long, so that each dial gets its own error.
const SILENCE_MAX: Duration = Duration::from_millis(250);

/// An answer is overdue after twice the usual time and this margin.
const OVERDUE_MARGIN: Duration = Duration::from_millis(10);

/// A longer attempt probably includes the kernel's retransmission, which follows after 1 s (RFC 6298, sections 2 and 3).
const UNAMBIGUOUS_MAX: Duration = Duration::from_millis(900);

/// When an answer is overdue while the usual time is not known.
const OVERDUE_FIRST: Duration = Duration::from_millis(250);

/// The least time until a dial repeats its first attempt. A busy host or link delays answers, and the target would then
/// get a second connection, which some servers count as an error of the client.
const REPEAT_AFTER_MIN: Duration = Duration::from_millis(400);

/// The turns at a silent target grow to this length.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The interval between two sweeps, which remove the targets that had no dial since the previous one. It
/// outlasts the pauses between a person's page loads.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// The most targets that are added between two sweeps, unless more than these have dials.
const ADDED_TARGETS_MAX: usize = 1024;

/// The connection attempts of a node, by the address of their target.
#[derive(Debug, Default)]
pub struct AttemptLimits(Mutex<TargetTable>);

impl AttemptLimits {
    /// Calls `attempt` at least once. Returns the first connection, or the error of the first attempt. The caller limits
    /// the time.
    pub(super) async fn connect<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        address: SocketAddr,
        attempt: impl Fn() -> F,
    ) -> Result<T, E> {
        let began = Instant::now();
        let target = self.0.lock().target(address, began);
        let attempt = || target.measure(attempt());
        let turn = target.first_turn(began).await;
        let (mut first, repeat_at) = (pin!(attempt()), Instant::now() + REPEAT_AFTER_MIN);
        if let Some(outcome) = target.until_overdue(turn, began, &mut first).await {
            return outcome;
        }
        let repetitions = async {
            sleep_until(repeat_at).await;
            loop {
                let turn = target.turns.acquire().await.ok();
                if let Some(outcome) = target.until_overdue(turn, began, attempt()).await {
                    return outcome.ok();
                }
            }
        };
        // Boxed, because few dials get here.
        let repetitions = Box::pin(repetitions);
        tokio::select! {
            biased;
            outcome = first => outcome,
            Some(connected) = repetitions => Ok(connected),
        }
    }
}

/// Keeps a target between its dials, because a burst can fill a listen queue with dials that do not overlap.
#[derive(Debug, Default)]
struct TargetTable {
    /// Each with the time of its latest dial.
    targets: HashMap<SocketAddr, (Arc<TargetAttempts>, Instant)>,
    swept_at: Option<Instant>,
    /// The number of targets after the latest sweep.
    swept_len: usize,
}

impl TargetTable {
    fn target(&mut self, address: SocketAddr, now: Instant) -> Arc<TargetAttempts> {
        let is_full = self.targets.len() >= self.swept_len + self.swept_len.max(ADDED_TARGETS_MAX);
        if is_full || self.swept_at.is_none_or(|at| now >= at + SWEEP_INTERVAL) {
            let keeps_recent = self.targets.len() < ADDED_TARGETS_MAX;
            self.targets.retain(|_, (target, dialled)| {
                Arc::strong_count(target) > 1 || (keeps_recent && now < *dialled + SWEEP_INTERVAL)
            });
            self.targets.shrink_to(ADDED_TARGETS_MAX);
            (self.swept_at, self.swept_len) = (Some(now), self.targets.len());
        }
        let new = || (Arc::new(TargetAttempts::new(now)), now);
        let (target, dialled) = self.targets.entry(address).or_insert_with(new);
        *dialled = now;
        target.clone()
    }
}

#[derive(Debug)]
struct TargetAttempts {
    turns: Semaphore,
    history: Mutex<AnswerHistory>,
}

#[derive(Debug)]
struct AnswerHistory {
    /// The smoothed duration of successful attempts.
    usual: Option<Duration>,
    /// The duration of the fastest recent one, and its end.
    fastest: Option<(Duration, Instant)>,
    /// The time of the latest answer, or else of the first dial.
    silent_since: Instant,
    /// The turns beyond [`TURNS_MIN`].
    added_turns: usize,
    /// The answers that count towards the next added turn.
    answers: usize,
}

impl TargetAttempts {
    fn new(now: Instant) -> Self {
        Self {
            turns: Semaphore::new(TURNS_MIN),
            history: Mutex::new(AnswerHistory {
                usual: None,
                fastest: None,
                silent_since: now,
                added_turns: 0,
                answers: 0,
            }),
        }
    }

    /// Returns `None` if the first attempt of a dial starts without a turn.
    async fn first_turn(&self, began: Instant) -> Option<SemaphorePermit<'_>> {
        let mut turn = pin!(self.turns.acquire());
        loop {
            let until = self.history.lock().wait_until(began)?;
            if until <= Instant::now() {
                return None;
            }
            if let Ok(turn) = timeout_at(until, &mut turn).await {
                return turn.ok();
            }
        }
    }

    /// Runs an attempt in its turn, and adjusts the limit. Returns `None` when the answer is overdue.
    async fn until_overdue<T, E>(
        &self,
        turn: Option<SemaphorePermit<'_>>,
        began: Instant,
        attempt: impl Future<Output = Result<T, E>>,
    ) -> Option<Result<T, E>> {
        let patience = self.history.lock().overdue_after(began);
        let outcome = timeout(patience, attempt).await.ok();
        if let Some(turn) = turn {
            let mut history = self.history.lock();
            match outcome {
                Some(Ok(_)) if self.turns.available_permits() == 0 => {
                    history.answers = (history.answers + 1) % ANSWERS_PER_TURN;
                    if history.answers == 0 {
                        history.added_turns += 1;
                        self.turns.add_permits(1);
                    }
                }
                None if history.added_turns > 0 => {
                    history.added_turns -= 1;
                    turn.forget();
                }
                Some(_) | None => {}
            }
        }
        outcome
    }

    /// Ignores failures, whose duration does not show the distance: some are local, and Windows reports refusals late.
    async fn measure<T, E>(&self, attempt: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let started = Instant::now();
        let outcome = attempt.await;
        outcome.inspect(|_| self.history.lock().answered(started))
    }
}

impl AnswerHistory {
    fn answered(&mut self, started: Instant) {
        let now = Instant::now();
        let took = now - started;
        self.silent_since = now;
        let stays =
            |(fastest, at): &(Duration, Instant)| *fastest < took && now < *at + FASTEST_LIFETIME;
        self.fastest = self.fastest.filter(stays).or(Some((took, now)));
        if took > UNAMBIGUOUS_MAX {
            return;
        }
        // It rises slowly, because a busy node notices answers late.
        self.usual = Some(match self.usual {
            Some(usual) if took > usual => usual + (took - usual) / 8,
            Some(usual) => (usual + took) / 2,
            None => took,
        });
    }

    /// Returns until when the first attempt of a dial waits for a turn, unless the target answers again.
    fn wait_until(&self, began: Instant) -> Option<Instant> {
        match self.fastest {
            None => Some(self.silent_since + NEAR),
            Some((fastest, _)) => {
                (fastest <= NEAR).then(|| self.silent_since.max(began) + SILENCE_MAX)
            }
        }
    }

    fn overdue_after(&self, began: Instant) -> Duration {
        let backoff = self.silent_since.max(began).elapsed() / 4;
        self.usual
            .map_or(OVERDUE_FIRST, |usual| usual * 2 + OVERDUE_MARGIN)
            .max(backoff.min(BACKOFF_MAX))
    }
}

#[cfg(test)]
mod tests;
