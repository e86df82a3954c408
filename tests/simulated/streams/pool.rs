//! Connections to services that an HTTP ingress reuses for several requests. It reuses one only while a new dial
//! would be authorized in the same way and reach the same address.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use futures_util::future::try_join_all;
use http::{Method, Request};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use mesh_harness::Result;
use mesh_harness::fleet::{exposed, http_ingress};
use mesh_harness::sim::{Answer, Fleet, Link, NodeId, Running, Service, World, run};
use node::config::{NodeConfig, QuicConfig};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The time in which a config change of an agent reaches every proxy: three one-way trips, and a margin.
const NOTIFIED: Duration = Duration::from_millis(100);

/// The maximum age of a reused connection.
const AGE_MAX: Duration = Duration::from_secs(10);

/// Two proxies with an HTTP ingress each, an agent that is connected to the first one alone, two services, and a user
/// with an open connection to each proxy.
struct HttpUsers {
    fleet: Fleet,
    services: [Running; 2],
    users: Vec<SendRequest<Full<Bytes>>>,
}

impl HttpUsers {
    async fn start(world: &mut World) -> Result<Self> {
        Self::with_streams_max(world, QuicConfig::default().streams_max).await
    }

    async fn with_streams_max(world: &mut World, streams_max: u32) -> Result<Self> {
        world.net().set_default_link(Link::latency(10 * MS));
        let mut services = Vec::new();
        for name in ["blue", "green"] {
            let host = world.net().add_host(name);
            services.push(world.serve(host, 80, Service::HttpEcho)?);
        }
        let Ok(services) = <[Running; 2]>::try_from(services) else {
            unreachable!()
        };
        let fleet = Fleet::builder(2, 1)
            .each_proxy(&|plan| {
                plan.config.ingresses = vec![exposed(http_ingress(), 8123)];
                Ok(())
            })
            .each_agent(&|plan| {
                plan.config.common.quic.streams_max = streams_max;
                let service = mesh_harness::fleet::service("web", services[0].address)?;
                plan.config.services.push(service);
                Ok(())
            })
            .allow(&services[0].rule())
            .allow(&services[1].rule())
            .allow("web.test:80")
            .at_first_proxy()
            .start(world)
            .await?;
        let mut users = Vec::new();
        for proxy in 0..2 {
            let ingress = fleet.address(world, proxy, 8123);
            let socket = world.connect(fleet.client, ingress).await?;
            let (sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
            tokio::spawn(connection);
            users.push(sender);
        }
        Ok(Self {
            fleet,
            services,
            users,
        })
    }

    /// Sends a request through each proxy and returns the statuses.
    async fn ask(&mut self, method: Method, target: &str) -> Result<Vec<u16>> {
        let mut statuses = Vec::new();
        for user in &mut self.users {
            user.ready().await?;
            let body = Full::from(if method == Method::POST { "body" } else { "" });
            let request = Request::builder()
                .method(method.clone())
                .uri(format!("/client/a-1/http/{target}/"))
                .header("host", "proxy.test")
                .body(body)?;
            let response = user.send_request(request).await?;
            statuses.push(response.status().as_u16());
            response.into_body().collect().await?;
        }
        Ok(statuses)
    }

    /// Sends so many requests at once through the first proxy to a service, and expects that all succeed.
    async fn burst(&self, world: &World, service: usize, requests: usize) -> Result {
        let ingress = self.fleet.address(world, 0, 8123);
        let path = format!("/client/a-1/http/{}/", self.services[service].address);
        let request = async || {
            let socket = world.connect(self.fleet.client, ingress).await?;
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
            tokio::spawn(connection);
            let request = Request::get(&path).header("host", "proxy.test");
            let request = request.body(Full::<Bytes>::default())?;
            let status = sender.send_request(request).await?.status();
            ensure!(status == 200, "{status}");
            Ok(())
        };
        try_join_all((0..requests).map(|_| request()))
            .await
            .map(drop)
    }

    fn accepted(&self) -> [usize; 2] {
        [0, 1].map(|index| self.services[index].stats.accepted())
    }
}

fn agent_config(world: &mut World, agent: NodeId) -> &mut node::config::AgentConfig {
    match world.config(agent) {
        NodeConfig::Agent(config) => config,
        NodeConfig::Proxy(_) => unreachable!(),
    }
}

#[test]
fn requests_share_a_connection() -> Result {
    run("requests_share_a_connection", async |world| {
        let mut scene = HttpUsers::start(world).await?;
        let target = scene.services[0].address.to_string();
        for _ in 0..3 {
            assert_eq!(scene.ask(Method::GET, &target).await?, [200, 200]);
            assert_eq!(scene.ask(Method::POST, &target).await?, [200, 200]);
            world.run_for(SECOND).await;
        }
        assert_eq!(scene.accepted(), [2, 0], "one for each proxy");
        // A request that cannot be repeated never uses a connection that was idle for long.
        world.run_for(SECOND).await;
        assert_eq!(scene.ask(Method::GET, &target).await?, [200, 200]);
        assert_eq!(scene.accepted(), [2, 0]);
        world.run_for(2 * SECOND).await;
        assert_eq!(scene.ask(Method::POST, &target).await?, [200, 200]);
        assert_eq!(scene.accepted(), [4, 0]);
        world.run_for(AGE_MAX + 2 * SECOND).await;
        assert_eq!(
            scene.services[0].stats.open(),
            0,
            "idle connections are closed"
        );
        Ok(())
    })
}

#[test]
fn steady_posts_replace_their_connection() -> Result {
    run("steady_posts_replace_their_connection", async |world| {
        let mut scene = HttpUsers::start(world).await?;
        let end = world.elapsed() + 8 * SECOND;
        while world.elapsed() < end {
            assert_eq!(scene.ask(Method::POST, "service:web").await?, [200, 200]);
            world.run_for(200 * MS).await;
        }
        assert_eq!(scene.accepted(), [6, 0], "three for each proxy");
        assert_eq!(scene.services[0].stats.open(), 2);
        Ok(())
    })
}

#[test]
fn a_removed_rule_ends_the_use_of_connections() -> Result {
    run(
        "a_removed_rule_ends_the_use_of_connections",
        async |world| {
            let mut scene = HttpUsers::start(world).await?;
            let target = scene.services[1].address.to_string();
            assert_eq!(scene.ask(Method::GET, &target).await?, [200, 200]);
            agent_config(world, scene.fleet.agents[0]).allow.0.remove(1);
            world.reload(scene.fleet.agents[0])?;
            world.run_for(NOTIFIED).await;
            assert_eq!(scene.ask(Method::GET, &target).await?, [403, 403]);
            Ok(())
        },
    )
}

#[test]
fn a_service_with_another_address_is_reached_there() -> Result {
    let name = "a_service_with_another_address_is_reached_there";
    run(name, async |world| {
        let mut scene = HttpUsers::start(world).await?;
        assert_eq!(scene.ask(Method::GET, "service:web").await?, [200, 200]);
        assert_eq!(scene.accepted(), [2, 0]);
        let moved = mesh_harness::fleet::service("web", scene.services[1].address)?;
        agent_config(world, scene.fleet.agents[0]).services = vec![moved];
        world.reload(scene.fleet.agents[0])?;
        world.run_for(NOTIFIED).await;
        assert_eq!(scene.ask(Method::GET, "service:web").await?, [200, 200]);
        assert_eq!(scene.accepted(), [2, 2]);
        Ok(())
    })
}

#[test]
fn a_name_with_another_address_is_reached_there() -> Result {
    run(
        "a_name_with_another_address_is_reached_there",
        async |world| {
            let mut scene = HttpUsers::start(world).await?;
            let addresses = [0, 1].map(|index| scene.services[index].address.ip());
            world
                .net()
                .set_name("web.test", Answer::Addresses(vec![addresses[0]]));
            assert_eq!(scene.ask(Method::GET, "web.test:80").await?, [200, 200]);
            assert_eq!(scene.accepted(), [2, 0]);
            world
                .net()
                .set_name("web.test", Answer::Addresses(vec![addresses[1]]));
            // A user that sends requests continuously.
            let changed = world.elapsed();
            while world.elapsed() - changed < AGE_MAX {
                assert_eq!(scene.ask(Method::GET, "web.test:80").await?, [200, 200]);
                world.run_for(SECOND).await;
            }
            let before = scene.accepted();
            assert_eq!(scene.ask(Method::GET, "web.test:80").await?, [200, 200]);
            assert_eq!(scene.accepted()[0], 2, "the former address is still used");
            ensure!(before[1] > 0 || scene.accepted()[1] > 0);
            Ok(())
        },
    )
}

#[test]
fn a_dead_address_of_a_name_causes_a_short_delay() -> Result {
    run(
        "a_dead_address_of_a_name_causes_a_short_delay",
        async |world| {
            let mut scene = HttpUsers::start(world).await?;
            let dead: IpAddr = "10.99.7.1".parse()?;
            let alive = scene.services[0].address.ip();
            let addresses = Answer::Addresses(vec![dead, alive]);
            world.net().set_name("web.test", addresses);
            let started = world.elapsed();
            assert_eq!(scene.ask(Method::GET, "web.test:80").await?, [200, 200]);
            let took = world.elapsed() - started;
            ensure!(took < SECOND, "two connections took {took:?}");
            Ok(())
        },
    )
}

#[test]
fn an_agent_that_was_killed_and_is_back_serves_at_once() -> Result {
    for method in [Method::GET, Method::POST] {
        let name = "an_agent_that_was_killed_and_is_back_serves_at_once";
        run(name, async |world| {
            let mut scene = HttpUsers::start(world).await?;
            let target = scene.services[0].address.to_string();
            assert_eq!(scene.ask(method.clone(), &target).await?, [200, 200]);
            world.restart(scene.fleet.agents[0]).await?;
            let (agent, holder) = (scene.fleet.agents[0], scene.fleet.proxies[0]);
            world
                .until("the agent is connected again", |w| {
                    w.connections(agent) == 1 && w.agent_connections(holder) == 2
                })
                .await?;
            world.run_for(NOTIFIED).await;
            let started = world.elapsed();
            assert_eq!(scene.ask(method.clone(), &target).await?, [200, 200]);
            let took = world.elapsed() - started;
            ensure!(took < SECOND, "{method} took {took:?}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn many_clients_keep_their_connections_while_they_use_them() -> Result {
    run(
        "many_clients_keep_their_connections_while_they_use_them",
        async |world| {
            let scene = HttpUsers::start(world).await?;
            for _ in 0..20 {
                scene.burst(world, 0, 200).await?;
            }
            ensure!(scene.accepted()[0] < 600, "{:?} dials", scene.accepted());
            world.run_for(3 * SECOND).await;
            assert_eq!(scene.services[0].stats.open(), 32);
            Ok(())
        },
    )
}

#[test]
fn idle_connections_are_closed_for_dials_that_wait() -> Result {
    run(
        "idle_connections_are_closed_for_dials_that_wait",
        async |world| {
            let scene = HttpUsers::with_streams_max(world, 128).await?;
            for _ in 0..10 {
                scene.burst(world, 0, 100).await?;
            }
            assert_eq!(scene.services[0].stats.open(), 100);
            let started = world.elapsed();
            scene.burst(world, 1, 80).await?;
            ensure!(world.elapsed() - started < SECOND / 2);
            Ok(())
        },
    )
}
