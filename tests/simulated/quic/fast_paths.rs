//! On a fast path, streams send in runs instead of packet by packet. Downloads must not stall other streams there.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Link, NodeId, Service, World, run};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::distance::Path;
use super::sharing::count;

const MS: Duration = Duration::from_millis(1);
const ECHO: &str = "127.0.0.1:7";

/// The latencies of a path in a data center, and of one between cities.
const LATENCIES: [Duration; 2] = [MS, Duration::from_millis(5)];

/// Downloads that fill a link of 1 Gbit/s.
struct Downloads {
    proxy: NodeId,
    agent: NodeId,
    readers: JoinSet<()>,
}

impl Downloads {
    async fn start(world: &mut World, latency: Duration, streams: usize) -> Result<Self> {
        let link = Link::latency(latency).limited(1_000_000_000, 4_000_000);
        world.net().set_default_link(link);
        let proxy = world.start_proxies(1).await?[0];
        let agent = world
            .start_agents_with(1, &mut |_, plan| plan.allow(&["127.0.0.1:*".into()]))
            .await?[0];
        world.serve_loopback(agent, 7, Service::Echo)?;
        world.serve_loopback(agent, 9, Service::Source(u64::MAX))?;
        world
            .until("the agent is connected", |w| w.all_hold(&[agent], 1))
            .await?;
        let arrived = Arc::new(AtomicU64::new(0));
        let mut readers = JoinSet::new();
        for _ in 0..streams {
            let stream = world.dial(proxy, agent, "127.0.0.1:9").await?;
            readers.spawn(count(stream, arrived.clone()));
        }
        world.run_for(150 * MS).await;
        arrived.store(0, Ordering::Relaxed);
        world.run_for(150 * MS).await;
        let bytes = arrived.load(Ordering::Relaxed);
        ensure!(bytes > 12_000_000, "the path is not fast: {bytes} bytes");
        Ok(Self {
            proxy,
            agent,
            readers,
        })
    }
}

#[test]
fn dials_overtake_the_backlog_when_the_rate_collapses() -> Result {
    for latency in LATENCIES {
        run(
            "dials_overtake_the_backlog_when_the_rate_collapses",
            async |world| {
                let downloads = Downloads::start(world, latency, 4).await?;
                world
                    .net()
                    .set_default_link(Link::latency(latency).limited(20_000_000, 64 << 10));
                world.run_for(300 * MS).await;
                let mut longest = Duration::ZERO;
                for _ in 0..10 {
                    let began = world.elapsed();
                    let mut stream = world.dial(downloads.proxy, downloads.agent, ECHO).await?;
                    stream.write_all(&[7; 64]).await?;
                    stream.read_exact(&mut [0; 64]).await?;
                    longest = longest.max(world.elapsed() - began);
                }
                // Two round trips through a full queue, and retransmissions. The backlog takes seconds.
                ensure!(longest < 400 * MS, "{latency:?}: {longest:?}");
                Ok(())
            },
        )?;
    }
    Ok(())
}

/// The stream has too much data for small writes, and less than its share: a video, for example.
#[test]
fn a_steady_stream_does_not_stall() -> Result {
    const BYTES_PER_MILLI: usize = 6_000;
    for (latency, streams) in [(LATENCIES[0], 3), (LATENCIES[0], 8), (LATENCIES[1], 8)] {
        run("a_steady_stream_does_not_stall", async |world| {
            let mut downloads = Downloads::start(world, latency, streams).await?;
            let stream = world.dial(downloads.proxy, downloads.agent, ECHO).await?;
            let (reader, mut writer) = tokio::io::split(stream);
            let echoed = Arc::new(AtomicU64::new(0));
            downloads.readers.spawn(count(reader, echoed.clone()));
            let mut millis_behind = 0;
            for millis in 1..=500 {
                writer.write_all(&[7; BYTES_PER_MILLI]).await?;
                world.run_for(MS).await;
                millis_behind = millis_behind
                    .max(millis - echoed.load(Ordering::Relaxed) / BYTES_PER_MILLI as u64);
            }
            // The send buffer of 8 MiB takes 67 ms, and the queue of the link 32 ms.
            ensure!(
                millis_behind < 200,
                "{latency:?}, {streams}: {millis_behind} ms"
            );
            Ok(())
        })?;
    }
    Ok(())
}

/// On a longer path, the backlog of a download takes several round trips, so streams must take turns by packet.
#[test]
fn a_response_does_not_wait_for_the_backlog_of_a_longer_path() -> Result {
    const RESPONSE_BYTES: usize = 100 << 10;
    let link = Link::latency(10 * MS).limited(400_000_000, 1_000_000);
    run(
        "a_response_does_not_wait_for_the_backlog_of_a_longer_path",
        async |world| {
            let mut path = Path::start(world, link.clone()).await?;
            world.serve_loopback(path.agent, 80, Service::Source(RESPONSE_BYTES as u64))?;
            for _ in 0..4 {
                path.download(world).await?;
            }
            world.run_for(600 * MS).await;

            let mut times = Vec::new();
            for _ in 0..9 {
                let began = world.elapsed();
                let mut stream = world.dial(path.proxy, path.agent, "127.0.0.1:80").await?;
                stream.read_exact(&mut vec![0; RESPONSE_BYTES]).await?;
                times.push(world.elapsed() - began);
            }
            times.sort_unstable();
            // A round trip, a short queue, and 10 ms for the response at a fifth of the rate.
            ensure!(times[times.len() / 2] < 50 * MS, "{times:?}");
            Ok(())
        },
    )
}
