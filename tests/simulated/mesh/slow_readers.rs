//! Slow readers block no other stream on any hop, and at the limit only the client with the most loses streams.

use std::net::SocketAddr;

use anyhow::{bail, ensure};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_harness::Result;
use mesh_harness::fleet::{exposed, http_ingress};
use mesh_harness::services::pattern;
use mesh_harness::sim::{HostId, NodeId, Running, Service, World, run};
use node::config::NodeConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use crate::mesh::support::{SECOND, agent_at, is_meshed, reaches};

const WINDOW_BYTES: u32 = 64 << 10;
const BODY_BYTES: usize = 1 << 20;

/// The number of stalled streams that fit into the budget.
const BUDGET: usize = 16;

const STREAMS_MAX: u32 = 48;

const CUT: &str = r#"mesh_streams_cut_total{reason="stalled"}"#;

/// Two proxies, and an agent of the second one.
struct Downloads {
    proxies: Vec<NodeId>,
    agent: NodeId,
    echo: Running,
    files: Running,
    /// The flow-control window of the streams of HTTP/2 clients.
    http2_window_bytes: u32,
    connections: JoinSet<hyper::Result<()>>,
}

impl Downloads {
    /// The proxy with the index `small` has the budget [`BUDGET`].
    async fn start(world: &mut World, small: usize) -> Result<Self> {
        let proxies = world
            .start_proxies_with(2, &mut |index, plan| {
                let ingress = http_ingress();
                plan.config.ingresses = vec![exposed(ingress, 80)];
                let quic = &mut plan.config.common.quic;
                quic.stream_window_bytes = WINDOW_BYTES;
                quic.stalled_streams_max = 2;
                quic.streams_max = STREAMS_MAX;
                if index == small {
                    quic.buffer_bytes_max = BUDGET as u64 * u64::from(WINDOW_BYTES);
                }
                Ok(())
            })
            .await?;
        let (agent, echo) = agent_at(world, proxies[1]).await?;
        let is_ready = |w: &World| is_meshed(w, &proxies) && w.connections(agent) == 1;
        world.until("all are connected", is_ready).await?;
        let host = world.net().add_host("files");
        Ok(Self {
            files: world.serve(host, 7, Service::HttpSource(BODY_BYTES))?,
            http2_window_bytes: 1 << 16,
            connections: JoinSet::new(),
            proxies,
            agent,
            echo,
        })
    }

    fn ingress(&self, world: &World) -> SocketAddr {
        SocketAddr::new(world.quic_addr(self.proxies[0]).ip(), 80)
    }

    fn path(&self, world: &World) -> String {
        format!(
            "/client/{}/http/{}/",
            world.name(self.agent),
            self.files.rule()
        )
    }

    /// Begins `count` downloads through the first proxy, and reads none.
    async fn unread(
        &mut self,
        world: &World,
        client: HostId,
        is_http2: bool,
        count: usize,
    ) -> Result<Vec<Response<Incoming>>> {
        let (ingress, path) = (self.ingress(world), self.path(world));
        let connect = async || anyhow::Ok(TokioIo::new(world.connect(client, ingress).await?));
        let mut responses = Vec::new();
        if is_http2 {
            let (mut sender, connection) = http2::Builder::new(TokioExecutor::new())
                .initial_stream_window_size(self.http2_window_bytes)
                .handshake(connect().await?)
                .await?;
            self.connections.spawn(connection);
            for _ in 0..count {
                let request = Request::get(format!("http://{ingress}{path}"));
                let request = request.body(Empty::<Bytes>::new())?;
                responses.push(sender.send_request(request).await?);
            }
        }
        while responses.len() < count {
            let (mut sender, connection) = http1::handshake(connect().await?).await?;
            self.connections.spawn(connection);
            let request = Request::get(&path).header("host", ingress.to_string());
            let request = request.body(Empty::<Bytes>::new())?;
            responses.push(sender.send_request(request).await?);
        }
        ensure!(responses.iter().all(|response| response.status() == 200));
        world.run_for(5 * SECOND).await;
        Ok(responses)
    }
}

/// Reads the responses, and returns which of them are complete.
async fn complete(responses: Vec<Response<Incoming>>) -> Result<Vec<bool>> {
    let mut complete = Vec::new();
    for response in responses {
        let body = response.into_body().collect().await.ok();
        complete.push(body.is_some());
        ensure!(body.is_none_or(|body| body.to_bytes() == pattern(0, BODY_BYTES)));
    }
    Ok(complete)
}

#[test]
fn only_the_largest_client_loses_downloads() -> Result {
    for (small, is_http2) in [(0, true), (0, false), (1, true)] {
        run("only_the_largest_client_loses_downloads", async |world| {
            let mut site = Downloads::start(world, small).await?;
            let limited = site.proxies[small];
            let [modest, greedy] = ["modest", "greedy"].map(|name| world.net().add_host(name));
            let oldest = site.unread(world, modest, is_http2, 2).await?;
            let older = site.unread(world, greedy, is_http2, 3).await?;
            let mut newer = site.unread(world, greedy, is_http2, BUDGET - 5).await?;
            reaches(world, site.proxies[0], site.agent, &site.echo).await?;
            ensure!(world.metrics(limited)?.get(CUT)? == 0.0);

            newer.extend(site.unread(world, greedy, is_http2, 3).await?);
            reaches(world, site.proxies[0], site.agent, &site.echo).await?;
            ensure!(world.metrics(limited)?.get(CUT)? == 3.0);
            if small == 0 {
                // The echo's stream stays open until its end is acknowledged.
                world.run_for(SECOND / 10).await;
                // The requests have ended although their client reads nothing.
                let open = world.metrics(limited)?.get("mesh_streams_open")?;
                ensure!(open == BUDGET as f64, "{open} streams are open");
            }
            ensure!(complete(oldest).await? == [true; 2]);
            ensure!(complete(older).await? == [false; 3]);
            ensure!(complete(newer).await? == [true; BUDGET - 2]);

            let problems = || anyhow::Ok(world.proxy(limited)?.reports().status().problems);
            let found = problems()?;
            ensure!(
                found.len() == 1 && found[0].what.starts_with("3 streams "),
                "{found:?}"
            );
            let client = format!("ingress:0.0.0.0:80 from {} ", world.net().ip(greedy));
            for part in ["slow readers", "quic.buffer_bytes_max", &client] {
                ensure!(found[0].what.contains(part), "{part} in {found:?}");
            }
            world.run_for(300 * SECOND).await;
            ensure!(problems()?.is_empty());
            Ok(())
        })?;
    }
    Ok(())
}

/// The responses fit into the buffers of HTTP, and no data waits in their streams. The share follows a reload.
#[test]
fn unread_small_responses_leave_streams_for_others() -> Result {
    for streams_max in [STREAMS_MAX, STREAMS_MAX + 16, STREAMS_MAX - 16] {
        run(
            "unread_small_responses_leave_streams_for_others",
            async |world| {
                let mut site = Downloads::start(world, 0).await?;
                if streams_max != STREAMS_MAX {
                    let NodeConfig::Proxy(config) = world.config(site.proxies[0]) else {
                        bail!("not a proxy");
                    };
                    config.common.quic.streams_max = streams_max;
                    world.reload(site.proxies[0])?;
                }
                let [host, greedy] = ["pages", "greedy"].map(|name| world.net().add_host(name));
                site.files = world.serve(host, 7, Service::HttpSource(2_000))?;
                site.http2_window_bytes = 0;
                let mut unread = Vec::new();
                for _ in 0..STREAMS_MAX / 8 {
                    unread.push(site.unread(world, greedy, true, 10).await?);
                    reaches(world, site.proxies[0], site.agent, &site.echo).await?;
                }
                world.run_for(SECOND).await;
                let open = world.metrics(site.proxies[0])?.get("mesh_streams_open")?;
                ensure!(
                    open == f64::from(streams_max / 2),
                    "{open} streams are open"
                );
                Ok(())
            },
        )?;
    }
    Ok(())
}

/// Readers that take a byte now and then fill their windows like those that take none.
#[test]
fn trickling_readers_count_as_stalled() -> Result {
    run("trickling_readers_count_as_stalled", async |world| {
        let site = Downloads::start(world, 1).await?;
        let (proxy, mut readers) = (site.proxies[1], JoinSet::new());
        for _ in 0..BUDGET + 2 {
            let mut stream = world.dial(proxy, site.agent, &site.files.rule()).await?;
            stream
                .write_all(b"GET / HTTP/1.1\r\nHost: files\r\n\r\n")
                .await?;
            readers.spawn(async move {
                while stream.read_u8().await.is_ok() {
                    tokio::time::sleep(SECOND / 10).await;
                }
            });
        }
        world.run_for(5 * SECOND).await;
        ensure!(world.metrics(proxy)?.get(CUT)? == 2.0);
        reaches(world, proxy, site.agent, &site.echo).await
    })
}

#[test]
fn streams_without_data_are_not_stalled() -> Result {
    run("streams_without_data_are_not_stalled", async |world| {
        let site = Downloads::start(world, 1).await?;
        let (proxy, mut streams) = (site.proxies[1], Vec::new());
        for _ in 0..2 * BUDGET {
            streams.push(world.dial(proxy, site.agent, &site.echo.rule()).await?);
        }
        world.run_for(5 * SECOND).await;
        for stream in streams {
            mesh_harness::sim::echoes(stream, b"still open").await?;
        }
        Ok(())
    })
}
