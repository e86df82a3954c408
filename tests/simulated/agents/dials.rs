//! Dials of agents through a fleet of proxies, in virtual time.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::fleet::service;
use mesh_harness::probe::Metrics;
use mesh_harness::services::pattern;
use mesh_harness::sim::{Fleet, Link, Service, World, echoes, run};
use mesh_proto::grant::{Grant, Permission};
use mesh_proto::refusal::Reason;
use node::Dialer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const MS: Duration = Duration::from_millis(1);

/// Long enough that the deadline of a dial passes before the connection times out.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Streams that a proxy accepts from an agent that may dial, without the control stream.
const STREAMS: usize = 255;

fn grant_dials_to_all() -> Result<Vec<Grant>> {
    Ok(vec![Grant {
        who: vec!["agent:*".parse()?],
        may: [Permission::Dial].into(),
        agents: None,
        targets: None,
    }])
}

/// Starts proxies, the first of which is the nearest to `a-1`, and two agents that are connected to all of them.
/// Each agent has a service `echo` on its own host.
async fn start(world: &mut World, proxies: usize) -> Result<Fleet> {
    world.net().set_default_link(Link::latency(20 * MS));
    let fleet = Fleet::builder(proxies, 2)
        .each_proxy(&|plan| {
            plan.config.grants = grant_dials_to_all()?;
            plan.config.common.quic.idle_timeout = IDLE_TIMEOUT;
            Ok(())
        })
        .each_agent(&|plan| {
            plan.config.common.quic.streams_max = 1024;
            plan.config.common.quic.idle_timeout = IDLE_TIMEOUT;
            plan.config.services = vec![service("echo", "127.0.0.1:7".parse()?)?];
            Ok(())
        })
        .allow("127.0.0.1:7")
        .connected(proxies)
        .start(world)
        .await?;
    for agent in &fleet.agents {
        world.serve_loopback(*agent, 7, Service::Echo)?;
    }
    for proxy in &fleet.proxies[1..] {
        let far = Link::latency(60 * MS);
        world.net().set_path(fleet.agents[0], *proxy, far);
    }
    // Until the round-trip times of the proxies differ.
    world.run_for(Duration::from_secs(120)).await;
    Ok(fleet)
}

fn dialer_of(world: &World, fleet: &Fleet) -> Result<Dialer> {
    let agent = world.bound(fleet.agents[0])?.agent().context("an agent")?;
    Ok(agent.dialer("a-2")?)
}

/// The number of dials that each proxy received.
fn received_dials(world: &World, fleet: &Fleet) -> Result<Vec<usize>> {
    fleet
        .proxies
        .iter()
        .map(|proxy| Ok(world.metrics(*proxy)?.sum("mesh_dials_total") as usize))
        .collect()
}

/// The dialer uses the nearest proxy, and all bytes arrive unchanged on a bad network.
#[test]
fn dials_use_the_nearest_proxy() -> Result {
    run("dials_use_the_nearest_proxy", async |world| {
        let fleet = start(world, 3).await?;
        let dialer = dialer_of(world, &fleet)?;
        for _ in 0..3 {
            echoes(dialer.dial("service:echo").await?, &pattern(1, 50_000)).await?;
        }
        ensure!(
            received_dials(world, &fleet)? == [3, 0, 0],
            "{:?}",
            received_dials(world, &fleet)?
        );
        let bad = Link::latency(20 * MS)
            .jittery(10 * MS)
            .lossy(0.03)
            .reordering(0.1);
        for node in [fleet.agents[0], fleet.agents[1]] {
            world.net().set_path(node, fleet.proxies[0], bad.clone());
        }
        echoes(dialer.dial("service:echo").await?, &pattern(2, 600_000)).await
    })
}

#[test]
fn dialers_accept_the_longest_deadline() -> Result {
    run("dialers_accept_the_longest_deadline", async |world| {
        let fleet = start(world, 1).await?;
        let of_agent = dialer_of(world, &fleet)?.deadline(Duration::MAX);
        echoes(of_agent.dial("service:echo").await?, b"x").await?;
        let proxy = world.proxy(fleet.proxies[0])?;
        let of_proxy = proxy.dialer("a-2")?.deadline(Duration::MAX);
        echoes(of_proxy.dial("service:echo").await?, b"x").await
    })
}

/// A silent proxy costs a second. After that, the dialer tries the next proxy first.
#[test]
fn a_silent_proxy_costs_a_second() -> Result {
    run("a_silent_proxy_costs_a_second", async |world| {
        let fleet = start(world, 2).await?;
        let dialer = dialer_of(world, &fleet)?;
        world.freeze(fleet.proxies[0]);
        let started = world.elapsed();
        echoes(dialer.dial("service:echo").await?, b"x").await?;
        ensure!(world.elapsed() - started < Duration::from_secs(2));
        ensure!(
            world.connections(fleet.agents[0]) == 2,
            "the agent has already disconnected"
        );
        let started = world.elapsed();
        echoes(dialer.dial("service:echo").await?, &pattern(1, 50_000)).await?;
        ensure!(world.elapsed() - started < Duration::from_secs(1));
        ensure!(received_dials(world, &fleet)? == [0, 2]);

        // Once the proxy is back and has answered a dial, it is the nearest again.
        world.thaw(fleet.proxies[0]);
        world
            .until("the agent is connected to both proxies", |w| {
                w.all_hold(&fleet.agents, 2)
            })
            .await
    })
}

/// If a connection is lost before the answer, the dialer retries through another proxy.
#[test]
fn a_dial_lost_before_the_answer_is_retried_elsewhere() -> Result {
    run(
        "a_dial_lost_before_the_answer_is_retried_elsewhere",
        async |world| {
            let fleet = start(world, 2).await?;
            let dialer = dialer_of(world, &fleet)?.deadline(Duration::from_secs(60));
            world.kill(fleet.proxies[0]);
            // No close arrives: the connection falls silent while the dial waits for an answer.
            let stream = dialer.dial("service:echo").await?;
            echoes(stream, &pattern(1, 50_000)).await?;
            let own = world.metrics(fleet.agents[0])?;
            ensure!(own.get(r#"mesh_agent_own_dials_total{result="ok"}"#)? == 1.0);
            Ok(())
        },
    )
}

/// Once the nearest proxy has its maximum of streams, the next dial uses another proxy. Without another proxy, the
/// dial soon fails as `overloaded`. A stream that ends makes room for a new one.
#[test]
fn a_full_proxy_is_skipped() -> Result {
    run("a_full_proxy_is_skipped", async |world| {
        let fleet = start(world, 2).await?;
        let dialer = dialer_of(world, &fleet)?;
        let mut held = Vec::new();
        for _ in 0..STREAMS {
            held.push(dialer.dial("service:echo").await?);
        }
        ensure!(
            received_dials(world, &fleet)? == [STREAMS, 0],
            "{:?}",
            received_dials(world, &fleet)?
        );
        let started = world.elapsed();
        let passed = dialer.dial("service:echo").await?;
        ensure!(world.elapsed() - started < Duration::from_secs(2));
        ensure!(received_dials(world, &fleet)? == [STREAMS, 1]);
        echoes(passed, &pattern(1, 50_000)).await?;

        world.kill(fleet.proxies[1]);
        world
            .until("the loss is detected", |w| {
                w.connections(fleet.agents[0]) == 1
            })
            .await?;
        let error = dialer.dial("service:echo").await.err().context("refused")?;
        ensure!(error.reason == Reason::Overloaded, "{error}");
        // quinn returns stream credit in batches.
        held.truncate(STREAMS / 2);
        world.run_for(Duration::from_secs(1)).await;
        echoes(dialer.dial("service:echo").await?, &pattern(2, 50_000)).await?;
        echoes(
            held.pop().context("no stream is open")?,
            &pattern(3, 50_000),
        )
        .await
    })
}

/// The agent's only proxy drains, and the agent cannot connect to the other one yet.
#[test]
fn an_agent_dials_through_a_draining_proxy_until_it_has_moved() -> Result {
    run("dials_through_a_draining_proxy", async |world| {
        let fleet = start(world, 2).await?;
        let dialer = dialer_of(world, &fleet)?;
        world.cut(fleet.agents[0], fleet.proxies[1]);
        world.run_for(2 * IDLE_TIMEOUT).await;

        let drain = tokio::spawn(world.leave(fleet.proxies[0])?);
        // The notice has ended, and the other agent has left this proxy.
        world.run_for(Duration::from_secs(15)).await;
        echoes(dialer.dial("service:echo").await?, &pattern(1, 50_000)).await?;
        ensure!(drain.await? == 0, "the drain cut a stream");
        Ok(())
    })
}

/// A draining proxy receives no new dials while it waits for its open streams, which continue.
#[test]
fn a_draining_proxy_is_tried_last() -> Result {
    run("a_draining_proxy_is_tried_last", async |world| {
        let fleet = start(world, 2).await?;
        let dialer = dialer_of(world, &fleet)?;
        let mut held = dialer.dial("service:echo").await?;
        ensure!(received_dials(world, &fleet)? == [1, 0]);
        let (agents, other) = (fleet.agents.clone(), fleet.proxies[1]);
        let drained = world.bound(fleet.proxies[0])?.registry().clone();
        let stopped = world.stop(fleet.proxies[0]);
        let dialling = async {
            // After the notice period, all agents know of the drain.
            tokio::time::sleep(Duration::from_secs(8)).await;
            for _ in 0..3 {
                echoes(dialer.dial("service:echo").await?, &pattern(1, 50_000)).await?;
            }
            held.write_all(b"still here").await?;
            let mut back = [0; 10];
            held.read_exact(&mut back).await?;
            ensure!(&back == b"still here");
            held.shutdown().await?;
            ensure!(held.read(&mut back).await? == 0);
            drop(held);
            anyhow::Ok(())
        };
        let (cut, dialled) = tokio::join!(stopped, dialling);
        dialled?;
        ensure!(cut? == 0, "the drain cut a stream");
        let received_dials = world.metrics(other)?.sum("mesh_dials_total");
        ensure!(received_dials == 3.0, "{received_dials}");
        let received_dials = Metrics::gather(&drained).sum("mesh_dials_total");
        ensure!(
            received_dials == 1.0,
            "the draining proxy received {received_dials} dials"
        );
        let own = world.metrics(agents[0])?;
        ensure!(own.get(r#"mesh_agent_own_dials_total{result="ok"}"#)? == 4.0);
        Ok(())
    })
}
