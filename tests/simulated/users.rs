//! Users that lose their proxy: a client with local ports, in virtual time.

mod certificates;
mod detours;
mod first_dial;
mod isolated;
mod leaving;
mod near;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::services::pattern;
use mesh_harness::sim::{
    Action, Answer, HostId, Link, NodeId, Running, Service, Transport, World, echoes, run,
};
use node::clock::WallClock;
use node::net::{Network, Socket};
use node::random::Random;
use node::user::forward::Forwarder;
use node::user::spec::Local;
use node::user::{Event, MoveReason, UserClient, UserConfig, UserParts};
use tokio::task::JoinSet;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// A user on a host, with one forward.
pub(crate) struct User {
    pub(crate) client: UserClient,
    forwarder: Forwarder,
    network: Arc<dyn Network>,
    local: SocketAddr,
    events: Arc<Mutex<Vec<Event>>>,
}

impl User {
    pub(crate) fn start(
        world: &World,
        host: HostId,
        proxies: Vec<String>,
        forward: &str,
    ) -> Result<Self> {
        Self::start_with_clock(world, host, proxies, forward, WallClock::system())
    }

    pub(crate) fn start_with_clock(
        world: &World,
        host: HostId,
        proxies: Vec<String>,
        forward: &str,
        clock: WallClock,
    ) -> Result<Self> {
        let network: Arc<dyn Network> = world.net().network(host);
        let events = Arc::new(Mutex::new(Vec::new()));
        let reported = events.clone();
        let mut config = UserConfig::new(world.pki().issue(Kind::User, "alice")?, proxies);
        config.quic.mtu_max = 1472;
        let parts = UserParts {
            network: network.clone(),
            random: Random::seeded(world.seed()),
            clock,
            on_event: Arc::new(move |event| reported.lock().unwrap().push(event.clone())),
        };
        let client = UserClient::start(config, parts)?;
        let forwarder = Forwarder::start(&client, &*network, &[forward.parse()?], 1000)?;
        let Local::Tcp(local) = forwarder.listening()[0].local else {
            bail!("not TCP")
        };
        Ok(Self {
            client,
            forwarder,
            network,
            local,
            events,
        })
    }

    pub(crate) fn count(&self, wanted: impl Fn(&Event) -> bool) -> usize {
        let events = self.events.lock().unwrap();
        events.iter().filter(|event| wanted(event)).count()
    }

    /// The name of the proxy in use; empty when there is none.
    pub(crate) fn proxy(&self) -> String {
        self.client
            .proxy()
            .map(|(name, _)| name.to_string())
            .unwrap_or_default()
    }

    pub(crate) async fn connect(&self) -> Result<Box<dyn Socket>> {
        let local = SocketAddr::from((Ipv4Addr::LOCALHOST, self.local.port()));
        Ok(self.network.connect(local).await?)
    }

    /// Sends bytes through a new local connection and expects them back.
    pub(crate) async fn echoes(&self, bytes: &[u8]) -> Result {
        echoes(self.connect().await?, bytes).await
    }

    pub(crate) async fn stop(self) -> usize {
        let cut = self.forwarder.shutdown(10 * SECOND).await;
        self.client.shutdown().await;
        cut
    }
}

/// Starts `proxies` proxies, one agent with an echo service that is connected to all of them, and a host for the
/// user.
pub(crate) async fn fleet(
    world: &mut World,
    proxies: usize,
) -> Result<(Vec<NodeId>, NodeId, Running, HostId)> {
    fleet_of(world, proxies, Duration::ZERO).await
}

/// Like [`fleet`], with a `drain_notice` for the proxies.
pub(crate) async fn fleet_of(
    world: &mut World,
    proxies: usize,
    drain_notice: Duration,
) -> Result<(Vec<NodeId>, NodeId, Running, HostId)> {
    let proxies = world
        .start_proxies_with(proxies, &mut |_, plan| {
            plan.config.drain_notice = drain_notice;
            Ok(())
        })
        .await?;
    let target = world.net().add_host("services");
    let echo = world.serve(target, 7, Service::Echo)?;
    let agents = world
        .start_agents_with(1, &mut |_, plan| plan.allow(&[echo.rule()]))
        .await?;
    world
        .until("the agent is connected", |w| {
            w.all_hold(&agents, proxies.len())
        })
        .await?;
    let host = world.net().add_host("user");
    Ok((proxies, agents[0], echo, host))
}

pub(crate) fn addresses(world: &World, proxies: &[NodeId]) -> Vec<String> {
    proxies
        .iter()
        .map(|proxy| world.quic_addr(*proxy).to_string())
        .collect()
}

#[test]
fn the_death_of_a_proxy_costs_an_idle_user_no_connection() -> Result {
    let name = "the_death_of_a_proxy_costs_an_idle_user_no_connection";
    run(name, async |world| {
        world.net().set_default_link(Link::latency(20 * MS));
        let (proxies, _, echo, host) = fleet(world, 2).await?;
        let forward = format!("0:a-1/{}", echo.address);
        let user = User::start(world, host, addresses(world, &proxies), &forward)?;
        user.echoes(&pattern(0, 300_000)).await?;
        ensure!(user.proxy() == "proxy-1");
        world.run_for(60 * SECOND).await;
        world.kill(proxies[0]);
        // The loss is not detected yet. Clients send at once, and no connection is lost.
        let started = world.elapsed();
        let bytes = pattern(0, 50_000);
        let all = (0..20).map(|_| user.echoes(&bytes));
        for outcome in futures_util::future::join_all(all).await {
            outcome?;
        }
        let took = world.elapsed() - started;
        ensure!(took < 5 * SECOND, "took {took:?}");
        ensure!(user.proxy() == "proxy-2");
        let moved = |event: &Event| {
            matches!(
                event,
                Event::Moved {
                    why: MoveReason::Silent,
                    ..
                }
            )
        };
        ensure!(user.count(moved) == 1);
        ensure!(user.count(|event| matches!(event, Event::Refused { .. })) == 0);
        ensure!(user.stop().await == 0);
        Ok(())
    })
}

#[test]
fn the_first_address_that_answers_is_used() -> Result {
    run("the_first_address_that_answers_is_used", async |world| {
        world.net().set_default_link(Link::latency(20 * MS));
        let (proxies, _, echo, host) = fleet(world, 1).await?;
        // A host without a proxy, a host that is off, and the only working proxy.
        let (empty, off) = (world.net().add_host("empty"), world.net().add_host("off"));
        world.net().kill(off);
        let ips = [empty, off, proxies[0].into()].map(|host| world.net().ip(host));
        world
            .net()
            .set_name("proxies.example.com", Answer::Addresses(ips.to_vec()));
        world.net().set_name("nowhere.example.com", Answer::Silence);
        let named = vec![
            "nowhere.example.com:7443".to_owned(),
            "proxies.example.com:7443".to_owned(),
        ];
        let user = User::start(world, host, named, &format!("0:a-1/{}", echo.address))?;
        let started = world.elapsed();
        user.echoes(b"hello").await?;
        let took = world.elapsed() - started;
        // Each silent address costs a short delay, not its handshake timeout.
        ensure!(took < 4 * SECOND, "took {took:?}");
        ensure!(user.count(|event| matches!(event, Event::Unreachable { .. })) == 0);
        user.stop().await;
        Ok(())
    })
}

#[test]
fn proxies_come_and_go_under_load() -> Result {
    run("proxies_come_and_go_under_load", async |world| {
        world
            .net()
            .set_default_link(Link::latency(10 * MS).jittery(3 * MS).lossy(0.01));
        let (proxies, agent, echo, host) = fleet(world, 3).await?;
        let forward = format!("0:a-1/{}", echo.address);
        let user = Arc::new(User::start(
            world,
            host,
            addresses(world, &proxies),
            &forward,
        )?);
        // Resumable streams would not break.
        user.client.set_resume_timeout(Duration::ZERO);
        user.client.connected().await?;
        let mut losses = 0;
        for round in 0..world.size(3, 6) {
            // A transfer in flight may break when the proxy leaves, but must never look complete.
            let mut load = JoinSet::new();
            for worker in 0..20u64 {
                let user = user.clone();
                load.spawn(async move {
                    let bytes = pattern(worker, 200_000);
                    let mut broken = 0;
                    for _ in 0..5 {
                        if let Err(error) = user.echoes(&bytes).await {
                            ensure!(error.is::<std::io::Error>(), "round {round}: {error}");
                            broken += 1;
                        }
                    }
                    Ok(broken)
                });
            }
            world.run_for(150 * MS).await;
            let index: usize = user
                .proxy()
                .strip_prefix("proxy-")
                .context("none")?
                .parse()?;
            let used = proxies[index - 1];
            let drains = round % 3 == 2;
            match round % 3 {
                0 => world.kill(used),
                1 => world.net().freeze(used),
                _ => {
                    world.stop(used).await?;
                }
            }
            let mut broken = 0;
            while let Some(worker) = load.join_next().await {
                broken += worker??;
            }
            // Twenty transfers at a time were in flight, and a few more may fail. A graceful shutdown loses none.
            ensure!(
                broken <= if drains { 0 } else { 40 },
                "round {round}: {broken} broken"
            );
            losses += broken;
            user.echoes(&pattern(0, 100_000)).await?;
            if round % 3 == 1 {
                world.net().thaw(used);
            } else {
                // As when a process ends: its sockets close at once, and its memory is freed soon after.
                world.kill(used);
                world.run_for(SECOND).await;
                world.restart(used).await?;
            }
            world
                .until("the agent is connected again", |w| w.all_hold(&[agent], 3))
                .await?;
        }
        ensure!(
            losses > 0,
            "no transfer was in flight when the proxies left"
        );
        let user = Arc::into_inner(user).context("a worker still runs")?;
        ensure!(user.forwarder.open() == 0);
        user.stop().await;
        Ok(())
    })
}

#[test]
fn a_connection_waits_for_a_proxy_for_a_limited_time() -> Result {
    let name = "a_connection_waits_for_a_proxy_for_a_limited_time";
    run(name, async |world| {
        let (proxies, agent, echo, host) = fleet(world, 1).await?;
        world.kill(proxies[0]);
        let forward = format!("0:a-1/{}", echo.address);
        let user = User::start(world, host, addresses(world, &proxies), &forward)?;
        let sent = world.net().count(Transport::Udp, Action::Sent);
        let started = world.elapsed();
        let error = user.echoes(b"anybody").await.expect_err("nobody");
        ensure!(error.is::<std::io::Error>(), "{error}");
        let waited = world.elapsed() - started;
        ensure!(waited >= 14 * SECOND && waited <= 16 * SECOND, "{waited:?}");
        let no_proxy = |event: &Event| {
            matches!(
                event,
                Event::Refused {
                    reason: "no_proxy",
                    ..
                }
            )
        };
        ensure!(user.count(no_proxy) == 1);
        // The client keeps trying, reports it now and then, and does not flood the network.
        world.run_for(600 * SECOND).await;
        let reported = user.count(|event| matches!(event, Event::Unreachable { .. }));
        ensure!((5..=12).contains(&reported), "reported {reported} times");
        let packets = world.net().count(Transport::Udp, Action::Sent) - sent;
        ensure!(packets < 2_000, "{packets} packets in ten minutes");

        world.restart(proxies[0]).await?;
        world
            .until("the agent is connected again", |w| w.all_hold(&[agent], 1))
            .await?;
        world
            .until("the user is connected again", |_| user.proxy() == "proxy-1")
            .await?;
        user.echoes(b"at last").await?;
        // One connection arrives while there is no proxy, and in time for the next one.
        world.net().cut(host, proxies[0]);
        world
            .until("the user has detected the loss", |_| {
                user.proxy().is_empty()
            })
            .await?;
        let healed = async {
            world.run_for(3 * SECOND).await;
            world.net().heal(host, proxies[0]);
        };
        let bytes = pattern(0, 100_000);
        let (outcome, ()) = tokio::join!(user.echoes(&bytes), healed);
        outcome?;
        user.stop().await;
        Ok(())
    })
}

#[test]
fn a_leaving_agent_does_not_move_the_user() -> Result {
    let name = "a_leaving_agent_does_not_move_the_user";
    run(name, async |world| {
        let (proxies, agent, echo, host) = fleet(world, 2).await?;
        let forward = format!("0:a-1/{}", echo.address);
        let user = User::start(world, host, addresses(world, &proxies), &forward)?;
        let mut open = user.connect().await?;
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        open.write_all(b"x").await?;
        open.read_exact(&mut [0]).await?;
        // The agent leaves, and serves for nearly as long as it waits for the stream: 30 s.
        let dialling = async {
            tokio::time::sleep(SECOND).await;
            let mut refused = 0;
            for _ in 0..300 {
                refused += usize::from(user.echoes(b"hello").await.is_err());
                tokio::time::sleep(100 * MS).await;
            }
            refused
        };
        let (cut, refused) = tokio::join!(world.stop(agent), dialling);
        ensure!(cut? == 1 && refused > 0, "{refused} refused");
        let moves = user.count(|event| matches!(event, Event::Moved { .. }));
        ensure!(moves == 0, "moved {moves} times");
        user.stop().await;
        Ok(())
    })
}

/// A proxy notifies its users before it leaves, so that they move before it refuses any dial. Users without another
/// proxy stay for as long as it serves.
#[test]
fn users_move_while_their_proxy_still_serves() -> Result {
    run("users_move_while_their_proxy_still_serves", async |world| {
        let (proxies, _, echo, host) = fleet_of(world, 2, 5 * SECOND).await?;
        let forward = format!("0:a-1/{}", echo.address);
        let user = User::start(world, host, addresses(world, &proxies), &forward)?;
        user.echoes(b"here").await?;
        ensure!(user.proxy() == "proxy-1");
        let left = tokio::spawn(world.leave(proxies[0])?);
        world
            .within(SECOND, "the user has moved", |_| user.proxy() == "proxy-2")
            .await?;
        let moved = |event: &Event| {
            matches!(
                event,
                Event::Moved {
                    why: MoveReason::Draining,
                    ..
                }
            )
        };
        ensure!(user.count(moved) == 1);
        user.echoes(b"there").await?;
        ensure!(left.await? == 0);

        let started = world.elapsed();
        let left = tokio::spawn(world.leave(proxies[1])?);
        while world.elapsed() - started < 4 * SECOND {
            user.echoes(b"still there").await?;
            tokio::time::sleep(100 * MS).await;
        }
        ensure!(user.proxy() == "proxy-2" && user.count(moved) == 1);
        ensure!(user.count(|event| matches!(event, Event::Refused { .. })) == 0);
        left.await?;
        user.stop().await;
        Ok(())
    })
}

/// QUIC raises the stream limit as streams are used: a user that opens many at once waits a few round trips for them,
/// and is not refused.
#[test]
fn many_connections_at_once_are_all_served() -> Result {
    let name = "many_connections_at_once_are_all_served";
    run(name, async |world| {
        world.net().set_default_link(Link::latency(100 * MS));
        let proxies = world.start_proxies(1).await?;
        let target = world.net().add_host("services");
        let echo = world.serve(target, 7, Service::Echo)?;
        let agents = world
            .start_agents_with(1, &mut |_, plan| {
                plan.config.common.quic.streams_max = 4096;
                plan.allow(&[echo.rule()])
            })
            .await?;
        world
            .until("the agent is connected", |w| w.all_hold(&agents, 1))
            .await?;
        let host = world.net().add_host("user");
        let forward = format!("0:a-1/{}", echo.address);
        let user = User::start(world, host, addresses(world, &proxies), &forward)?;
        user.client.connected().await?;
        let bytes = pattern(0, 1_000);
        let all = (0..1_000).map(|_| user.echoes(&bytes));
        let outcomes = futures_util::future::join_all(all).await;
        let failed = outcomes.iter().filter(|outcome| outcome.is_err()).count();
        ensure!(failed == 0, "{failed}: {:?}", user.events.lock().unwrap());
        user.stop().await;
        Ok(())
    })
}
