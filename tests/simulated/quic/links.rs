//! The default congestion controller on the links that agents have. All rates and times are those of the simulator.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::sim::{
    Action, Bounds, Link, Profile, Transport, World, measure, run, run_seeded,
};
use mesh_harness::{Result, depth};
use node::config::Congestion;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::AsyncReadExt as _;

use super::distance::Path;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The payload of a full packet, in bytes.
const PACKET_BYTES: f64 = 1_400.0;

fn profile(name: &str) -> Result<Profile> {
    Profile::named(name).context("no such profile")
}

/// Returns the part of `link` that `bytes` take in `time`.
pub(super) fn share(link: &Link, bytes: u64, time: Duration) -> f64 {
    let bits_per_second = link.bandwidth.map_or(0, |limit| limit.bits_per_second);
    bytes as f64 * 8.0 / time.as_secs_f64() / bits_per_second as f64
}

/// Returns the packets that queues and policers have dropped.
fn dropped(world: &World) -> u64 {
    world.net().count(Transport::Udp, Action::QueueFull)
}

/// Returns the packets that the agent has declared lost. It counts them when a stream opens.
async fn declared_lost(world: &World, path: &Path) -> Result<f64> {
    world.dial(path.proxy, path.agent, "127.0.0.1:7").await?;
    let metrics = world.metrics(path.agent)?;
    metrics.get("mesh_quic_lost_packets_total")
}

/// Checks the part of the link that a download takes, the median of small requests beside it, and the packets that are
/// dropped, or sent again for any reason.
pub(super) async fn fills(
    world: &mut World,
    profile: &Profile,
    share_min: f64,
    median_max: Duration,
) -> Result {
    let rtt = 2 * profile.then.latency;
    let mut path = Path::start(world, profile.first.clone()).await?;
    let arrived = path.download(world).await?;
    world.run_for(Profile::CHANGES_AFTER).await;
    world.net().set_default_link(profile.then.clone());
    world.run_for((3 * SECOND).max(20 * rtt)).await;
    let lost_before = declared_lost(world, &path).await?;
    let (began, dropped_before) = (world.elapsed(), dropped(world));
    arrived.store(0, Ordering::Relaxed);
    let latencies = path.latencies(world, (4 * SECOND).max(30 * rtt)).await?;
    let bytes = arrived.load(Ordering::Relaxed);
    let share = share(&profile.then, bytes, world.elapsed() - began);
    let median = latencies[latencies.len() / 2];
    let dropped = (dropped(world) - dropped_before) as f64 * PACKET_BYTES / bytes as f64;
    let lost = (declared_lost(world, &path).await? - lost_before) * PACKET_BYTES / bytes as f64;
    ensure!(
        share >= share_min && median <= median_max && dropped <= 0.13 && lost <= 0.15,
        "{share:.2} of the link, {median:?}, {dropped:.2} dropped, {lost:.2} lost: {profile:?}"
    );
    Ok(())
}

pub(super) fn fills_each(test: &str, rows: &[(&str, f64, u32)]) -> Result {
    for (name, share_min, median_millis_max) in rows {
        run(test, async |world| {
            fills(world, &profile(name)?, *share_min, *median_millis_max * MS).await
        })?;
    }
    Ok(())
}

#[test]
fn jitter_and_loss_cost_little_rate() -> Result {
    fills_each(
        "jitter_and_loss_cost_little_rate",
        &[("radio", 0.8, 140), ("wifi", 0.8, 35), ("bursts", 0.8, 65)],
    )
}

#[test]
fn jitter_that_begins_during_a_download_costs_little_rate() -> Result {
    let mut radio = profile("radio")?;
    radio.first = radio.first.batching(Duration::ZERO);
    run(
        "jitter_that_begins_during_a_download_costs_little_rate",
        async |world| fills(world, &radio, 0.8, 140 * MS).await,
    )
}

#[test]
fn the_queue_of_a_slow_line_stays_short() -> Result {
    fills_each(
        "the_queue_of_a_slow_line_stays_short",
        &[
            ("home", 0.9, 40),
            ("thin", 0.85, 220),
            ("short-queue", 0.85, 50),
        ],
    )
}

/// A probe adds 37 ms to this queue, which must be gone for most of the time.
#[test]
fn the_queue_of_a_long_line_stays_short() -> Result {
    let link = Link::latency(75 * MS).limited(30_000_000, 562_500);
    run("the_queue_of_a_long_line_stays_short", async |world| {
        fills(
            world,
            &Profile::steady("long", link.clone()),
            0.88,
            165 * MS,
        )
        .await
    })
}

#[test]
fn a_link_without_a_queue_is_not_flooded() -> Result {
    fills_each(
        "a_link_without_a_queue_is_not_flooded",
        &[("policer", 0.85, 50), ("shallow", 0.6, 60)],
    )
}

#[test]
fn the_model_follows_a_longer_route_and_a_lower_rate() -> Result {
    fills_each(
        "the_model_follows_a_longer_route_and_a_lower_rate",
        &[("rerouted", 0.8, 120), ("slowed", 0.85, 70)],
    )
}

#[test]
fn a_small_policer_is_not_flooded() -> Result {
    let profile = Profile::steady("policer", Link::latency(20 * MS).policed(5_000_000, 30_000));
    run("a_small_policer_is_not_flooded", async |world| {
        fills(world, &profile, 0.85, 50 * MS).await
    })
}

/// A mobile line whose data allowance is used up, a small contract, and a virtual machine with a limit.
#[test]
fn a_policer_that_passes_few_packets_in_a_round_trip_is_not_flooded() -> Result {
    for (latency, bits_per_second) in [
        (20 * MS, 128_000),
        (5 * MS, 1_000_000),
        (Duration::ZERO, 10_000_000),
    ] {
        let link = Link::latency(latency).policed(bits_per_second, 16_000);
        run(
            "a_policer_that_passes_few_packets_in_a_round_trip_is_not_flooded",
            async |world| {
                let mut path = Path::start(world, link.clone()).await?;
                let arrived = path.download(world).await?;
                let time = 15 * SECOND;
                world.run_for(time).await;
                let dropped_before = dropped(world);
                arrived.store(0, Ordering::Relaxed);
                world.run_for(time).await;
                let bytes = arrived.load(Ordering::Relaxed);
                let share = share(&link, bytes, time);
                let dropped =
                    (dropped(world) - dropped_before) as f64 * PACKET_BYTES / bytes as f64;
                ensure!(
                    share >= 0.85 && dropped <= 0.25,
                    "{share:.2} of the link, {dropped:.2} dropped: {link:?}"
                );
                Ok(())
            },
        )?;
    }
    Ok(())
}

/// The times cover the controller's cycle, because a fall just before a drain can make the queue look like a long route.
#[test]
fn a_deep_queue_drains_whenever_the_rate_falls() -> Result {
    let line = |bits_per_second| Link::latency(40 * MS).limited(bits_per_second, 2_000_000);
    for seconds in 2..=5 {
        run(
            "a_deep_queue_drains_whenever_the_rate_falls",
            async |world| {
                let mut path = Path::start(world, line(20_000_000)).await?;
                path.download(world).await?;
                world.run_for(seconds * SECOND).await;
                world.net().set_default_link(line(2_000_000));
                world.run_for(5 * SECOND).await;
                let slowest = path.latencies(world, 10 * SECOND).await?.pop();
                ensure!(
                    slowest.is_some_and(|time| time <= 300 * MS),
                    "after {seconds} s: {slowest:?}"
                );
                Ok(())
            },
        )?;
    }
    Ok(())
}

/// Returns the share of its line that the slower of an upload and a download gets.
async fn both_directions(world: &mut World, wide: &Link, narrow: &Link) -> Result<f64> {
    let mut path = Path::start(world, wide.clone()).await?;
    world.net().set_link(path.agent, path.proxy, narrow.clone());
    let (arrived, sink) = (path.download(world).await?, path.upload(world).await?);
    world.run_for(5 * SECOND).await;
    arrived.store(0, Ordering::Relaxed);
    let (uploaded, time) = (sink.read(), 10 * SECOND);
    world.run_for(time).await;
    let (down, up) = (arrived.load(Ordering::Relaxed), sink.read() - uploaded);
    Ok(share(narrow, down, time).min(share(wide, up, time)))
}

#[test]
fn both_directions_fill_at_once() -> Result {
    let line = |bits_per_second| Link::latency(10 * MS).limited(bits_per_second, 400_000);
    let radio = profile("radio")?.then;
    for (wide, narrow, usual, floor) in [
        (line(20_000_000), line(2_000_000), 0.75, 0.7),
        (line(20_000_000), line(500_000), 0.4, 0.4),
        (radio.clone(), radio, 0.5, 0.5),
    ] {
        let bounds = Bounds { usual, floor };
        measure("both_directions_fill_at_once", bounds, async |world| {
            both_directions(world, &wide, &narrow).await
        })?;
    }
    Ok(())
}

/// With this seed, the download fills its queue first, and the upload's random losses look like overflows.
#[test]
fn a_queue_in_the_other_direction_does_not_shrink_the_window() -> Result {
    let radio = profile("radio")?.then;
    let name = "a_queue_in_the_other_direction_does_not_shrink_the_window";
    let share = run_seeded(name, 9, async |world| {
        both_directions(world, &radio, &radio).await
    })?;
    ensure!(share >= 0.75, "{share:.2} of the line");
    Ok(())
}

/// Draws a link whose queue holds between half a round trip and eight. The seeds take turns with three ways to reorder
/// packets, and with none.
fn random_link(seed: u64) -> Link {
    let mut random = StdRng::seed_from_u64(seed);
    let mut between = |low: f64, high: f64| random.random_range(low.ln()..high.ln()).exp();
    let (bytes_per_milli, rtt_millis) = (125.0 * between(1.0, 200.0), between(2.0, 600.0));
    let (jitter_millis, loss) = (between(0.1, 30.0), between(0.000_1, 0.02));
    let queue_bytes = bytes_per_milli * (rtt_millis + 2.0 * jitter_millis) * between(0.5, 8.0);
    let link = Link::latency(MS.mul_f64(rtt_millis / 2.0))
        .limited(
            bytes_per_milli as u64 * 8_000,
            (queue_bytes as usize).max(30_000),
        )
        .batching(MS.mul_f64(jitter_millis))
        .lossy(loss);
    let late = MS.mul_f64(between(0.05, 0.4) * rtt_millis).min(30 * MS);
    match seed % 4 {
        0 => link,
        1 => link.bonded(late),
        2 => link.reordering(1.0).late_by(late),
        _ => link.reordering(between(0.001, 0.01)).late_by(10 * late),
    }
}

#[test]
fn random_links_are_filled_with_a_bounded_delay() -> Result {
    for index in 0..4 {
        run(
            "random_links_are_filled_with_a_bounded_delay",
            async |world| {
                let link = random_link(4 * world.seed() + index);
                let ten_packets = SECOND.mul_f64(share(&link, 15_000, SECOND));
                // A few late packets must not delay the others.
                let late = link.second_line_delay + link.reorder_delay * link.reorder as u32;
                let median_max =
                    3 * link.latency + 3 * link.batch_delay + 4 * late + ten_packets + 10 * MS;
                let profile = Profile::steady("random", link);
                fills(world, &profile, 0.75, median_max).await
            },
        )?;
    }
    Ok(())
}

#[test]
fn two_downloads_share_a_link() -> Result {
    let deep = profile("home")?.then;
    let short = Link::latency(10 * MS).limited(20_000_000, 20_000);
    let one_round_trip = Link::latency(20 * MS).limited(20_000_000, 100_000);
    let with_jitter = profile("short-jitter")?.then;
    let cases = [
        (&deep, Congestion::Cubic),
        (&deep, Congestion::Tolerant),
        (&short, Congestion::Cubic),
        (&short, Congestion::Tolerant),
        // Here, many overflows hit only CUBIC.
        (&with_jitter, Congestion::Cubic),
        (&with_jitter, Congestion::Tolerant),
        (&one_round_trip, Congestion::Cubic),
        (&one_round_trip, Congestion::Tolerant),
    ];
    for &(link, neighbour) in depth(&cases[..5], &cases) {
        run("two_downloads_share_a_link", async |world| {
            let mut first = Path::start(world, link.clone()).await?;
            let mut second = Path::add_agent(world, first.proxy, neighbour).await?;
            world.net().share_lines(second.agent, first.agent);
            let own = first.download(world).await?;
            world.run_for(3 * SECOND).await;
            let counters = [own, second.download(world).await?];
            world.run_for(5 * SECOND).await;
            for counter in &counters {
                counter.store(0, Ordering::Relaxed);
            }
            let time = 20 * SECOND;
            world.run_for(time).await;
            let [own, other] =
                counters.map(|bytes| share(link, bytes.load(Ordering::Relaxed), time));
            ensure!(
                own.min(other) >= 0.25 && own + other <= 1.05,
                "{own:.2} beside {other:.2} of {neighbour:?}: {link:?}"
            );
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_pause_keeps_the_rate() -> Result {
    run("a_pause_keeps_the_rate", async |world| {
        // Without loss, because one lost packet can double the time of a short transfer.
        let path = Path::start(world, profile("radio")?.then.lossy(0.0)).await?;
        // The link takes 17 and 340 ms for these, and a dial about 70. A new connection needs four round trips more.
        for (bytes, millis_max) in [(10_000_000, 5_000), (100_000, 220), (2_000_000, 620)] {
            let began = world.elapsed();
            let mut stream = world.dial(path.proxy, path.agent, "127.0.0.1:9").await?;
            stream.read_exact(&mut vec![0; bytes]).await?;
            let time = world.elapsed() - began;
            ensure!(time <= millis_max * MS, "{bytes} bytes in {time:?}");
            drop(stream);
            world.run_for(60 * SECOND).await;
        }
        Ok(())
    })
}
