//! [An operator's week](mesh_harness::week) in virtual time. `MESH_SIM_SEED=1-500` runs as many weeks as full depth.

mod hosts;
mod returns;

use mesh_harness::sim::{run_seeded, seeds_up_to};
use mesh_harness::week::files::Files;
use mesh_harness::{Result, depth, week};

use self::hosts::Hosts;

const STEPS: usize = 16;

fn run_weeks(name: &str, follows: bool) -> Result {
    seeds_up_to(depth(2, 500))?.try_for_each(|seed| {
        let files = Files::new()?;
        run_seeded(name, seed, async |world| {
            let pki = world.pki().clone();
            let running = week::first_proxies(seed);
            let mut hosts = Hosts::start_first(world, &files, follows, running).await?;
            week::run(&mut hosts, &files, pki.authority(), seed, follows, STEPS).await
        })
    })
}

#[test]
fn weeks_with_copied_files() -> Result {
    run_weeks("weeks_with_copied_files", false)
}

#[test]
fn weeks_with_follow() -> Result {
    run_weeks("weeks_with_follow", true)
}
