//! One stream fills a long path with default settings, and the other streams do not pay for it. All rates and times are
//! those of the simulator.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Bounds, Link, NodeId, Service, Stats, World, measure, run, run_seeded};
use node::config::Congestion;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::sharing::count;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Returns a link whose queue holds the bytes of one round trip.
fn link(rtt_millis: u32, mbit_per_second: u64) -> Link {
    let queue_bytes = u64::from(rtt_millis) * mbit_per_second * 125;
    Link::latency(rtt_millis * MS / 2).limited(mbit_per_second * 1_000_000, queue_bytes as usize)
}

/// An agent, and a proxy at the other end of a link.
pub(super) struct Path {
    pub(super) proxy: NodeId,
    pub(super) agent: NodeId,
    tasks: JoinSet<()>,
}

impl Path {
    /// Starts a proxy and an agent with default settings.
    pub(super) async fn start(world: &mut World, link: Link) -> Result<Self> {
        world.net().set_default_link(link);
        let proxy = world.start_proxies(1).await?[0];
        Self::add_agent(world, proxy, Congestion::Tolerant).await
    }

    pub(super) async fn add_agent(
        world: &mut World,
        proxy: NodeId,
        congestion: Congestion,
    ) -> Result<Self> {
        let agent = world
            .start_agents_with(1, &mut |_, plan| {
                plan.config.common.quic.congestion = congestion;
                plan.allow(&["127.0.0.1:*".into()])
            })
            .await?[0];
        world.serve_loopback(agent, 7, Service::Echo)?;
        world.serve_loopback(agent, 9, Service::Source(u64::MAX))?;
        world
            .until("the agent is connected", |w| w.all_hold(&[agent], 1))
            .await?;
        let tasks = JoinSet::new();
        Ok(Self {
            proxy,
            agent,
            tasks,
        })
    }

    /// Starts a download, and returns the counter of its bytes.
    pub(super) async fn download(&mut self, world: &World) -> Result<Arc<AtomicU64>> {
        let stream = world.dial(self.proxy, self.agent, "127.0.0.1:9").await?;
        let arrived = Arc::new(AtomicU64::new(0));
        self.tasks.spawn(count(stream, arrived.clone()));
        Ok(arrived)
    }

    /// Starts an upload, and returns the counters of its target.
    pub(super) async fn upload(&mut self, world: &mut World) -> Result<Arc<Stats>> {
        let sink = world.serve_loopback(self.agent, 8, Service::Sink)?;
        let mut stream = world.dial(self.proxy, self.agent, "127.0.0.1:8").await?;
        self.tasks.spawn(async move {
            let block = vec![7; 128 << 10];
            while stream.write_all(&block).await.is_ok() {}
        });
        Ok(sink.stats)
    }

    /// Sends small requests for `time`, and returns their latencies in ascending order.
    pub(super) async fn latencies(
        &self,
        world: &mut World,
        time: Duration,
    ) -> Result<Vec<Duration>> {
        let until = world.elapsed() + time;
        let mut stream = world.dial(self.proxy, self.agent, "127.0.0.1:7").await?;
        let mut latencies = Vec::new();
        while world.elapsed() < until {
            let began = world.elapsed();
            stream.write_all(&[7; 64]).await?;
            stream.read_exact(&mut [0; 64]).await?;
            latencies.push(world.elapsed() - began);
        }
        latencies.sort();
        Ok(latencies)
    }
}

fn mbit_per_second(bytes: u64, time: Duration) -> u64 {
    bytes * 8 / time.as_micros() as u64
}

/// Checks the rate of a download from its third second on, and the median latency of small requests beside it.
fn download_reaches(name: &str, link: &Link, mbit: Bounds, median_max: Duration) -> Result {
    measure(name, mbit, async |world| {
        let mut path = Path::start(world, link.clone()).await?;
        let arrived = path.download(world).await?;
        world.run_for(3 * SECOND).await;
        arrived.store(0, Ordering::Relaxed);
        let began = world.elapsed();
        let latencies = path.latencies(world, 3 * SECOND).await?;
        let rate = mbit_per_second(arrived.load(Ordering::Relaxed), world.elapsed() - began);
        let median = latencies[latencies.len() / 2];
        ensure!(median <= median_max, "{latencies:?}");
        Ok(rate as f64)
    })
}

const fn always(mbit: f64) -> Bounds {
    Bounds {
        usual: mbit,
        floor: mbit,
    }
}

#[test]
fn a_download_fills_a_long_path() -> Result {
    download_reaches(
        "a_download_fills_a_long_path",
        &link(150, 300),
        always(275.0),
        170 * MS,
    )
}

#[test]
fn a_download_fills_a_fast_path() -> Result {
    download_reaches(
        "a_download_fills_a_fast_path",
        &link(50, 500),
        always(460.0),
        62 * MS,
    )
}

#[test]
fn a_download_fills_a_lossy_path() -> Result {
    let link = link(50, 200).lossy(0.01);
    download_reaches(
        "a_download_fills_a_lossy_path",
        &link,
        always(180.0),
        62 * MS,
    )
}

#[test]
fn jitter_is_no_queue() -> Result {
    let link = link(150, 200).jittery(10 * MS);
    let mbit = Bounds {
        usual: 170.0,
        floor: 160.0,
    };
    download_reaches("jitter_is_no_queue", &link, mbit, 200 * MS)
}

#[test]
fn a_later_download_gets_its_share() -> Result {
    let name = "a_later_download_gets_its_share";
    let scenario = async |world: &mut World| {
        let mut path = Path::start(world, link(150, 300)).await?;
        let first = path.download(world).await?;
        world.run_for(2 * SECOND).await;
        let second = path.download(world).await?;
        world.run_for(2 * SECOND).await;
        for arrived in [&first, &second] {
            arrived.store(0, Ordering::Relaxed);
        }
        world.run_for(2 * SECOND).await;
        let rates = [first, second]
            .map(|arrived| mbit_per_second(arrived.load(Ordering::Relaxed), 2 * SECOND));
        // Without lanes, each has 98.
        ensure!(rates.iter().all(|rate| *rate > 110), "{rates:?}");
        Ok(())
    };
    run(name, scenario)?;
    // With this seed, the first download requests each of its lanes before the second one does.
    run_seeded(name, 3, scenario)
}

#[test]
fn a_route_that_becomes_long_gets_lanes() -> Result {
    run("a_route_that_becomes_long_gets_lanes", async |world| {
        let mut path = Path::start(world, link(2, 100)).await?;
        world.net().set_default_link(link(300, 100));
        world.run_for(120 * SECOND).await;
        let arrived = path.download(world).await?;
        world.run_for(7 * SECOND).await;
        arrived.store(0, Ordering::Relaxed);
        world.run_for(3 * SECOND).await;
        let rate = mbit_per_second(arrived.load(Ordering::Relaxed), 3 * SECOND);
        // One window carries 49.
        ensure!(rate >= 80, "{rate} Mbit/s");
        Ok(())
    })
}
