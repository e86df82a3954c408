//! Streams of one connection share its bandwidth: the number of bytes that a large stream can send ahead of a small one
//! is bounded.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Action, Link, Service, Transport, World, run};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

const MS: Duration = Duration::from_millis(1);

/// Bandwidth of the link, in bits per second.
const RATE: u64 = 20_000_000;

const LATENCY: Duration = Duration::from_millis(10);

/// Bytes that the link's queue holds.
const QUEUE_BYTES: usize = 64 << 10;

/// Bytes in flight between the agent and the proxy: the capacity of the link in a round trip, plus its queue.
const UNDER_WAY_BYTES: u64 = RATE / 8 * 2 * LATENCY.as_millis() as u64 / 1000 + QUEUE_BYTES as u64;

/// A request, and its response, follow the bytes in flight at that time. So does a retransmission, because the full
/// queue drops packets of all streams alike, and it may be lost, too. The large stream has many times as much buffered:
/// four windows of 2 MiB.
const AHEAD_BYTES_MAX: u64 = 4 * UNDER_WAY_BYTES;

/// UDP payload of a full packet.
const PACKET_BYTES: u64 = 1472;

const REQUESTS: usize = 50;

/// Counts the received bytes until the stream ends.
pub(super) async fn count(mut stream: impl AsyncRead + Unpin, counter: Arc<AtomicU64>) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read @ 1..) = stream.read(&mut buffer).await {
        counter.fetch_add(read as u64, Ordering::Relaxed);
    }
}

async fn requests_beside_bulk(world: &mut World) -> Result {
    world
        .net()
        .set_default_link(Link::latency(LATENCY).limited(RATE, QUEUE_BYTES));
    let proxies = world.start_proxies(1).await?;
    let agents = world
        .start_agents_with(1, &mut |_, plan| plan.allow(&["127.0.0.1:*".into()]))
        .await?;
    world.serve_loopback(agents[0], 7, Service::Echo)?;
    world.serve_loopback(agents[0], 9, Service::Source(u64::MAX))?;
    world
        .until("the agent is connected", |w| w.all_hold(&agents, 1))
        .await?;
    let bulk = world.dial(proxies[0], agents[0], "127.0.0.1:9").await?;
    let arrived = Arc::new(AtomicU64::new(0));
    let reader = tokio::spawn(count(bulk, arrived.clone()));
    let mut small = world.dial(proxies[0], agents[0], "127.0.0.1:7").await?;
    world.run_for(Duration::from_secs(5)).await;

    // Counted on the link, because a reader gets a whole window at once when a gap is filled.
    let delivered = |w: &World| w.net().count(Transport::Udp, Action::Delivered) * PACKET_BYTES;
    let began = (arrived.load(Ordering::Relaxed), world.elapsed());
    let mut most = 0;
    for request in 0..REQUESTS {
        let before = delivered(world);
        small.write_all(&[7; 64]).await?;
        small.read_exact(&mut [0; 64]).await?;
        let ahead = delivered(world) - before;
        ensure!(
            ahead <= AHEAD_BYTES_MAX,
            "request {request}: {ahead} bytes came before its answer, over {AHEAD_BYTES_MAX}"
        );
        most = most.max(ahead);
        // Start each request at another phase of the congestion controller.
        world.run_for(13 * MS).await;
    }
    // The link must have been saturated; otherwise the requests had no competition.
    let bytes = arrived.load(Ordering::Relaxed) - began.0;
    let carried = RATE / 8 * u64::try_from((world.elapsed() - began.1).as_millis())? / 1000;
    ensure!(bytes > carried / 2, "{bytes} bytes of {carried}");
    ensure!(most > 16 << 10, "no more than {most} bytes were ahead");
    reader.abort();
    Ok(())
}

#[test]
fn a_small_request_waits_for_few_bytes() -> Result {
    run("a_small_request_waits_for_few_bytes", requests_beside_bulk)
}
