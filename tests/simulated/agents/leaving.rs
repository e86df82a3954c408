//! Agents that shut down gracefully under load, as in a restart.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use certs::{Credentials, Kind};
use http::Request;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use mesh_harness::Result;
use mesh_harness::fleet::{exposed, http_ingress};
use mesh_harness::sim::{Fleet, HostId, Link, NodeId, Running, Service, World, echoes, run};
use node::Stream;
use node::config::{AgentConfig, DuplicateNames};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinHandle;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The default of `agent.drain_deadline`.
const DRAIN_DEADLINE: Duration = Duration::from_secs(30);

/// The name that all processes of the agent share.
const AGENT: &str = "twin";

/// The address of the echo service on the host of each process.
const ECHO: &str = "127.0.0.1:7";

/// Proxies, and the certificate that all processes of one agent share.
struct AgentProcesses {
    proxies: Vec<NodeId>,
    credentials: Arc<Credentials>,
}

impl AgentProcesses {
    async fn start(
        world: &mut World,
        proxies: usize,
        duplicate_names: DuplicateNames,
    ) -> Result<Self> {
        world.net().set_default_link(Link::latency(10 * MS));
        let Fleet { proxies, .. } = Fleet::builder(proxies, 0)
            .each_proxy(&|plan| {
                plan.config.duplicate_names = duplicate_names;
                plan.config.ingresses = vec![exposed(http_ingress(), 8123)];
                Ok(())
            })
            .start(world)
            .await?;
        let credentials = world.pki().issue(Kind::Agent, AGENT)?;
        Ok(Self {
            proxies,
            credentials,
        })
    }

    /// Starts a process of the agent that connects to these proxies only.
    async fn process(&self, world: &mut World, proxies: &[NodeId]) -> Result<(NodeId, Running)> {
        let addresses = proxies.iter().map(|proxy| world.quic_addr(*proxy));
        let addresses: Vec<_> = addresses.map(|address| address.to_string()).collect();
        let count = u32::try_from(proxies.len())?;
        let started = world
            .start_agents_with(1, &mut |_, plan| {
                let quic = plan.config.common.quic.clone();
                plan.config = AgentConfig::new(self.credentials.clone(), addresses.clone());
                plan.config.common.quic = quic;
                plan.config.connection_count = Some(count);
                plan.allow(&["127.0.0.1:*".into()])
            })
            .await?;
        let echo = world.serve_loopback(started[0], 7, Service::Echo)?;
        Ok((started[0], echo))
    }

    /// As [`AgentProcesses::process`], and connected.
    async fn connected(&self, world: &mut World, proxies: &[NodeId]) -> Result<(NodeId, Running)> {
        let (agent, echo) = self.process(world, proxies).await?;
        world
            .until("the agent is connected", |w| {
                w.connections(agent) == proxies.len()
            })
            .await?;
        Ok((agent, echo))
    }
}

async fn dial(world: &World, proxy: NodeId) -> Result<Stream> {
    Ok(world.proxy(proxy)?.dialer(AGENT)?.dial(ECHO).await?)
}

/// A short request.
async fn ask(world: &World, proxy: NodeId) -> Result {
    echoes(dial(world, proxy).await?, b"hello").await
}

/// A stream that stays open.
async fn open_stream(world: &World, proxy: NodeId) -> Result<Stream> {
    let mut stream = dial(world, proxy).await?;
    stream.write_all(b"x").await?;
    stream.read_exact(&mut [0]).await?;
    Ok(stream)
}

/// Sends a request through each proxy every 50 ms until the agent has left or the time is up. Returns the time since
/// the start and the reason of each failure.
async fn load(
    world: &World,
    proxies: &[NodeId],
    left: &JoinHandle<u64>,
    time: Duration,
) -> Vec<(Duration, String)> {
    let started = world.elapsed();
    let since = || world.elapsed() - started;
    let mut failed = Vec::new();
    while !left.is_finished() && since() < time {
        for proxy in proxies {
            let at = since();
            if let Err(error) = ask(world, *proxy).await {
                failed.push((at, error.to_string()));
            }
        }
        world.run_for(50 * MS).await;
    }
    failed
}

#[test]
fn an_agent_serves_until_its_earlier_streams_have_ended() -> Result {
    for count in [1, 3] {
        let name = "an_agent_serves_until_its_earlier_streams_have_ended";
        run(name, async |world| {
            let fleet = AgentProcesses::start(world, count, DuplicateNames::Newest).await?;
            let proxies = &fleet.proxies;
            let (agent, _) = fleet.connected(world, proxies).await?;
            let running = open_stream(world, proxies[0]).await?;
            let left = tokio::spawn(world.leave(agent)?);
            let failed = load(world, proxies, &left, 10 * SECOND).await;
            ensure!(failed.is_empty() && !left.is_finished(), "{failed:?}");
            // New requests do not delay the end of the agent.
            let started = world.elapsed();
            echoes(running, b"the end").await?;
            load(world, proxies, &left, DRAIN_DEADLINE).await;
            let took = world.elapsed() - started;
            ensure!(took < SECOND, "{count} proxies: ended after {took:?}");
            ensure!(left.await? == 0, "streams were cut");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn requests_alone_do_not_delay_the_end_of_an_agent() -> Result {
    let name = "requests_alone_do_not_delay_the_end_of_an_agent";
    run(name, async |world| {
        let fleet = AgentProcesses::start(world, 2, DuplicateNames::Newest).await?;
        let (agent, echo) = fleet.connected(world, &fleet.proxies).await?;
        let started = world.elapsed();
        let left = world.leave(agent)?;
        // Some requests are open at any time.
        let requests = async {
            loop {
                let _ = tokio::join!(
                    ask(world, fleet.proxies[0]),
                    ask(world, fleet.proxies[1]),
                    world.run_for(5 * MS)
                );
            }
        };
        tokio::select! {
            cut = left => ensure!(cut == 0, "streams were cut"),
            () = requests => {}
        }
        let took = world.elapsed() - started;
        ensure!(took < SECOND, "ended after {took:?}");
        ensure!(echo.stats.open() == 0);
        Ok(())
    })
}

/// Only the stream that was open for the whole time is cut.
#[test]
fn an_agent_serves_until_shortly_before_its_deadline() -> Result {
    let name = "an_agent_serves_until_shortly_before_its_deadline";
    run(name, async |world| {
        let fleet = AgentProcesses::start(world, 2, DuplicateNames::Newest).await?;
        let proxies = &fleet.proxies;
        let (agent, _) = fleet.connected(world, proxies).await?;
        let mut running = open_stream(world, proxies[0]).await?;
        let started = world.elapsed();
        let left = tokio::spawn(world.leave(agent)?);
        let failed = load(world, proxies, &left, 2 * DRAIN_DEADLINE).await;
        let took = world.elapsed() - started;
        ensure!(
            took >= DRAIN_DEADLINE && took < DRAIN_DEADLINE + SECOND,
            "{took:?}"
        );
        ensure!(left.await? == 1, "one stream was open at the deadline");
        ensure!(
            running.read(&mut [0]).await.is_err(),
            "the stream ended as if it were complete"
        );
        let (first, why) = failed.first().context("dials at the end are refused")?;
        ensure!(
            *first >= DRAIN_DEADLINE - SECOND - 100 * MS && why.contains(": draining: "),
            "{first:?}: {why}"
        );
        Ok(())
    })
}

/// While the agent has an open stream, the proxy reports it as draining, and only afterwards as unknown.
#[test]
fn an_agent_that_accepts_no_more_dials_is_reported_as_draining() -> Result {
    let name = "an_agent_that_accepts_no_more_dials_is_reported_as_draining";
    run(name, async |world| {
        let fleet = AgentProcesses::start(world, 1, DuplicateNames::Newest).await?;
        let proxy = fleet.proxies[0];
        let (agent, _) = fleet.connected(world, &[proxy]).await?;
        let running = open_stream(world, proxy).await?;
        let left = tokio::spawn(world.leave(agent)?);
        world.run_for(DRAIN_DEADLINE - 800 * MS).await;
        let refusal = async || ask(world, proxy).await.err().context("a dial succeeded");
        ensure!(refusal().await?.to_string().contains(": draining: "));
        ensure!(get(world, world.net().add_host("user"), proxy).await? == 503);
        echoes(running, b"the end").await?;
        ensure!(left.await? == 0);
        world.run_for(SECOND).await;
        ensure!(refusal().await?.to_string().contains(": no_agent: "));
        Ok(())
    })
}

/// Proxies prefer another process of the same name to a leaving one, even if only a peer is connected to it.
#[test]
fn another_process_takes_the_dials_of_one_that_leaves() -> Result {
    let name = "another_process_takes_the_dials_of_one_that_leaves";
    for duplicate_names in [DuplicateNames::Newest, DuplicateNames::Refuse] {
        run(name, async |world| {
            let fleet = AgentProcesses::start(world, 2, duplicate_names).await?;
            let proxies = &fleet.proxies;
            let (old, old_echo) = fleet.connected(world, proxies).await?;
            let running = open_stream(world, proxies[0]).await?;
            let left = tokio::spawn(world.leave(old)?);
            let failed = load(world, proxies, &left, 2 * SECOND).await;
            ensure!(failed.is_empty(), "{failed:?}");

            let (_, new_echo) = fleet.connected(world, &proxies[1..]).await?;
            let before = old_echo.stats.accepted();
            let failed = load(world, proxies, &left, 2 * SECOND).await;
            ensure!(failed.is_empty() && !left.is_finished(), "{failed:?}");
            ensure!(
                old_echo.stats.accepted() == before,
                "the leaving process received a dial"
            );
            ensure!(new_echo.stats.accepted() >= 20);
            drop(running);
            ensure!(left.await? == 0);
            Ok(())
        })?;
    }
    Ok(())
}

/// An agent that was refused as a duplicate is accepted once the other one leaves. The other one serves until then.
#[test]
fn a_refused_duplicate_takes_over_without_a_gap() -> Result {
    let name = "a_refused_duplicate_takes_over_without_a_gap";
    run(name, async |world| {
        let fleet = AgentProcesses::start(world, 2, DuplicateNames::Refuse).await?;
        let proxies = &fleet.proxies;
        let (old, _) = fleet.connected(world, proxies).await?;
        let (new, new_echo) = fleet.process(world, proxies).await?;
        world.run_for(60 * SECOND).await;
        ensure!(world.connections(new) == 0);
        let running = open_stream(world, proxies[0]).await?;
        let left = tokio::spawn(world.leave(old)?);
        let failed = load(world, proxies, &left, DRAIN_DEADLINE - 2 * SECOND).await;
        ensure!(failed.is_empty(), "{failed:?}");
        ensure!(world.connections(new) > 0 && new_echo.stats.accepted() > 0);
        drop(running);
        left.await?;
        Ok(())
    })
}

async fn get(world: &World, user: HostId, proxy: NodeId) -> Result<u16> {
    let ip = world.net().ip(proxy);
    let socket = world.connect(user, SocketAddr::new(ip, 8123)).await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
    let connection = tokio::spawn(connection);
    let request = Request::get(format!("/client/{AGENT}/http/127.0.0.1:80/"))
        .header("host", format!("{ip}:8123"))
        .body(Full::new(Bytes::new()))?;
    let response = sender.send_request(request).await?;
    let status = response.status().as_u16();
    response.into_body().collect().await?;
    drop(sender);
    connection.await??;
    Ok(status)
}

/// A proxy without a connection to the agent forwards dials to its peer. Idle connections of the HTTP ingresses of
/// both proxies do not delay the end of the agent.
#[test]
fn idle_http_connections_do_not_keep_an_agent() -> Result {
    let name = "idle_http_connections_do_not_keep_an_agent";
    run(name, async |world| {
        let fleet = AgentProcesses::start(world, 2, DuplicateNames::Newest).await?;
        let proxies = &fleet.proxies;
        let (agent, _) = fleet.connected(world, &proxies[..1]).await?;
        let web = world.serve_loopback(agent, 80, Service::HttpEcho)?;
        let user = world.net().add_host("user");
        for proxy in proxies {
            ensure!(get(world, user, *proxy).await? == 200);
        }
        ensure!(
            web.stats.open() == 2,
            "an ingress has closed its connection"
        );
        let running = open_stream(world, proxies[1]).await?;
        let left = tokio::spawn(world.leave(agent)?);
        world
            .within(2 * SECOND, "idle connections are closed", |_| {
                web.stats.open() == 0
            })
            .await?;
        for _ in 0..20 {
            for proxy in proxies {
                ensure!(get(world, user, *proxy).await? == 200);
            }
            world.run_for(100 * MS).await;
        }
        let started = world.elapsed();
        echoes(running, b"the end").await?;
        ensure!(left.await? == 0);
        let took = world.elapsed() - started;
        ensure!(took < 2 * SECOND, "ended after {took:?}");
        Ok(())
    })
}
