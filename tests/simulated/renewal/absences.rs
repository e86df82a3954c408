//! Agents that are switched off for up to a year.

use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{self, NodeId, World};
use mesh_proto::name::NodeName;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::support::{
    DAY_SECS, LIFETIMES, deny, issue, left, save, skip_hours, start_agent, start_signer_in,
};

/// The wall clocks jump by a twelfth of a year.
const MONTH_HOURS: u64 = 365 * 24 / 12;

const MONTHS: u32 = 36;

struct Device {
    node: NodeId,
    name: NodeName,
    /// The month in which it gets power again.
    returns: Option<u32>,
}

#[test]
fn three_years_of_absences_lose_and_rename_no_agent() -> Result {
    sim::run(
        "three_years_of_absences_lose_and_rename_no_agent",
        async |world| {
            let mut rng = StdRng::seed_from_u64(world.seed());
            let dir = tempfile::tempdir()?;
            std::fs::write(dir.path().join("lifetimes.toml"), LIFETIMES)?;
            let proxies = world.start_proxies(2).await?;
            start_signer_in(world, dir.path()).await?;
            let mut devices = start_devices(world).await?;
            let denied = start_agent(world, issue(world, "stolen", 400)?).await?;
            let denied_end = world.bound(denied)?.credentials().not_after();
            world.kill(denied);
            for proxy in &proxies {
                deny(world, *proxy, "agent:stolen")?;
            }
            for month in 0..MONTHS {
                // The worst time to lose power is shortly before a renewal.
                let before_hours = 23 * 24;
                skip_hours(world, before_hours).await;
                for device in &mut devices {
                    if device.returns.is_none() && rng.random_bool(0.5) {
                        save(world, device.node)?;
                        world.kill(device.node);
                        device.returns = Some(month + rng.random_range(0..=12));
                    }
                }
                skip_hours(world, MONTH_HOURS - before_hours).await;
                for device in &mut devices {
                    if device
                        .returns
                        .take_if(|it| *it == month || month == MONTHS - 1)
                        .is_some()
                    {
                        world.restart(device.node).await?;
                    }
                }
                world.restart(denied).await?;
                let is_back = |world: &World, device: &Device| {
                    world.connections(device.node) == 2
                        && left(world, device.node).is_ok_and(|secs| secs > 399 * DAY_SECS)
                };
                let running = || devices.iter().filter(|it| it.returns.is_none());
                world
                    .within(
                        Duration::from_secs(600),
                        &format!("the renewals of month {month}"),
                        |world| running().all(|device| is_back(world, device)),
                    )
                    .await?;
                for device in running() {
                    assert_eq!(
                        world.bound(device.node)?.credentials().identity().name,
                        device.name
                    );
                }
                world.run_for(Duration::from_secs(2)).await;
                ensure!(world.connections(denied) == 0, "month {month}");
                ensure!(world.bound(denied)?.credentials().not_after() == denied_end);
                world.kill(denied);
            }
            Ok(())
        },
    )
}

/// Starts agents that enrol, and as many with join files.
async fn start_devices(world: &mut World) -> Result<Vec<Device>> {
    let file = world.pki().issue_enrolment("kiosk")?;
    let half = world.size(5, 50);
    let mut nodes = world.enrol_agents(half, &file).await?;
    for number in 0..half {
        nodes.push(start_agent(world, issue(world, &format!("shop-{number}"), 400)?).await?);
    }
    let device = |node| {
        let name = world.bound(node)?.credentials().identity().name.clone();
        Ok(Device {
            node,
            name,
            returns: None,
        })
    };
    nodes.into_iter().map(device).collect()
}
