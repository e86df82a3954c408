//! One scenario for a mesh of any size: partitions, packet loss and wrong clocks, with dials from random proxies all the
//! time. `tests/explore/run --large` runs it with 50 proxies and 2,000 agents, which takes 2.3 GiB, and 13 minutes if `node`
//! is optimized (`CARGO_PROFILE_DEV_OPT_LEVEL=2`). A normal test run has a small fleet.
//!
//! | when | invariant |
//! |---|---|
//! | always | a dial reaches its agent or is refused, within 10.1 s |
//! | with 5 % loss, or wrong clocks | no proxy is considered dead |
//! | with 20 % loss | most dials reach their agent |
//! | during a partition | each side reaches its own agents |
//! | 10 s after a fault | each proxy is connected to all others |
//! | 90 s after a fault | each agent has its three connections, and keeps them; each dial reaches its agent |

mod fleet;
mod load;
mod scenario;

use mesh_harness::Result;
use mesh_harness::sim::{World, run};

use crate::large_fleet::fleet::{LoadedFleet, Size};

async fn scenario(world: &mut World, size: Size) -> Result {
    let mut fleet = LoadedFleet::start(world, size).await?;
    let result = fleet.run_phases(world).await;
    fleet.log_dials(world);
    if let Err(error) = result {
        let again = format!(
            "repeat with: tests/explore/run --large --proxies {} --agents {} --from {}",
            size.proxies,
            size.agents,
            world.seed()
        );
        return Err(error.context(again));
    }
    Ok(())
}

fn number(variable: &str, default: usize) -> Result<usize> {
    match std::env::var(variable) {
        Ok(text) => Ok(text.parse()?),
        Err(_) => Ok(default),
    }
}

/// `MESH_LARGE_PROXIES` and `MESH_LARGE_AGENTS` set the size.
#[test]
fn a_mesh_lives_through_partitions_losses_and_wrong_clocks() -> Result {
    let name = "a_mesh_lives_through_partitions_losses_and_wrong_clocks";
    run(name, async |world| {
        let size = Size {
            proxies: number("MESH_LARGE_PROXIES", world.size(4, 9))?,
            agents: number("MESH_LARGE_AGENTS", world.size(6, 60))?,
        };
        scenario(world, size).await
    })
}
