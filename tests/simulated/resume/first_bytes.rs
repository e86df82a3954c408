//! A client sends its request with the dial, and the path fails before the stream has settled.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use mesh_harness::Result;
use mesh_harness::sim::{NodeId, World, run};
use node::net::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, timeout};

use super::ends::agent_settings;
use super::support::{MS, Resumable, SECOND, detached_streams, resumptions};

const REQUEST: &[u8] = b"pay 1;";

/// The target's side: echoes on every connection, and records all that it has received.
async fn serve(fleet: &Resumable, received: &RefCell<Vec<u8>>) -> Result {
    let echo = async |mut socket: Box<dyn Socket>| {
        let mut buffer = [0; 64];
        while let Ok(bytes @ 1..) = socket.read(&mut buffer).await {
            received.borrow_mut().extend(&buffer[..bytes]);
            let _ = socket.write_all(&buffer[..bytes]).await;
        }
    };
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(()) = connections.next() => {}
            accepted = fleet.target.listener.accept() => connections.push(echo(accepted?)),
        }
    }
}

/// Runs `scenario` while the target serves, and checks that the target has received exactly `requests` requests.
async fn expect_requests(
    fleet: &Resumable,
    requests: usize,
    scenario: impl Future<Output = Result>,
) -> Result {
    let received = RefCell::default();
    tokio::select! {
        biased;
        result = scenario => result?,
        result = serve(fleet, &received) => bail!("the target has failed: {result:?}"),
    }
    let received = String::from_utf8(received.into_inner())?;
    ensure!(
        received.as_bytes() == REQUEST.repeat(requests),
        "the target received {received:?}"
    );
    Ok(())
}

/// Sends a request on a new connection, and returns the time until its answer.
async fn request(fleet: &Resumable) -> Result<Duration> {
    let started = Instant::now();
    let mut socket = fleet.user.connect().await?;
    socket.write_all(REQUEST).await?;
    let mut answer = [0; REQUEST.len()];
    timeout(30 * SECOND, socket.read_exact(&mut answer)).await??;
    let waited = started.elapsed();

    socket.shutdown().await?;
    let rest = timeout(30 * SECOND, socket.read(&mut [0])).await??;
    ensure!(answer == REQUEST && rest == 0, "the answer is wrong");
    Ok(waited)
}

fn users_proxy(world: &World, fleet: &Resumable) -> Result<NodeId> {
    let mut proxies = fleet.proxies.iter().copied();
    let found = proxies.find(|proxy| world.name(*proxy) == fleet.user.proxy());
    found.context("the user has no proxy")
}

/// Each link takes 10 ms, so the delays cover every step from the dial to the confirmation of the ticket. The proxy
/// returns afterwards, and passes on what it has kept.
#[test]
fn a_request_arrives_once_whenever_its_proxy_fails() -> Result {
    run(
        "a_request_arrives_once_whenever_its_proxy_fails",
        async |world| {
            let fleet = Resumable::start(world).await?;
            for is_frozen in [true, false] {
                for delay in (0..90).step_by(7) {
                    let scenario = async {
                        // The ticket of this stream lets the next one send its request at once.
                        request(&fleet).await?;
                        let proxy = users_proxy(world, &fleet)?;
                        let fail = async {
                            sleep(delay * MS).await;
                            if is_frozen {
                                world.freeze(proxy);
                            } else {
                                world.net().cut_one_way(proxy, fleet.user_host);
                            }
                        };
                        let waited = tokio::join!(request(&fleet), fail).0?;
                        ensure!(waited < 4 * SECOND, "the answer took {waited:?}");

                        world.thaw(proxy);
                        world.net().heal_all();
                        world.run_for(40 * SECOND).await;
                        ensure!(detached_streams(world, fleet.agent)? == 0.0);
                        Ok(())
                    };
                    expect_requests(&fleet, 2, scenario)
                        .await
                        .with_context(|| format!("after {delay} ms, frozen: {is_frozen}"))?;
                }
            }
            // Some streams were found at the agent, and others had not reached it.
            ensure!(resumptions(world, fleet.agent, "ok")? > 0.0);
            ensure!(resumptions(world, fleet.agent, "bad_target")? > 0.0);
            Ok(())
        },
    )
}

#[test]
fn a_request_travels_with_the_dial_from_the_second_stream_on() -> Result {
    let name = "a_request_travels_with_the_dial_from_the_second_stream_on";
    run(name, async |world| {
        let fleet = Resumable::start(world).await?;
        expect_requests(&fleet, 2, async {
            let first = request(&fleet).await?;
            let second = request(&fleet).await?;
            ensure!(second + 15 * MS < first, "{first:?}, and then {second:?}");
            Ok(())
        })
        .await
    })
}

/// The user still has a ticket of the former process, whose ids the new one does not know.
#[test]
fn a_request_arrives_once_at_a_new_process_of_the_agent() -> Result {
    // An agent that does not resume refuses the dial with an id, and gets another one.
    for (resume_timeout, dials) in [(15 * SECOND, 1.0), (Duration::ZERO, 2.0)] {
        run(
            "a_request_arrives_once_at_a_new_process_of_the_agent",
            async |world| {
                let fleet = Resumable::start(world).await?;
                let first = world.config(fleet.agent).common().clone();
                let settings = agent_settings(world, resume_timeout)?;
                let _open = fleet.open().await?;
                let newer = world
                    .start_agents_with(1, &mut |_, plan| {
                        plan.config.common = first.clone();
                        plan.load(&settings);
                        plan.allow(&[fleet.target.address.to_string()])
                    })
                    .await?;
                world
                    .until("the newer process is connected", |w| w.all_hold(&newer, 2))
                    .await?;
                expect_requests(&fleet, 1, async { request(&fleet).await.map(drop) }).await?;
                ensure!(world.metrics(newer[0])?.sum("mesh_agent_dials_total") == dials);
                Ok(())
            },
        )?;
    }
    Ok(())
}
