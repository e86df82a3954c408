//! On an ordinary link, bulk data is acknowledged and read in batches, and small requests do not wait for that.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Action, Link, Transport, run};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::task::JoinSet;

use super::distance::Path;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Reads {
    calls: AtomicU64,
    bytes: AtomicU64,
}

async fn count(mut stream: impl AsyncRead + Unpin, reads: Arc<Reads>) {
    let mut buffer = vec![0; 256 << 10];
    while let Ok(read @ 1..) = stream.read(&mut buffer).await {
        reads.calls.fetch_add(1, Relaxed);
        reads.bytes.fetch_add(read as u64, Relaxed);
    }
}

#[test]
fn downloads_are_acknowledged_and_read_in_batches() -> Result {
    let link = Link::latency(10 * MS).limited(100_000_000, 500_000);
    for (streams, read_bytes_min) in [(1, 40_000), (32, 6_000)] {
        let name = "downloads_are_acknowledged_and_read_in_batches";
        run(name, async |world| {
            let path = Path::start(world, link.clone()).await?;
            let reads = Arc::new(Reads::default());
            let mut readers = JoinSet::new();
            for _ in 0..streams {
                let stream = world.dial(path.proxy, path.agent, "127.0.0.1:9").await?;
                readers.spawn(count(stream, reads.clone()));
            }
            world.run_for(2 * SECOND).await;

            reads.calls.store(0, Relaxed);
            reads.bytes.store(0, Relaxed);
            let packets_before = world.net().count(Transport::Udp, Action::Delivered);
            world.run_for(SECOND).await;
            let packets = world.net().count(Transport::Udp, Action::Delivered) - packets_before;
            let bytes = reads.bytes.load(Relaxed);
            let read_bytes = bytes / reads.calls.load(Relaxed).max(1);
            // A packet carries about 1,420 bytes, so the others are acknowledgements.
            let acknowledgements = packets.saturating_sub(bytes / 1_420);
            let latencies = path.latencies(world, SECOND).await?;
            let median = latencies[latencies.len() / 2];
            ensure!(
                bytes > 11_000_000
                    && read_bytes >= read_bytes_min
                    && acknowledgements < 600
                    && median <= 27 * MS,
                "{streams} streams: {bytes} bytes in reads of {read_bytes}, \
                 {acknowledgements} acknowledgements, requests in {median:?}"
            );
            Ok(())
        })?;
    }
    Ok(())
}
