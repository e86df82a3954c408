//! Runs a scenario in virtual time. If it fails, prints the command that repeats it.

use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use anyhow::{Context as _, anyhow, ensure};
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
/// If the scenario fails with any seed. All seeds run, and the error names each one that has failed.
///
/// # Panics
/// If the scenario panics with the only seed.
pub fn run(name: &str, scenario: impl AsyncFn(&mut World) -> Result + Sync) -> Result {
    each_seed(seeds()?, &|seed| run_seeded(name, seed, &scenario)).map(drop)
}

/// The lower bounds for a figure that varies with the seed, such as a rate.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// For seed 1, and for the median of several seeds.
    pub usual: f64,
    /// For each seed.
    pub floor: f64,
}

impl Bounds {
    /// Checks the figures of some seeds, which are given in the order of the seeds.
    fn check(self, first_seed: u64, figures: &[f64]) -> Result {
        let mut sorted = figures.to_vec();
        sorted.sort_by(f64::total_cmp);
        let median = sorted[(sorted.len() - 1) / 2];
        let holds = sorted[0] >= self.floor
            && (first_seed != 1 || figures[0] >= self.usual)
            && (figures.len() == 1 || median >= self.usual);
        ensure!(
            holds,
            "from the seed {first_seed} on, {figures:.2?} misses {self:?}"
        );
        Ok(())
    }
}

/// As [`run`], for a scenario that returns a figure.
///
/// # Errors
/// As [`run`], or if the figures miss `bounds`.
pub fn measure(
    name: &str,
    bounds: Bounds,
    scenario: impl AsyncFn(&mut World) -> Result<f64> + Sync,
) -> Result {
    let seeds = seeds()?;
    let figures = each_seed(seeds.clone(), &|seed| run_seeded(name, seed, &scenario))?;
    bounds.check(*seeds.start(), &figures)
}

fn each_seed<T>(seeds: RangeInclusive<u64>, run: &dyn Fn(u64) -> Result<T>) -> Result<Vec<T>> {
    if seeds.start() == seeds.end() {
        return Ok(vec![run(*seeds.start())?]);
    }
    let mut results = Vec::new();
    let mut failed_seeds = Vec::new();
    let mut errors = Vec::new();
    for seed in seeds {
        // The message of a panic has been printed.
        let outcome = catch_unwind(AssertUnwindSafe(|| run(seed)));
        match outcome.unwrap_or_else(|_| Err(anyhow!("the scenario has panicked"))) {
            Ok(result) => results.push(result),
            Err(error) => {
                failed_seeds.push(seed);
                errors.push(format!("seed {seed}: {error:#}"));
            }
        }
    }
    ensure!(
        errors.is_empty(),
        "the seeds {failed_seeds:?} have failed:\n{}",
        errors.join("\n")
    );
    Ok(results)
}

/// Runs a scenario once, for a test that compares or prints the results of runs. Take `seed` from [`seeds`].
///
/// # Errors
/// That of the scenario, after the command that repeats it was printed.
///
/// # Panics
/// If the scenario panics.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failed_seed_is_named() {
        let error = each_seed(1..=5, &|seed| {
            assert_ne!(seed, 2);
            ensure!(seed != 4, "too slow");
            Ok(())
        });
        let expected =
            "the seeds [2, 4] have failed:\nseed 2: the scenario has panicked\nseed 4: too slow";
        assert_eq!(error.unwrap_err().to_string(), expected);
    }

    #[test]
    fn only_seed_1_and_the_median_must_reach_the_usual_figure() {
        let bounds = Bounds {
            usual: 10.0,
            floor: 5.0,
        };
        for (first_seed, figures, holds) in [
            (1, &[10.0][..], true),
            (1, &[9.0], false),
            (4, &[9.0], true),
            (4, &[4.0], false),
            (1, &[10.0, 5.0, 11.0], true),
            (1, &[10.0, 4.0, 11.0], false),
            (1, &[9.0, 10.0, 11.0], false),
            (1, &[10.0, 9.0, 9.0, 11.0], false),
        ] {
            assert_eq!(
                bounds.check(first_seed, figures).is_ok(),
                holds,
                "{figures:?}"
            );
        }
    }
}
