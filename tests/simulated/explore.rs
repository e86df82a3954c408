//! Random faults in random fleets, and the invariants of every fleet. `tests/explore/run` runs many seeds, at 0.75 s each
//! on two cores.
//!
//! A seed determines up to six proxies and twenty agents, their connection count, links, NAT and load balancer, and
//! then a dozen faults with dials between them.
//!
//! | when | invariant |
//! |---|---|
//! | always | leases in flight and dials per minute have a limit, and a dial ends within its deadline |
//! | 90 s after the last fault | each agent has its connections, and each proxy knows all others |
//! | a quiet minute later | no lease is in flight, no agent dials, and each agent can be reached through each proxy |
//! | when one more proxy dies | its agents connect to each other proxy at a limited rate |

mod faults;
mod fleet;
mod invariants;

use mesh_harness::Result;
use mesh_harness::sim::{World, run_seeded, seeds};

use crate::explore::fleet::RandomFleet;

/// Runs one random fleet through its faults and its recovery. Returns a hash of all packets.
async fn run_fleet(world: &mut World) -> Result<u64> {
    let mut fleet = RandomFleet::start(world).await?;
    let outcome = async {
        fleet.cause_faults(world).await?;
        fleet.recover(world).await
    };
    if let Err(error) = outcome.await {
        return Err(error.context(fleet.history()));
    }
    Ok(world.net().trace_hash())
}

/// Continues after a failure, so that a long run finds all seeds that fail.
#[test]
fn fleets_recover_from_random_faults() -> Result {
    let mut failed = Vec::new();
    for seed in seeds()? {
        match run_seeded("fleets_recover_from_random_faults", seed, run_fleet) {
            Ok(_) => println!("seed {seed}: ok"),
            Err(error) => {
                println!("seed {seed}: {error:#}");
                failed.push(seed);
            }
        }
    }
    anyhow::ensure!(failed.is_empty(), "these seeds failed: {failed:?}");
    Ok(())
}

#[test]
fn same_seed_repeats_the_run() -> Result {
    // With this seed, the order in which a draining proxy notifies its agents changes the run.
    const DRAIN_SEED: u64 = 7;
    for seed in seeds()?.chain([DRAIN_SEED]) {
        let trace = || run_seeded("same_seed_repeats_the_run", seed, run_fleet);
        assert_eq!(trace()?, trace()?, "seed {seed}");
    }
    Ok(())
}
