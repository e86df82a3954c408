//! `bytes_per_second`, in virtual time.

use std::net::SocketAddr;
use std::time::Duration;

use certs::Kind;
use futures_util::future::try_join_all;
use mesh_harness::Result;
use mesh_harness::services::{Checksum, pattern};
use mesh_harness::sim::{Fleet, Running, Service, World, echoes, run, settings};
use node::config::Settings;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};

/// The ports of the ingresses, and of their targets.
const ECHO: u16 = 81;
const SINK: u16 = 82;
const SOURCE: u16 = 83;
const SMALL_SOURCE: u16 = 84;

const MIB: usize = 1 << 20;

struct LimitedProxy {
    fleet: Fleet,
    _services: Vec<Running>,
}

impl LimitedProxy {
    /// Each ingress has a limit of 1 MiB a second.
    async fn start(world: &mut World) -> Result<Self> {
        let fleet = Fleet::builder(1, 1)
            .proxy_settings(ingresses(world, "1MiB")?)
            .allow("127.0.0.1:81-84")
            .connected(1)
            .start(world)
            .await?;
        let mut services = Vec::new();
        for (port, service) in [
            (ECHO, Service::Echo),
            (SINK, Service::Sink),
            (SOURCE, Service::Source(2 << 20)),
            (SMALL_SOURCE, Service::Source(8 << 10)),
        ] {
            services.push(world.serve_loopback(fleet.agents[0], port, service)?);
        }
        world.run_for(Duration::from_secs(3)).await;
        Ok(Self {
            fleet,
            _services: services,
        })
    }

    fn address(&self, world: &World, port: u16) -> SocketAddr {
        self.fleet.address(world, 0, port)
    }

    /// Checks the response, and returns the time in seconds.
    async fn transfer(
        &self,
        world: &World,
        port: u16,
        request: &[u8],
        expected: &[u8],
    ) -> Result<f64> {
        let started = Instant::now();
        let mut socket = world
            .connect(self.fleet.client, self.address(world, port))
            .await?;
        socket.write_all(request).await?;
        socket.shutdown().await?;
        let mut response = Vec::new();
        socket.read_to_end(&mut response).await?;
        assert!(response.trim_ascii_end() == expected.trim_ascii_end());
        Ok(started.elapsed().as_secs_f64())
    }
}

fn ingresses(world: &World, rate: &str) -> Result<Settings> {
    let tables = [ECHO, SINK, SOURCE, SMALL_SOURCE].map(|port| {
        format!(
            "[[ingress]]\nkind = 'tcp'\nlisten = '0.0.0.0:{port}'\nopen = true\nagent = 'a-*'\n\
                 target = '127.0.0.1:{port}'\nbytes_per_second = '{rate}'\n"
        )
    });
    settings(
        world,
        Kind::Proxy,
        &format!("role = 'proxy'\n{}", tables.concat()),
    )
}

#[track_caller]
fn assert_within_5_percent(seconds: f64, expected: f64) {
    assert!(
        (seconds / expected - 1.0).abs() < 0.05,
        "{seconds} s instead of {expected} s"
    );
}

#[test]
fn transfers_keep_the_configured_rate() -> Result {
    run("transfers_keep_the_configured_rate", async |world| {
        let proxy = LimitedProxy::start(world).await?;
        let world = &*world;
        let bytes = pattern(0, 2 * MIB);
        let checksum = Checksum::of(&bytes).to_string();
        let unloaded = proxy.transfer(world, ECHO, b"x", b"x").await?;
        for (port, request, response) in [
            (SOURCE, &b""[..], &bytes[..]),
            (SINK, &bytes[..], checksum.as_bytes()),
        ] {
            let transfers =
                try_join_all((0..4).map(|_| proxy.transfer(world, port, request, response)));
            let (times, loaded) = tokio::try_join!(transfers, async {
                sleep(Duration::from_secs(2)).await;
                proxy.transfer(world, ECHO, b"x", b"x").await
            })?;
            // All end at the same time, so their shares are equal.
            for seconds in times {
                assert_within_5_percent(seconds, 8.0);
            }
            assert!(
                loaded < unloaded + 0.005,
                "{loaded} s instead of {unloaded} s"
            );
        }

        // The directions do not share the limit.
        let started = Instant::now();
        let socket = world
            .connect(proxy.fleet.client, proxy.address(world, ECHO))
            .await?;
        echoes(socket, &pattern(0, 4 * MIB)).await?;
        assert_within_5_percent(started.elapsed().as_secs_f64(), 4.0);

        // A new connection gets no free bytes.
        let short = (0..512).map(|_| proxy.transfer(world, SMALL_SOURCE, b"", &bytes[..8 << 10]));
        assert_within_5_percent(
            try_join_all(short).await?.into_iter().fold(0.0, f64::max),
            4.0,
        );
        Ok(())
    })
}

#[test]
fn a_reload_changes_the_rate_of_open_connections() -> Result {
    run(
        "a_reload_changes_the_rate_of_open_connections",
        async |world| {
            let proxy = LimitedProxy::start(world).await?;
            let socket = world
                .connect(proxy.fleet.client, proxy.address(world, ECHO))
                .await?;
            world.run_for(Duration::from_secs(1)).await;
            let file = ingresses(world, "64KiB")?;
            world.load(proxy.fleet.proxies[0], &file);
            world.reload(proxy.fleet.proxies[0])?;
            let started = Instant::now();
            echoes(socket, &pattern(0, MIB)).await?;
            assert_within_5_percent(started.elapsed().as_secs_f64(), 16.0);
            Ok(())
        },
    )
}
