//! Counts the work of a node, and holds new work when its drain requests that. `mesh_proto::drain` has the rule.

use std::sync::{Arc, Weak};

use mesh_proto::drain::{Drain, DrainInput, DrainStep, HOLD_MAX, Stop};
use mesh_proto::time::Time;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The gate through which the work of a node enters.
#[derive(Debug, Default)]
pub struct DrainGate(Mutex<Rounds>);

#[derive(Debug, Default)]
struct Rounds {
    current: Work,
    earlier: Vec<Weak<()>>,
    /// Set while new work is held. Cancelling it releases that work.
    hold: Option<CancellationToken>,
}

/// Keeps a draining node serving until it is dropped.
#[derive(Debug, Clone, Default)]
pub struct Work(Arc<()>);

impl DrainGate {
    /// Counts new work, and returns when it may begin. The caller must then check whether the node still accepts work.
    pub async fn enter(&self) -> Work {
        // Counted before the wait, so that the next round sees it even if this task has not run again by then.
        let (work, hold) = {
            let rounds = self.0.lock();
            (rounds.current.clone(), rounds.hold.clone())
        };
        if let Some(hold) = hold {
            // The limit applies if an embedding program pauses between the notice and the shutdown.
            let _ = Box::pin(tokio::time::timeout(HOLD_MAX * 2, hold.cancelled())).await;
        }
        work
    }

    /// Counts the continuation of work that has entered before, and so cannot be held.
    #[must_use]
    pub fn continued(&self) -> Work {
        let mut rounds = self.0.lock();
        if rounds.hold.is_none() {
            return rounds.current.clone();
        }
        let work = Work::default();
        rounds.earlier.push(Arc::downgrade(&work.0));
        work
    }

    /// Runs `drain`, which began at `since`, until the node must stop accepting work. The caller must then refuse work,
    /// and only after that call [`Self::release`]. It must also call that if it drops this future.
    pub async fn run(
        &self,
        drain: &Mutex<Drain>,
        since: Instant,
        has_substitute: impl Fn() -> bool,
        close_idle: impl Fn(),
    ) -> Stop {
        loop {
            let input = DrainInput {
                has_earlier_work: self.has_earlier_work(),
                has_substitute: has_substitute(),
            };
            let step = drain.lock().poll(Time::since_start(since.elapsed()), input);
            match step {
                DrainStep::Wait(until) => tokio::time::sleep_until(since + until.elapsed()).await,
                DrainStep::BeginRound { holds } => {
                    self.begin_round(holds);
                    close_idle();
                }
                DrainStep::Release => {
                    close_idle();
                    self.release();
                }
                DrainStep::Stop(how) => return how,
            }
        }
    }

    /// Whether new work is held now.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        self.0.lock().hold.is_some()
    }

    /// Lets the held work continue.
    pub fn release(&self) {
        let hold = self.0.lock().hold.take();
        if let Some(hold) = hold {
            hold.cancel();
        }
    }

    fn begin_round(&self, holds: bool) {
        let mut rounds = self.0.lock();
        let ended = std::mem::take(&mut rounds.current);
        rounds.earlier.push(Arc::downgrade(&ended.0));
        rounds.hold = holds.then(CancellationToken::new);
    }

    fn has_earlier_work(&self) -> bool {
        let mut rounds = self.0.lock();
        rounds.earlier.retain(|round| round.strong_count() > 0);
        !rounds.earlier.is_empty()
    }
}
