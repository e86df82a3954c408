//! The metrics of a site whose application hangs.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use http::Request;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_harness::Result;
use mesh_harness::sim::{self, NodeId, Service, World, settings};
use node::net::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::support::one_site;

const SECOND: Duration = Duration::from_secs(1);

const TARGET: &str = "127.0.0.1:8000";

const GET: &str = "GET / HTTP/1.1\r\nHost: api.test\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nHost: api.test\r\nContent-Length: 1\r\n\r\na";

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

/// How a client gives up.
#[derive(Debug, Clone, Copy)]
enum Departure {
    Close(&'static str),
    Reset,
    CancelHttp2,
}

async fn connect(world: &mut World, proxy: NodeId) -> Result<Box<dyn Socket>> {
    let user = world.net().add_host("user");
    world
        .connect(user, SocketAddr::new(world.net().ip(proxy), 80))
        .await
}

/// Sends a request, and gives up after `patience`.
async fn abandon(mut socket: Box<dyn Socket>, departure: Departure, patience: Duration) -> Result {
    match departure {
        Departure::Close(request) => {
            socket.write_all(request.as_bytes()).await?;
            sleep(patience).await;
        }
        Departure::Reset => {
            socket.write_all(GET.as_bytes()).await?;
            sleep(patience).await;
            socket.set_reset_on_close(true);
        }
        Departure::CancelHttp2 => {
            let (mut client, connection) =
                http2::handshake(TokioExecutor::new(), TokioIo::new(socket)).await?;
            let mut tasks = JoinSet::new();
            tasks.spawn(connection);
            let request = Request::get("http://api.test/").body(String::new())?;
            ensure!(
                timeout(patience, client.send_request(request))
                    .await
                    .is_err()
            );
            sleep(SECOND / 10).await;
        }
    }
    Ok(())
}

/// Asserts that the proxy has counted only so many requests, with this `code`, and each with about this `duration`.
fn assert_counted(
    world: &World,
    proxy: NodeId,
    code: &str,
    count: f64,
    duration: Duration,
) -> Result {
    let metrics = world.metrics(proxy)?;
    let class = code.replace("200", "2xx");
    for series in [
        format!("mesh_site_requests_total{{code=\"{class}\",site=\"api.test/\"}}"),
        format!("mesh_ingress_requests_total{{code=\"{code}\",kind=\"sites\"}}"),
        "mesh_site_request_duration_seconds_count{site=\"api.test/\"}".to_owned(),
        "mesh_ingress_request_duration_seconds_count".to_owned(),
    ] {
        assert_eq!(metrics.get(&series)?, count, "{series}");
    }
    assert_eq!(metrics.sum("mesh_site_requests_total"), count);
    for family in [
        "mesh_site_request_seconds_total",
        "mesh_site_request_duration_seconds_sum",
        "mesh_ingress_request_duration_seconds_sum",
    ] {
        let mean = metrics.sum(family) / count;
        assert!(
            (mean - duration.as_secs_f64()).abs() < 0.2,
            "{family}: {mean}"
        );
    }
    Ok(())
}

#[test]
fn abandoned_requests_are_counted_promptly_and_once() -> Result {
    for departure in [
        Departure::Close(GET),
        Departure::Close(POST),
        Departure::Reset,
        Departure::CancelHttp2,
    ] {
        // A client that leaves early shows nothing about the site, but the proxy keeps waiting after a close. A request
        // with a body may be a healthy stream.
        let failing_after = match departure {
            Departure::Close(GET) => [Some(10), Some(300)],
            Departure::Close(_) => [None, None],
            Departure::Reset | Departure::CancelHttp2 => [Some(10), None],
        };
        for (patience, failing_after) in [5 * SECOND, SECOND / 2].into_iter().zip(failing_after) {
            println!("{departure:?} after {patience:?}");
            sim::run(
                "abandoned_requests_are_counted_promptly_and_once",
                async |world| {
                    let (proxy, _target) = one_site(world, TARGET).await?;
                    for count in 1..=4 {
                        abandon(connect(world, proxy).await?, departure, patience).await?;
                        sleep(3 * SECOND).await;
                        assert_counted(world, proxy, "abandoned", count.into(), patience)?;
                    }
                    for pause in [10, 300] {
                        sleep(pause * SECOND).await;
                        let is_failing = failing_after.is_some_and(|after| pause >= after);
                        assert_counted(world, proxy, "abandoned", 4.0, patience)?;
                        let failing_seconds =
                            world.metrics(proxy)?.sum("mesh_site_failing_seconds");
                        assert_eq!(failing_seconds > 0.0, is_failing);
                    }
                    Ok(())
                },
            )?;
        }
    }
    Ok(())
}

#[test]
fn a_half_closed_client_gets_its_response_and_counts_once() -> Result {
    for (closes_after, code, duration) in [
        (Duration::ZERO, "200", 20 * SECOND),
        (5 * SECOND, "abandoned", 5 * SECOND),
    ] {
        sim::run(
            "a_half_closed_client_gets_its_response_and_counts_once",
            async |world| {
                let (proxy, listener) = one_site(world, TARGET).await?;
                let mut client = connect(world, proxy).await?;
                client.write_all(GET.as_bytes()).await?;
                sleep(closes_after).await;
                client.shutdown().await?;
                sleep(20 * SECOND).await;
                let mut target = listener.accept().await?;
                target
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
                    .await?;
                let mut response = String::new();
                client.read_to_string(&mut response).await?;
                assert!(response.starts_with("HTTP/1.1 200"), "{response}");
                assert_counted(world, proxy, code, 1.0, duration)
            },
        )?;
    }
    Ok(())
}
