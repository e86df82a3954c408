//! Gaps in a stream. quinn closes the whole connection if a stream has more than 1,024 buffered pieces that are not
//! contiguous, so a window must not have room for that many.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::services::{Checksum, pattern};
use mesh_harness::sim::{Action, Link, Service, Transport, World, run};
use tokio::io::{AsyncRead, AsyncReadExt as _};

const MIB: u64 = 1 << 20;

/// The largest stream window that the config allows. The node uses 3 MiB of it.
const WINDOW_BYTES: u32 = 4 << 20;

/// Length of the body.
const BODY_BYTES: u64 = 80 * MIB;

/// Bytes to read before the first loss.
const WARM_UP_BYTES: u64 = 40 * MIB;

/// Bytes to read between two phases of the bad link.
const BETWEEN_BYTES: u64 = 8 * MIB;

/// One-way latency, which is so long that a whole window is in flight before the sender detects a loss.
const LATENCY: Duration = Duration::from_millis(100);

/// Reads up to `bytes` bytes.
async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    checksum: &mut Checksum,
    bytes: u64,
) -> Result {
    let mut buffer = vec![0; 64 << 10];
    let mut done = 0;
    while done < bytes {
        let read = stream.read(&mut buffer).await?;
        if read == 0 {
            break;
        }
        checksum.update(&buffer[..read]);
        done += read as u64;
    }
    Ok(())
}

/// Transfers a body over a link that repeatedly becomes `bad` while a whole window is in flight. Returns the highest
/// number of lost packets in one such phase.
async fn body_over(world: &mut World, bad: Link) -> Result<u64> {
    let good = Link::latency(LATENCY);
    world.net().set_default_link(good.clone());
    let proxies = world
        .start_proxies_with(1, &mut |_, plan| {
            plan.config.common.quic.stream_window_bytes = WINDOW_BYTES;
            Ok(())
        })
        .await?;
    let agents = world
        .start_agents_with(1, &mut |_, plan| {
            plan.config.common.quic.stream_window_bytes = WINDOW_BYTES;
            plan.allow(&["127.0.0.1:7".into()])
        })
        .await?;
    world.serve_loopback(agents[0], 7, Service::Source(BODY_BYTES))?;
    world
        .until("the agent is connected", |w| w.all_hold(&agents, 1))
        .await?;
    let mut stream = world.dial(proxies[0], agents[0], "127.0.0.1:7").await?;
    let mut checksum = Checksum::default();
    // Read past the slow start, until a whole window is in flight.
    read(&mut stream, &mut checksum, WARM_UP_BYTES).await?;
    let mut most = 0;
    while checksum.bytes() < BODY_BYTES {
        // Stop reading until all windows are full, then read them, so that the sender sends the next one at once.
        world.run_for(4 * LATENCY).await;
        let before = world.net().count(Transport::Udp, Action::Lost);
        world.net().set_link(agents[0], proxies[0], bad.clone());
        let reading = read(&mut stream, &mut checksum, BODY_BYTES);
        // Data after the first gap cannot be read yet.
        if let Ok(broken) = tokio::time::timeout(2 * LATENCY, reading).await {
            broken?;
        }
        world.net().set_link(agents[0], proxies[0], good.clone());
        let lost = world.net().count(Transport::Udp, Action::Lost) - before;
        most = most.max(lost);
        let at = checksum.bytes();
        read(&mut stream, &mut checksum, BETWEEN_BYTES)
            .await
            .with_context(|| format!("after {at} bytes and {lost} lost packets"))?;
        ensure!(
            checksum.bytes() > at || at == BODY_BYTES,
            "the stream ended after {at} bytes"
        );
    }
    let sent = Checksum::of(&pattern(0, usize::try_from(BODY_BYTES)?)).to_string();
    let read = checksum.to_string();
    ensure!(read == sent, "{read} instead of {sent}");
    let connects = world
        .metrics(agents[0])?
        .get("mesh_agent_connects_total{result=\"ok\"}")?;
    ensure!(
        connects.to_bits() == 1f64.to_bits(),
        "the agent has connected {connects} times"
    );
    Ok(most)
}

/// Half of the packets of a window are lost, which gives the highest number of gaps. How many packets are in flight
/// then depends on the seed; with this one, it is a whole window.
#[test]
fn gaps_do_not_close_the_connection() -> Result {
    run("gaps_do_not_close_the_connection", async |world| {
        let most = body_over(world, Link::latency(LATENCY).lossy(0.5)).await?;
        ensure!(
            most > 1_000,
            "no more than {most} packets were lost at a time"
        );
        Ok(())
    })
}

/// Packets are reordered by whole windows, and some are duplicated.
#[test]
fn reordering_closes_no_connection() -> Result {
    run("reordering_closes_no_connection", async |world| {
        let mut bad = Link::latency(LATENCY)
            .reordering(0.5)
            .duplicating(0.2)
            .lossy(0.05);
        bad.reorder_delay = 3 * LATENCY;
        body_over(world, bad).await.map(drop)
    })
}
