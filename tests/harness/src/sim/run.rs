//! Runs a scenario in virtual time. If it fails, prints the command that repeats it.

use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;

use super::world::World;
use crate::{Result, depth};

/// The variable with the seeds for all scenarios of this process: one, such as `7`, or a range, such as `1-100`.
const SEED_VARIABLE: &str = "MESH_SIM_SEED";

/// The variable with the log filter for the nodes. By default, they log nothing.
const LOG_VARIABLE: &str = "MESH_SIM_LOG";

/// A scenario without its type, so that a test executable does not compile the runtime for each one.
type Scenario<'a, T> = dyn Fn(World) -> LocalBoxFuture<'a, Outcome<T>> + Sync + 'a;

/// The world after a scenario, and the scenario's result or panic.
type Outcome<T> = (World, std::thread::Result<Result<T>>);

/// Returns the seeds of each scenario: 1, at full depth 1 to 10, or those of `MESH_SIM_SEED`.
///
/// # Errors
/// If the variable is neither a seed nor a range of seeds.
pub fn seeds() -> Result<RangeInclusive<u64>> {
    seeds_up_to(depth(1, 10))
}

/// Returns the seeds from 1 to `last`, or those of `MESH_SIM_SEED`.
///
/// # Errors
/// As [`seeds`].
pub fn seeds_up_to(last: u64) -> Result<RangeInclusive<u64>> {
    match std::env::var(SEED_VARIABLE) {
        Ok(text) => parse(&text).with_context(|| {
            format!(
                "{SEED_VARIABLE}={text} is neither a seed, such as 7, nor a range, such as 1-100"
            )
        }),
        Err(_) => Ok(1..=last),
    }
}

/// Runs a scenario in virtual time, once with each of the [`seeds`]. `name` is the name of the test.
///
/// # Errors
/// The first one of the scenario, after the command that repeats it was printed.
///
/// # Panics
/// If the scenario panics.
pub fn run(name: &str, scenario: impl AsyncFn(&mut World) -> Result + Sync) -> Result {
    for seed in seeds()? {
        run_seeded(name, seed, &scenario)?;
    }
    Ok(())
}

/// Runs a scenario once, for a test that compares or prints the results of runs. Take `seed` from [`seeds`].
///
/// # Errors
/// As [`run`].
///
/// # Panics
/// As [`run`].
pub fn run_seeded<T: Send>(
    name: &str,
    seed: u64,
    scenario: impl AsyncFn(&mut World) -> Result<T> + Sync,
) -> Result<T> {
    let scenario = &scenario;
    on_new_thread(name, seed, &|mut world| {
        Box::pin(async move {
            let outcome = catch(Box::pin(scenario(&mut world))).await;
            (world, outcome)
        })
    })
}

/// Each run needs a new thread, because buffers that a previous run left in thread-local storage would change the
/// sizes of reads.
fn on_new_thread<T: Send>(name: &str, seed: u64, scenario: &Scenario<'_, T>) -> Result<T> {
    if let Ok(filter) = std::env::var(LOG_VARIABLE) {
        // This fails if another scenario has already set a subscriber.
        let _ = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .without_time()
            .with_test_writer()
            .try_init();
    }
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name(format!("{name}, seed {seed}"));
        let outcome = thread
            .spawn_scoped(scope, || simulate(name, seed, scenario))?
            .join();
        outcome.unwrap_or_else(|panic| resume_unwind(panic))
    })
}

fn simulate<T>(name: &str, seed: u64, scenario: &Scenario<'_, T>) -> Result<T> {
    crate::logs::enter_scenario();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()?;
    let mut report = None;
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(async {
            let (world, outcome) = scenario(World::new(seed)?).await;
            if !matches!(outcome, Ok(Ok(_))) {
                report = Some(world.report());
            }
            world.end().await;
            outcome.unwrap_or_else(|panic| resume_unwind(panic))
        })
    }));
    if !matches!(outcome, Ok(Ok(_))) {
        print_failure(name, seed, report.as_deref().unwrap_or(""));
    }
    outcome.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Runs a future, and returns its panic as an error.
async fn catch<T>(mut future: LocalBoxFuture<'_, T>) -> std::thread::Result<T> {
    std::future::poll_fn(
        |cx| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))) {
            Ok(polled) => polled.map(Ok),
            Err(panic) => std::task::Poll::Ready(Err(panic)),
        },
    )
    .await
}

#[expect(clippy::print_stderr, reason = "the report of a failed test")]
fn print_failure(name: &str, seed: u64, report: &str) {
    let suite = crate::suite();
    let depth = depth("", "MESH_TEST_DEPTH=full ");
    eprintln!(
        "{report}\nthe scenario failed with the seed {seed}; to repeat it:\n  {depth}{SEED_VARIABLE}={seed} cargo test --test {suite} {name}\n({LOG_VARIABLE}=node=debug shows the logs of the nodes)"
    );
}

fn parse(text: &str) -> Option<RangeInclusive<u64>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let seeds = first.parse().ok()?..=last.parse().ok()?;
    // Without a seed, every scenario would pass.
    (!seeds.is_empty()).then_some(seeds)
}
