//! The choice among agents at an ingress, in virtual time.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use certs::Kind;
use http::Request;
use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::TokioIo;
use mesh_harness::Result;
use mesh_harness::fleet::service;
use mesh_harness::sim::{Fleet, Link, NodeId, Running, Service, World, echoes, run, settings};
use node::config::AgentConfig;
use node::proxy::Phase;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const SECOND: Duration = Duration::from_secs(1);

/// Two proxies with an ingress for `a-*`. The agents are connected to the first one only.
pub(super) struct Balanced {
    pub(super) fleet: Fleet,
}

impl Balanced {
    /// `ingress` and `check` are further lines of the ingress and of each agent's service.
    pub(super) async fn start(
        world: &mut World,
        agents: usize,
        ingress: &str,
        check: &str,
    ) -> Result<Self> {
        let of_proxy = settings(
            world,
            Kind::Proxy,
            &format!(
                "role = 'proxy'\n[proxy]\ngroup = 'sim'\nstate_dir = 'state'\n[[ingress]]\nkind = 'tcp'\n\
             listen = '0.0.0.0:80'\nopen = true\nagent = 'a-*'\ntarget = 'service:echo'\n{ingress}"
            ),
        )?;
        let of_agent = settings(
            world,
            Kind::Agent,
            &format!(
                "role = 'agent'\n[agent]\nproxies = ['proxy:7443']\n[[service]]\nname = 'echo'\naddress = '127.0.0.1:7'\n{check}"
            ),
        )?;
        let fleet = Fleet::builder(2, agents)
            .proxy_settings(of_proxy)
            .each_agent(&|plan| {
                plan.config.services = vec![service("echo", "127.0.0.1:7".parse()?)?];
                plan.load(&of_agent);
                Ok(())
            })
            .allow("127.0.0.1:7")
            .at_first_proxy()
            .settle(3 * SECOND)
            .start(world)
            .await?;
        Ok(Self { fleet })
    }

    pub(super) fn serve(&self, world: &mut World, agent: usize) -> Result<Running> {
        world.serve_loopback(self.fleet.agents[agent], 7, Service::Echo)
    }

    pub(super) fn serve_all(&self, world: &mut World) -> Result<Vec<Running>> {
        (0..self.fleet.agents.len())
            .map(|agent| self.serve(world, agent))
            .collect()
    }

    fn ingress(&self, world: &World, proxy: usize) -> SocketAddr {
        self.fleet.address(world, proxy, 80)
    }

    /// Sends one byte over each of `connections`, one after the other.
    pub(super) async fn echo(&self, world: &World, proxy: usize, connections: usize) -> Result {
        for _ in 0..connections {
            echoes(
                world
                    .connect(self.fleet.client, self.ingress(world, proxy))
                    .await?,
                b"x",
            )
            .await?;
        }
        Ok(())
    }

    pub(super) fn failovers(&self, world: &World, proxy: usize) -> Result<f64> {
        Ok(world
            .metrics(self.fleet.proxies[proxy])?
            .sum("mesh_ingress_failovers_total"))
    }
}

#[test]
fn requests_of_one_connection_spread_over_agents() -> Result {
    const CONFIG: &str = "role = 'proxy'\n[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nopen = true\n\
                          [[site]]\nname = 'shop.test'\nagent = 'a-*'\ntarget = '127.0.0.1:80'";
    let name = "requests_of_one_connection_spread_over_agents";
    run(name, async |world| {
        let fleet = Fleet::builder(1, 3)
            .proxy_settings(settings(world, Kind::Proxy, CONFIG)?)
            .allow("127.0.0.1:80")
            .connected(1)
            .settle(3 * SECOND)
            .start(world)
            .await?;
        // The length of a response identifies its agent.
        for (agent, bytes) in fleet.agents.iter().zip([4, 8, 12]) {
            world.serve_loopback(*agent, 80, Service::HttpSource(bytes))?;
        }
        let mut served = [0; 3];
        let socket = world
            .connect(fleet.client, fleet.address(world, 0, 80))
            .await?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
        tokio::spawn(connection);
        for _ in 0..1000 {
            sender.ready().await?;
            let request = Request::get("/").header("host", "shop.test");
            let response = sender
                .send_request(request.body(Empty::<Bytes>::new())?)
                .await?;
            assert_eq!(response.status(), 200);
            let body = response.into_body().collect().await?.to_bytes();
            served[body.len() / 4 - 1] += 1;
        }
        // A fair choice has a standard deviation of 15 requests.
        let is_fair = |count: &u32| (265..=400).contains(count);
        assert!(served.iter().all(is_fair), "{served:?}");
        Ok(())
    })
}

#[test]
fn a_cut_off_agent_costs_no_connection() -> Result {
    run("a_cut_off_agent_costs_no_connection", async |world| {
        let site = Balanced::start(world, 3, "", "").await?;
        let services = site.serve_all(world)?;
        for proxy in [1, 0] {
            // The agent still receives the dial, so that early bytes would arrive twice.
            world
                .net()
                .cut_one_way(site.fleet.agents[proxy], site.fleet.proxies[0]);
            site.echo(world, proxy, 30).await?;
            assert_eq!(site.failovers(world, proxy)?, 1.0);
        }
        assert_eq!(services.iter().map(|it| it.stats.read()).sum::<u64>(), 60);
        Ok(())
    })
}

#[test]
fn a_failed_agent_returns_after_its_pause() -> Result {
    run("a_failed_agent_returns_after_its_pause", async |world| {
        let site = Balanced::start(world, 2, "", "").await?;
        site.serve(world, 0)?;
        site.echo(world, 0, 20).await?;
        assert_eq!(site.failovers(world, 0)?, 1.0);
        let repaired = site.serve(world, 1)?;
        site.echo(world, 0, 20).await?;
        assert_eq!(repaired.stats.read(), 0);
        world.run_for(10 * SECOND).await;
        site.echo(world, 0, 20).await?;
        assert!(repaired.stats.read() > 0);
        Ok(())
    })
}

#[test]
fn three_agents_are_tried_even_if_paused() -> Result {
    run("three_agents_are_tried_even_if_paused", async |world| {
        let site = Balanced::start(world, 4, "", "").await?;
        for failovers in [2.0, 4.0, 6.0] {
            assert!(site.echo(world, 0, 1).await.is_err());
            assert_eq!(site.failovers(world, 0)?, failovers);
        }
        site.serve_all(world)?;
        site.echo(world, 0, 1).await
    })
}

#[test]
fn the_less_loaded_agent_is_chosen() -> Result {
    run("the_less_loaded_agent_is_chosen", async |world| {
        let site = Balanced::start(world, 2, "", "").await?;
        let services = site.serve_all(world)?;
        let mut open = Vec::new();
        for _ in 0..30 {
            let mut socket = world
                .connect(site.fleet.client, site.ingress(world, 1))
                .await?;
            socket.write_u8(1).await?;
            socket.read_u8().await?;
            open.push(socket);
            assert!(services[0].stats.open().abs_diff(services[1].stats.open()) <= 1);
        }
        Ok(())
    })
}

#[test]
fn sticky_clients_move_only_with_their_agent() -> Result {
    run("sticky_clients_move_only_with_their_agent", async |world| {
        let site = Balanced::start(world, 3, "sticky = true", "").await?;
        let services = site.serve_all(world)?;
        let clients: Vec<_> = (0..24)
            .map(|n| world.net().add_host(&format!("c{n}")))
            .collect();
        let agents_at = async |world: &World, proxy| {
            let mut agents = Vec::new();
            for client in &clients {
                let before: Vec<_> = services.iter().map(|it| it.stats.read()).collect();
                echoes(
                    world.connect(*client, site.ingress(world, proxy)).await?,
                    b"x",
                )
                .await?;
                agents.extend((0..3).filter(|at| services[*at].stats.read() > before[*at]));
            }
            anyhow::Ok(agents)
        };
        let first = agents_at(world, 0).await?;
        assert_eq!(BTreeSet::from_iter(&first).len(), 3);
        assert_eq!(agents_at(world, 1).await?, first);
        world.kill(site.fleet.agents[0]);
        for (before, after) in first.into_iter().zip(agents_at(world, 0).await?) {
            assert_eq!(before != after, before == 0);
        }
        Ok(())
    })
}

#[test]
fn checks_repeat_and_reach_new_sessions() -> Result {
    run("checks_repeat_and_reach_new_sessions", async |world| {
        // Both checks fail before the agents are connected.
        let site = Balanced::start(world, 2, "", "check = 'tcp'").await?;
        for agent in 0..2 {
            let service = site.serve(world, agent)?;
            world.run_for(11 * SECOND).await;
            for proxy in 0..2 {
                site.echo(world, proxy, 20).await?;
                assert_eq!(site.failovers(world, proxy)?, 0.0);
            }
            assert!(service.stats.read() > 0);
        }
        Ok(())
    })
}

#[test]
fn a_service_that_hangs_fails_its_check() -> Result {
    run("a_service_that_hangs_fails_its_check", async |world| {
        let site = Balanced::start(world, 2, "", "check = '/healthz'").await?;
        world.serve_loopback(site.fleet.agents[0], 7, Service::Silent)?;
        let healthy = world.serve_loopback(site.fleet.agents[1], 7, Service::HttpEcho)?;
        world.run_for(20 * SECOND).await;
        let mut open = Vec::new();
        for proxy in [0, 1].repeat(10) {
            open.push(
                world
                    .connect(site.fleet.client, site.ingress(world, proxy))
                    .await?,
            );
        }
        world.run_for(SECOND).await;
        assert!(healthy.stats.open() >= 20);
        Ok(())
    })
}

/// Starts an agent at the first proxy. Its checked service has its own host, so that it listens before the first check.
async fn start_replica(
    world: &mut World,
    site: &Balanced,
    name: &str,
    backend: &Running,
) -> Result<NodeId> {
    const CONFIG: &str = "role = 'agent'\n[agent]\nproxies = ['proxy:7443']\n\
                          [[service]]\nname = 'echo'\naddress = '127.0.0.1:7'\ncheck = '/healthz'";
    let of_agent = settings(world, Kind::Agent, CONFIG)?;
    let credentials = world.pki().issue(Kind::Agent, name)?;
    let proxy = world.quic_addr(site.fleet.proxies[0]).to_string();
    let started = world
        .start_agents_with(1, &mut |_, plan| {
            let quic = plan.config.common.quic.clone();
            plan.config = AgentConfig::new(credentials.clone(), vec![proxy.clone()]);
            plan.config.common.quic = quic;
            plan.config.connection_count = Some(1);
            plan.config.services = vec![service("echo", backend.rule().parse()?)?];
            plan.load(&of_agent);
            plan.allow(&[backend.rule()])
        })
        .await?;
    Ok(started[0])
}

/// Starts the agent `name`, whose checks hang, beside the healthy agent `a-8`, and connects clients meanwhile.
async fn cold_replica_gets_no_client(world: &mut World, name: &str) -> Result {
    let site = Balanced::start(world, 0, "", "").await?;
    let host = world.net().add_host("services");
    let healthy = world.serve(host, 7, Service::HttpEcho)?;
    let cold = world.serve(host, 8, Service::Silent)?;
    let first = start_replica(world, &site, "a-8", &healthy).await?;
    world.run_for(2 * SECOND).await;
    assert_eq!(world.connections(first), 1);

    let second = start_replica(world, &site, name, &cold).await?;
    world.run_for(5 * SECOND - SECOND / 10).await;
    assert_eq!(world.connections(second), 0, "its first check still runs");

    // Several clients arrive at each proxy within the round trip of the agent's hello.
    let proxy = site.fleet.proxies[0];
    world
        .net()
        .set_link(second, proxy, Link::latency(SECOND / 10));
    let mut open = Vec::new();
    for proxy in [0, 1].repeat(25) {
        let ingress = site.ingress(world, proxy);
        open.push(world.connect(site.fleet.client, ingress).await?);
        world.run_for(SECOND / 50).await;
    }
    world.run_for(SECOND).await;
    assert_eq!(world.connections(second), 1);
    assert_eq!(healthy.stats.open(), open.len());
    Ok(())
}

#[test]
fn an_agent_connects_after_its_first_check() -> Result {
    run("an_agent_connects_after_its_first_check", async |world| {
        cold_replica_gets_no_client(world, "a-9").await
    })
}

#[test]
fn a_check_that_passes_during_the_hello_is_reported() -> Result {
    let name = "a_check_that_passes_during_the_hello_is_reported";
    run(name, async |world| {
        let site = Balanced::start(world, 0, "", "").await?;
        let proxy = site.fleet.proxies[0];
        let failing = |world: &World| -> Result<f64> {
            Ok(world
                .metrics(proxy)?
                .sum("mesh_proxy_health_checks_failing"))
        };
        let host = world.net().add_host("services");
        let backend = world.serve(host, 7, Service::HttpEcho)?;
        let agent = start_replica(world, &site, "a-9", &backend).await?;
        world.net().cut(agent, host);
        // The first check fails after 5 s. The agent sends its hello after 9 s, and has the answer after 13 s.
        world
            .net()
            .set_path(agent, proxy, Link::latency(2 * SECOND));
        world.run_for(7 * SECOND).await;

        // The second check passes after 10 s.
        world.net().heal(agent, host);
        world.run_for(5 * SECOND).await;
        assert_eq!((world.connections(agent), failing(world)?), (0, 1.0));
        world.run_for(5 * SECOND).await;
        assert_eq!((world.connections(agent), failing(world)?), (1, 0.0));
        Ok(())
    })
}

#[test]
fn an_older_process_serves_while_the_newest_fails_its_check() -> Result {
    let name = "an_older_process_serves_while_the_newest_fails_its_check";
    run(name, async |world| {
        cold_replica_gets_no_client(world, "a-8").await
    })
}

/// A load balancer without health checks sends visitors to a proxy as soon as it listens.
#[test]
fn a_joining_proxy_holds_dials_until_it_knows_an_agent() -> Result {
    run(
        "a_joining_proxy_holds_dials_until_it_knows_an_agent",
        async |world| {
            let balanced = Balanced::start(world, 1, "", "").await?;
            let _services = balanced.serve_all(world)?;
            let proxy = balanced.fleet.proxies[1];
            world
                .net()
                .set_link(proxy, balanced.fleet.proxies[0], Link::latency(SECOND / 5));
            for is_by_pattern in [true, false] {
                world.kill(proxy);
                world.run_for(SECOND).await;
                world.restart(proxy).await?;
                assert_eq!(*world.proxy(proxy)?.readiness().borrow(), Phase::Joining);
                if is_by_pattern {
                    balanced.echo(world, 1, 1).await?;
                } else {
                    let dialer = world.proxy(proxy)?.dialer("a-1")?;
                    echoes(dialer.dial("service:echo").await?, b"x").await?;
                }
            }
            Ok(())
        },
    )
}
