//! A site without a health check, whose service stops and starts again.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{self, Service, settings};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The time in which a proxy takes two samples of its sites.
const TWO_SAMPLES: Duration = Duration::from_secs(11);

/// Sends requests without a pause, each of which must get `status`.
async fn request(world: &sim::World, fleet: &sim::Fleet, count: usize, status: &str) -> Result {
    let ingress = SocketAddr::new(world.net().ip(fleet.proxies[0]), 80);
    for _ in 0..count {
        let mut stream = world.connect(fleet.client, ingress).await?;
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
            .await?;
        let mut start = [0; 12];
        stream.read_exact(&mut start).await?;
        let start = String::from_utf8_lossy(&start);
        ensure!(start.ends_with(status), "{start}");
    }
    Ok(())
}

#[test]
fn one_burst_of_failures_is_a_problem_until_requests_succeed() -> Result {
    sim::run(
        "one_burst_of_failures_is_a_problem_until_requests_succeed",
        async |world| {
            let config = "role = 'proxy'\n[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nopen = true\n\
                      [[site]]\nname = 'shop'\nagent = 'a-1'\ntarget = '127.0.0.1:7'";
            let config = settings(world, certs::Kind::Proxy, config)?;
            let fleet = sim::Fleet::builder(1, 1)
                .proxy_settings(config)
                .allow("127.0.0.1:7")
                .connected(1)
                .start(world)
                .await?;
            let is_failing = |world: &sim::World| {
                let problems = world.proxy(fleet.proxies[0])?.reports().status().problems;
                anyhow::Ok(
                    problems
                        .iter()
                        .any(|problem| problem.what.contains("shop/ (6 of 6)")),
                )
            };

            request(world, &fleet, 6, "502").await?;
            world.run_for(TWO_SAMPLES).await;
            ensure!(is_failing(world)?);
            world.run_for(Duration::from_secs(600)).await;
            ensure!(is_failing(world)?);

            let _service = world.serve_loopback(fleet.agents[0], 7, Service::HttpEcho)?;
            request(world, &fleet, 3, "200").await?;
            world.run_for(TWO_SAMPLES).await;
            let problems = world.proxy(fleet.proxies[0])?.reports().status().problems;
            ensure!(problems.is_empty(), "{problems:?}");
            Ok(())
        },
    )
}
