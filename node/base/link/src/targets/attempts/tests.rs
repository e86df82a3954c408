use std::cell::Cell;
use std::future::{pending, ready};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::*;

const MS: Duration = Duration::from_millis(1);

type Outcome = Result<(), &'static str>;

fn address(port: u16) -> SocketAddr {
    ([192, 0, 2, 1], port).into()
}

/// Starts `count` dials at once. Returns the outcome and the duration of each.
async fn burst<F: Future<Output = Outcome>>(
    limits: &AttemptLimits,
    port: u16,
    count: usize,
    attempt: impl Fn() -> F,
) -> Vec<(Outcome, Duration)> {
    let (began, attempt) = (Instant::now(), &attempt);
    let dial = |_| async move {
        let outcome = limits.connect(address(port), attempt).await;
        (outcome, began.elapsed())
    };
    join_all((0..count).map(dial)).await
}

/// Returns when the last dial of a burst has connected.
#[track_caller]
fn slowest(dials: &[(Outcome, Duration)]) -> Duration {
    assert!(dials.iter().all(|(outcome, _)| outcome.is_ok()));
    dials.iter().map(|(_, took)| *took).max().unwrap()
}

async fn after(delay: Duration, outcome: Outcome) -> Outcome {
    sleep(delay).await;
    outcome
}

/// A server with a listen queue of 5, which accepts a connection every 2 ms.
struct SmallServer {
    round_trip: Duration,
    empty_at: Cell<Instant>,
}

impl SmallServer {
    fn new(round_trip: Duration, stall: Duration) -> Self {
        Self {
            round_trip,
            empty_at: Cell::new(Instant::now() + stall),
        }
    }

    /// Retransmits as a kernel does.
    async fn attempt(&self) -> Outcome {
        let mut delay = 1000 * MS;
        while self.empty_at.get() >= Instant::now() + 5 * 2 * MS {
            sleep(delay).await;
            delay *= 2;
        }
        let accepted = self.empty_at.get().max(Instant::now()) + 2 * MS;
        self.empty_at.set(accepted);
        after(self.round_trip, Ok(())).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_passes_a_short_listen_queue() {
    // The kernel alone would need 20 retransmissions, with doubling delays.
    for (round_trip_ms, stall_ms, limit_ms) in [
        (0, 0, 1000),
        (2, 0, 1000),
        (20, 0, 2000),
        (0, 400, 2000),
        (0, 5000, 8000),
    ] {
        let server = SmallServer::new(round_trip_ms * MS, stall_ms * MS);
        let dials = burst(&AttemptLimits::default(), 1, 100, || server.attempt()).await;
        let took = slowest(&dials);
        assert!(took < limit_ms * MS, "{round_trip_ms} {stall_ms}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_limit_of_a_near_target_starts_low_and_grows() {
    let (began, first_round) = (Instant::now(), Cell::new(0));
    let attempt = || {
        first_round.set(first_round.get() + usize::from(began.elapsed() < MS));
        after(MS, Ok(()))
    };
    let dials = burst(&AttemptLimits::default(), 1, 1000, attempt).await;
    assert_eq!(first_round.get(), TURNS_MIN);
    assert!(slowest(&dials) < 30 * MS, "{:?}", slowest(&dials));
}

#[tokio::test(start_paused = true)]
async fn a_distant_target_gets_all_attempts_at_once() {
    for round_trip in [20 * MS, 100 * MS, 3000 * MS] {
        let limits = AttemptLimits::default();
        for wait in [NEAR, Duration::ZERO] {
            let dials = burst(&limits, 1, 500, || after(round_trip, Ok(()))).await;
            assert_eq!(slowest(&dials), round_trip + wait);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_near_target_becomes_distant_only_if_its_answers_stay_slow() {
    let (limits, began) = (AttemptLimits::default(), Instant::now());
    burst(&limits, 1, 1, || ready(Ok(()))).await;
    while began.elapsed() < 2 * FASTEST_LIFETIME {
        let is_near = began.elapsed() < FASTEST_LIFETIME;
        let dials = burst(&limits, 1, 1000, || after(20 * MS, Ok(()))).await;
        let has_waited = slowest(&dials) > 20 * MS;
        assert!(has_waited || !is_near);
        if !has_waited {
            return;
        }
        sleep(3000 * MS).await;
    }
    panic!("the dials still wait");
}

#[tokio::test(start_paused = true)]
async fn late_answers_and_errors_reach_each_dial() {
    for outcome in [Ok(()), Err("no route to host")] {
        for (has_answered, wait) in [(false, NEAR), (true, SILENCE_MAX)] {
            let limits = AttemptLimits::default();
            if has_answered {
                burst(&limits, 1, 1, || ready(Ok(()))).await;
            }
            for (got, took) in burst(&limits, 1, 500, || after(3000 * MS, outcome)).await {
                assert_eq!(got, outcome);
                assert!(took <= 3000 * MS + wait, "{took:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn late_answers_cause_no_second_connections() {
    let (limits, attempts) = (AttemptLimits::default(), Cell::new(0));
    burst(&limits, 1, 1, || ready(Ok(()))).await;
    let attempt = || {
        attempts.set(attempts.get() + 1);
        after(300 * MS, Ok(()))
    };
    burst(&limits, 1, 200, attempt).await;
    assert_eq!(attempts.get(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_failed_repetition_does_not_fail_the_dial() {
    let attempts = Cell::new(0);
    let attempt = || match attempts.replace(attempts.get() + 1) {
        0 => after(1000 * MS, Ok(())),
        _ => after(MS, Err("too many open files")),
    };
    let dials = burst(&AttemptLimits::default(), 1, 1, attempt).await;
    assert_eq!((slowest(&dials), attempts.get()), (1000 * MS, 2));
}

#[tokio::test(start_paused = true)]
async fn a_silent_target_gets_few_repetitions_and_delays_no_other() {
    let (limits, attempts) = (AttemptLimits::default(), Cell::new(0));
    burst(&limits, 1, 1, || ready(Ok(()))).await;
    let silent = burst(&limits, 1, 100, || {
        attempts.set(attempts.get() + 1);
        pending()
    });
    let (silent, other) = tokio::join!(
        biased;
        timeout(10_000 * MS, silent),
        burst(&limits, 2, 100, || ready(Ok(())))
    );
    assert!(silent.is_err());
    assert_eq!(slowest(&other), Duration::ZERO);
    assert!((101..300).contains(&attempts.get()), "{attempts:?}");
    // The cancelled dials have returned their turns.
    let target = limits.0.lock().target(address(1), Instant::now());
    assert_eq!(target.turns.available_permits(), TURNS_MIN);
}

#[tokio::test(start_paused = true)]
async fn only_targets_with_dials_outlast_the_sweeps() {
    let mut table = TargetTable::default();
    let dialled = table.target(address(0), Instant::now());
    for port in 1..10_000 {
        table.target(address(port), Instant::now());
        assert!(table.targets.len() <= ADDED_TARGETS_MAX + 1);
    }
    sleep(SWEEP_INTERVAL).await;
    assert!(Arc::ptr_eq(
        &dialled,
        &table.target(address(0), Instant::now())
    ));
    assert_eq!(table.targets.len(), 1);
}
