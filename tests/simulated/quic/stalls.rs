//! The budget for the buffers of all stalled streams of a node.

use std::io;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::sim::{Fleet, Service, World, run, settings};
use mesh_harness::{Result, logs};
use tokio::io::{AsyncRead, AsyncReadExt as _};

const WINDOW: u32 = 128 << 10;

/// Room for three stalled streams. The number is unusual, so that the test can find it in the log.
const BUDGET_BYTES: u64 = 3 * WINDOW as u64 + 4321;

/// Long enough for a stream to fill its buffers, and for the proxy to notice that it has stalled.
const SETTLE: Duration = Duration::from_secs(5);

const SOURCE: &str = "127.0.0.1:9";

/// Reads more than all buffers hold, and returns the error that ends the stream before that.
async fn failure(stream: &mut (impl AsyncRead + Unpin)) -> Option<io::Error> {
    stream.read_exact(&mut vec![0; 8 << 20]).await.err()
}

/// Above the budget, the proxy resets the streams that were blocked longest, reports the reason to their readers, and
/// counts and logs them. The others continue.
#[test]
fn buffer_budget_cuts_the_longest_stalled() -> Result {
    let logs = logs::capture();
    run("buffer_budget_cuts_the_longest_stalled", async |world| {
        let scenario = logs::of_scenario();
        let config = format!(
            "role = 'proxy'\n[[ingress]]\nkind = 'tcp'\nlisten = '0.0.0.0:9'\nopen = true\n\
             allow_from = ['10.0.0.0/8']\nagent = 'a-1'\ntarget = '{SOURCE}'"
        );
        let fleet = Fleet::builder(1, 1)
            .proxy_settings(settings(world, Kind::Proxy, &config)?)
            .each_proxy(&|plan| {
                plan.config.common.quic.stream_window_bytes = WINDOW;
                plan.config.common.quic.buffer_bytes_max = BUDGET_BYTES;
                Ok(())
            })
            .allow(SOURCE)
            .connected(1)
            .start(world)
            .await?;
        let proxy = fleet.proxies[0];
        let agent = fleet.agents[0];
        let source = world.serve_loopback(agent, 9, Service::Source(u64::MAX))?;
        let expect = async |world: &World, cut: f64, open: usize| {
            world.run_for(SETTLE).await;
            let metrics = world.metrics(proxy)?;
            let found = metrics.get(r#"mesh_streams_cut_total{reason="stalled"}"#)?;
            assert_eq!((found, source.stats.open()), (cut, open));
            anyhow::Ok(())
        };

        // Two users behind sockets stop reading, and then two in the proxy's process, one of which never read.
        let mut first = world
            .connect(fleet.client, fleet.address(world, 0, 9))
            .await?;
        expect(world, 0.0, 1).await?;
        let mut second = world
            .connect(fleet.client, fleet.address(world, 0, 9))
            .await?;
        expect(world, 0.0, 2).await?;
        let mut third = world.dial(proxy, agent, SOURCE).await?;
        third.read_exact(&mut [0; 1000]).await?;
        expect(world, 0.0, 3).await?;
        let mut fourth = world.dial(proxy, agent, SOURCE).await?;
        expect(world, 1.0, 3).await?;
        failure(&mut first).await.context("the first continues")?;

        // The proxy's process now has the most, and its reader gets the reason.
        let mut fifth = world.dial(proxy, agent, SOURCE).await?;
        expect(world, 2.0, 3).await?;
        let reason = failure(&mut third).await.context("the third continues")?;
        ensure!(
            reason.to_string().contains("quic.buffer_bytes_max"),
            "{reason}"
        );
        let mut sixth = world.dial(proxy, agent, SOURCE).await?;
        expect(world, 3.0, 3).await?;
        failure(&mut fourth).await.context("the fourth continues")?;

        ensure!(failure(&mut second).await.is_none());
        ensure!(failure(&mut fifth).await.is_none());
        ensure!(failure(&mut sixth).await.is_none());
        expect(world, 3.0, 3).await?;
        let lines = logs.lines_with(&[&scenario, "longest-stalled", &BUDGET_BYTES.to_string()]);
        ensure!(!lines.is_empty(), "no log line reports the cut streams");
        Ok(())
    })
}
