//! Clocks that are ahead for a while, and are then corrected.

use std::time::Duration;

use mesh_harness::Result;
use mesh_harness::sim::{NodeId, World, run};

use super::support::{DAY_SECS, issue, renewals, skip_hours, start_agent, start_signer};
use crate::agents::support::listed;

async fn set_clocks(world: &World, nodes: &[NodeId], days: i64) {
    for node in nodes {
        world.set_clock_off(*node, days * DAY_SECS);
    }
    world.run_for(Duration::from_secs(40)).await;
}

fn has_valid_certificate(world: &World, node: NodeId) -> Result<bool> {
    let credentials = world.bound(node)?.credentials();
    Ok((credentials.not_before()..=credentials.not_after()).contains(&world.unix_time()))
}

#[test]
fn nodes_return_to_their_former_certificates_until_their_next_renewal() -> Result {
    run(
        "nodes_return_to_their_former_certificates_until_their_next_renewal",
        async |world| {
            let proxy = world.start_proxies(1).await?[0];
            let signer = start_signer(world).await?;
            let agent = start_agent(world, issue(world, "a1", 30)?).await?;
            let nodes = [proxy, signer, agent];
            world
                .until("both connections", |world| {
                    world.all_hold(&[agent, signer], 1)
                })
                .await?;
            for days in [21, 42, 63, 84] {
                set_clocks(world, &nodes, days).await;
            }
            assert_eq!(renewals(&world.metrics(agent)?, "ok")?, 4.0);
            assert!(!has_valid_certificate(world, proxy)?);

            set_clocks(world, &nodes, 0).await;
            for node in nodes {
                world.reload(node)?;
                assert!(has_valid_certificate(world, node)?);
            }
            let late = start_agent(world, issue(world, "a2", 30)?).await?;
            world
                .until("a new connection", |world| world.connections(late) > 0)
                .await?;
            let problems = world.proxy(proxy)?.reporter().problems();
            let has_returned = problems
                .iter()
                .any(|problem| problem.what.contains("a former one is in use"));
            assert!(has_returned, "{problems:?}");
            assert_eq!(listed(world, proxy, "a1")?.problems, ["future_certificate"]);

            skip_hours(world, 20 * 24).await;
            world.run_for(Duration::from_secs(10)).await;
            assert_eq!(renewals(&world.metrics(agent)?, "ok")?, 5.0);
            assert!(listed(world, proxy, "a1")?.problems.is_empty());
            Ok(())
        },
    )
}
