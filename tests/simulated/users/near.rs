//! Users with near and far proxies.

use std::time::Duration;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::sim::{Answer, HostId, Link, NodeId, Running, World, run};
use node::net::Socket;
use node::user::Event;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::users::{User, addresses, fleet_of};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Proxies at different distances from the user's host.
struct Scene {
    proxies: Vec<NodeId>,
    agent: NodeId,
    echo: Running,
    host: HostId,
}

impl Scene {
    async fn start(world: &mut World, round_trips_ms: &[u32]) -> Result<Self> {
        let (proxies, agent, echo, host) =
            fleet_of(world, round_trips_ms.len(), 29 * SECOND).await?;
        let scene = Self {
            proxies,
            agent,
            echo,
            host,
        };
        for (index, round_trip) in round_trips_ms.iter().enumerate() {
            scene.set_link(world, index, Link::latency(*round_trip * MS / 2));
        }
        Ok(scene)
    }

    fn set_link(&self, world: &World, index: usize, link: Link) {
        world.net().set_path(self.host, self.proxies[index], link);
    }

    /// Counts the connections and handshakes of all proxies.
    fn connections(&self, world: &World) -> Result<f64> {
        let count = |proxy: &NodeId| world.metrics(*proxy)?.get("mesh_quic_connections");
        self.proxies.iter().map(count).sum()
    }

    /// Starts a user that lists all proxies, and waits until the first one has accepted it.
    async fn user(&self, world: &World) -> Result<User> {
        self.user_of(world, addresses(world, &self.proxies)).await
    }

    async fn user_of(&self, world: &World, proxies: Vec<String>) -> Result<User> {
        let forward = format!("0:a-1/{}", self.echo.address);
        let user = User::start(world, self.host, proxies, &forward)?;
        user.client.connected().await?;
        ensure!(user.proxy() == "proxy-1");
        Ok(user)
    }
}

async fn stays(world: &World, user: &User, time: Duration) -> Result {
    let until = world.elapsed() + time;
    while world.elapsed() < until {
        world.run_for(500 * MS).await;
        ensure!(user.proxy() == "proxy-1", "moved to {:?}", user.proxy());
    }
    Ok(())
}

async fn reaches(world: &World, user: &User, proxy: &str, seconds: u32) -> Result {
    world
        .within(seconds * SECOND, proxy, |_| user.proxy() == proxy)
        .await?;
    Ok(())
}

async fn round_trip(world: &World, socket: &mut Box<dyn Socket>) -> Result<Duration> {
    let began = world.elapsed();
    socket.write_all(b"x").await?;
    socket.read_exact(&mut [0]).await?;
    Ok(world.elapsed() - began)
}

#[test]
fn a_user_moves_to_the_near_proxy_and_returns() -> Result {
    let name = "a_user_moves_to_the_near_proxy_and_returns";
    run(name, async |world| {
        let scene = Scene::start(world, &[100, 40, 4]).await?;
        let user = scene.user(world).await?;
        let mut resumable = user.connect().await?;
        ensure!(round_trip(world, &mut resumable).await? >= 100 * MS);
        user.client.set_resume_timeout(Duration::ZERO);
        let mut plain = user.connect().await?;
        round_trip(world, &mut plain).await?;

        reaches(world, &user, "proxy-3", 3).await?;
        world.run_for(SECOND).await;
        ensure!(round_trip(world, &mut resumable).await? < 60 * MS);
        ensure!(round_trip(world, &mut plain).await? >= 100 * MS);

        world.kill(scene.proxies[2]);
        round_trip(world, &mut resumable).await?;
        world.run_for(200 * SECOND).await;
        world.restart(scene.proxies[2]).await?;
        reaches(world, &user, "proxy-3", 70).await?;
        world.run_for(SECOND).await;
        ensure!(round_trip(world, &mut resumable).await? < 60 * MS);
        round_trip(world, &mut plain).await?;
        drop((plain, resumable));
        user.stop().await;
        Ok(())
    })
}

#[test]
fn a_user_finds_the_near_address_of_a_name() -> Result {
    let name = "a_user_finds_the_near_address_of_a_name";
    run(name, async |world| {
        let scene = Scene::start(world, &[100, 4]).await?;
        let ips = Vec::from_iter(scene.proxies.iter().map(|proxy| world.net().ip(proxy)));
        let publish = |count: usize| {
            let answer = Answer::Addresses(ips[..count].to_vec());
            world.net().set_name("mesh.example.com", answer);
        };
        publish(1);
        let port = world.quic_addr(scene.proxies[0]).port();
        let names = vec![format!("mesh.example.com:{port}")];
        let user = scene.user_of(world, names).await?;
        stays(world, &user, 30 * SECOND).await?;
        publish(2);
        reaches(world, &user, "proxy-2", 70).await?;
        user.stop().await;
        Ok(())
    })
}

#[test]
fn only_a_user_with_a_choice_probes() -> Result {
    for (round_trips, prefers_near, expects_probes) in [
        (&[60][..], true, false),
        (&[28, 20][..], true, false),
        (&[60, 20][..], false, false),
        (&[60, 50][..], true, true),
    ] {
        run("only_a_user_with_a_choice_probes", async |world| {
            let scene = Scene::start(world, round_trips).await?;
            world.run_for(20 * SECOND).await;
            let user = scene.user(world).await?;
            user.client.set_prefers_near(prefers_near);
            let before = scene.connections(world)?;
            for step in 0..200 {
                world.run_for(10 * MS).await;
                if scene.connections(world)? > before {
                    ensure!(expects_probes && step >= 99, "{round_trips:?} at {step}");
                    stays(world, &user, 5 * SECOND).await?;
                    ensure!(scene.connections(world)? <= before, "the probe is open");
                    return Ok(());
                }
            }
            ensure!(!expects_probes);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_user_avoids_a_near_proxy_that_is_unusable() -> Result {
    for fault in ["isolated", "draining", "frozen"] {
        let name = "a_user_avoids_a_near_proxy_that_is_unusable";
        run(name, async |world| {
            let scene = Scene::start(world, &[100, 4]).await?;
            let near = scene.proxies[1];
            world.run_for(20 * SECOND).await;
            let mut leaving = tokio::task::JoinSet::new();
            match fault {
                "isolated" => {
                    world.cut(near, scene.proxies[0]);
                    world.cut(near, scene.agent);
                }
                "draining" => drop(leaving.spawn(world.leave(near)?)),
                _ => world.freeze(near),
            }
            world.run_for(5 * SECOND).await;
            let user = scene.user(world).await?;
            stays(world, &user, 40 * SECOND).await?;
            // Only the event of the first connection.
            ensure!(user.count(|_: &Event| true) == 1, "{fault}");
            user.stop().await;
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_new_certificate_keeps_a_user_near() -> Result {
    run("a_new_certificate_keeps_a_user_near", async |world| {
        let scene = Scene::start(world, &[100, 4]).await?;
        let user = scene.user(world).await?;
        reaches(world, &user, "proxy-2", 3).await?;
        for _ in 0..2 {
            let renewed = world.pki().issue(Kind::User, "alice")?;
            user.client.dialer().set_credentials(&renewed)?;
            for _ in 0..50 {
                world.run_for(100 * MS).await;
                ensure!(user.proxy() == "proxy-2");
            }
        }
        user.stop().await;
        Ok(())
    })
}

#[test]
fn jitter_moves_no_user() -> Result {
    run("jitter_moves_no_user", async |world| {
        let scene = Scene::start(world, &[0, 0]).await?;
        scene.set_link(world, 0, Link::latency(30 * MS).jittery(20 * MS));
        scene.set_link(world, 1, Link::latency(22 * MS).jittery(20 * MS));
        let user = scene.user(world).await?;
        stays(world, &user, world.size(3_600, 86_400) * SECOND).await?;
        user.stop().await;
        Ok(())
    })
}
