//! A late packet is not a lost one. All rates and times are those of the simulator.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Link, Profile, run};

use super::distance::Path;
use super::links::{fills, fills_each, share};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

fn line() -> Link {
    Link::latency(15 * MS).limited(20_000_000, 200_000)
}

#[test]
fn late_packets_cost_little_rate() -> Result {
    fills_each(
        "late_packets_cost_little_rate",
        &[
            ("bonded", 0.85, 85),
            ("scattered", 0.85, 70),
            ("stragglers", 0.85, 45),
        ],
    )
}

/// quinn-proto itself drops a packet that 128 others have overtaken.
#[test]
fn hundreds_of_packets_may_overtake() -> Result {
    let link = Link::latency(30 * MS).limited(150_000_000, 2_000_000);
    let profile = Profile::steady("fast", link.bonded(15 * MS));
    run("hundreds_of_packets_may_overtake", async |world| {
        // The window permits twice the round trip of the second line.
        fills(world, &profile, 0.8, 180 * MS).await
    })
}

#[test]
fn a_second_line_may_join_during_a_download() -> Result {
    let profile = Profile {
        name: "joined",
        first: line(),
        then: line().bonded(10 * MS),
    };
    run("a_second_line_may_join", async |world| {
        fills(world, &profile, 0.85, 85 * MS).await
    })
}

/// The second line takes more than twice as long, so a window for the quickest packets would be too small.
#[test]
fn a_much_slower_second_line_is_filled() -> Result {
    run("a_much_slower_second_line_is_filled", async |world| {
        let mut path = Path::start(world, line()).await?;
        let slower = line().bonded(50 * MS);
        world.net().set_link(path.agent, path.proxy, slower);
        let arrived = path.download(world).await?;
        world.run_for(10 * SECOND).await;
        arrived.store(0, Ordering::Relaxed);
        let time = 5 * SECOND;
        world.run_for(time).await;
        let share = share(&line(), arrived.load(Ordering::Relaxed), time);
        ensure!(share >= 0.8, "{share:.2} of the link");
        Ok(())
    })
}

/// A lost request or response takes one more round trip, and no wait for a packet that might be late.
#[test]
fn a_loss_is_repaired_at_once_after_the_reordering_has_ended() -> Result {
    run("a_loss_is_repaired_at_once", async |world| {
        let mut path = Path::start(world, line()).await?;
        let slower = line().bonded(100 * MS);
        world.net().set_link(path.agent, path.proxy, slower);
        path.download(world).await?;
        world.run_for(3 * SECOND).await;
        let lossy = line().lossy(0.01);
        world.net().set_link(path.agent, path.proxy, lossy);
        world.run_for(15 * SECOND).await;
        let latencies = path.latencies(world, 10 * SECOND).await?;
        let [median, slow] = [50, 99].map(|part| latencies[latencies.len() * part / 100]);
        ensure!(median <= 40 * MS && slow <= 90 * MS, "{median:?}, {slow:?}");
        Ok(())
    })
}
