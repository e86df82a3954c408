//! Runs a scenario in virtual time. If it fails, prints the command that repeats it.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use anyhow::Context as _;

use super::world::World;
use crate::Result;

/// The variable with the seed for all scenarios of this process, in decimal or as `0x…`.
const SEED_VARIABLE: &str = "MESH_SIM_SEED";

/// The variable with the log filter for the nodes. By default, they log nothing.
const LOG_VARIABLE: &str = "MESH_SIM_LOG";

/// Runs a scenario in virtual time, on a new thread with its own runtime. `name` is the name of the test. The variable
/// `MESH_SIM_SEED` replaces `seed`.
///
/// # Errors
/// Those of the scenario, after the command that repeats it was printed.
///
/// # Panics
/// If the scenario panics.
pub fn run<T, F>(name: &str, seed: u64, scenario: F) -> Result<T>
where
    T: Send,
    F: AsyncFnOnce(&mut World) -> Result<T> + Send,
{
    if let Ok(filter) = std::env::var(LOG_VARIABLE) {
        // This fails if another scenario has already set a subscriber.
        let _ = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .without_time()
            .with_test_writer()
            .try_init();
    }
    let seed = match std::env::var(SEED_VARIABLE) {
        Ok(text) => {
            parse(&text).with_context(|| format!("{SEED_VARIABLE}={text} is not a valid seed"))?
        }
        Err(_) => seed,
    };
    run_seeded(name, seed, scenario)
}

/// As [`run`], but always with this seed.
///
/// # Errors
/// As [`run`].
///
/// # Panics
/// As [`run`].
pub fn run_seeded<T, F>(name: &str, seed: u64, scenario: F) -> Result<T>
where
    T: Send,
    F: AsyncFnOnce(&mut World) -> Result<T> + Send,
{
    // Each run needs a new thread, because buffers that a previous run left in thread-local storage would change the
    // sizes of reads.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name(name.to_owned());
        let outcome = thread
            .spawn_scoped(scope, || simulate(name, seed, scenario))?
            .join();
        outcome.unwrap_or_else(|panic| resume_unwind(panic))
    })
}

fn simulate<T>(
    name: &str,
    seed: u64,
    scenario: impl AsyncFnOnce(&mut World) -> Result<T>,
) -> Result<T> {
    crate::logs::enter_scenario(name);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()?;
    let mut report = None;
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(async {
            let mut world = World::new(seed)?;
            let outcome = catch(Box::pin(scenario(&mut world))).await;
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
async fn catch<F: Future>(future: F) -> std::thread::Result<F::Output> {
    let mut future = std::pin::pin!(future);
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
    eprintln!(
        "{report}\nthe scenario failed with the seed {seed}; to repeat it:\n  {SEED_VARIABLE}={seed} cargo test --test {suite} {name}\n({LOG_VARIABLE}=node=debug shows the logs of the nodes)"
    );
}

fn parse(text: &str) -> Option<u64> {
    match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    }
}
