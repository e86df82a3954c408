//! The metrics of a site whose application hangs.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{self, Service, settings};
use tokio::io::AsyncWriteExt as _;

#[test]
fn requests_that_wait_for_a_minute_are_failures() -> Result {
    sim::run(
        "requests_that_wait_for_a_minute_are_failures",
        async |world| {
            let config = "role = 'proxy'\n[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nopen = true\n\
                      [[site]]\nname = 'hangs'\nagent = 'a-1'\ntarget = '127.0.0.1:7'";
            let config = settings(world, certs::Kind::Proxy, config)?;
            let fleet = sim::Fleet::builder(1, 1)
                .proxy_settings(config)
                .allow("127.0.0.1:7")
                .connected(1)
                .start(world)
                .await?;
            let _target = world.serve_loopback(fleet.agents[0], 7, Service::Sink)?;
            let (proxy, client, mut waiting) = (fleet.proxies[0], fleet.client, Vec::new());
            let failing_seconds = |world: &sim::World| {
                anyhow::Ok(world.metrics(proxy)?.sum("mesh_site_failing_seconds"))
            };
            for _ in 0..3 {
                let mut stream = world
                    .connect(client, SocketAddr::new(world.net().ip(proxy), 80))
                    .await?;
                stream
                    .write_all(b"GET / HTTP/1.1\r\nHost: hangs\r\n\r\n")
                    .await?;
                waiting.push(stream);
                world.run_for(Duration::from_secs(15)).await;
            }
            ensure!(failing_seconds(world)? == 0.0);
            world.run_for(Duration::from_secs(60)).await;
            ensure!(failing_seconds(world)? == 30.0);
            Ok(())
        },
    )
}
