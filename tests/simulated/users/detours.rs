//! Users whose proxy works, but has no path to their agent.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::services::pattern;
use mesh_harness::sim::{HostId, Link, NodeId, Running, World, run};
use node::net::Socket;
use node::user::forward::Forwarder;
use node::user::spec::remote;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::users::{User, addresses, fleet_of};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Two near proxies with the agent `a-2`, and two far ones with `a-1`. The user forwards to `a-1`.
struct Zones {
    near: [NodeId; 3],
    far: [NodeId; 3],
    echo: Running,
    host: HostId,
    user: User,
}

impl Zones {
    async fn start(world: &mut World) -> Result<Self> {
        let (proxies, agent, echo, host) = fleet_of(world, 4, 20 * SECOND).await?;
        let local = world
            .start_agents_with(1, &mut |_, plan| plan.allow(&[echo.rule()]))
            .await?;
        for (proxy, latency) in proxies.iter().zip([2, 2, 50, 60]) {
            world
                .net()
                .set_path(host, *proxy, Link::latency(latency * MS));
        }
        let forward = format!("0:a-1/{}", echo.address);
        let user = User::start(world, host, addresses(world, &proxies), &forward)?;
        world.run_for(20 * SECOND).await;
        let (near, far) = (
            [proxies[0], proxies[1], local[0]],
            [proxies[2], proxies[3], agent],
        );
        Ok(Self {
            near,
            far,
            echo,
            host,
            user,
        })
    }

    fn each_link(&self, world: &World, change: fn(&World, NodeId, NodeId)) {
        for near in self.near {
            for far in self.far {
                change(world, near, far);
            }
        }
    }

    /// Returns the reason if a plain dial fails.
    async fn refusal(&self, agent: &str) -> Result<Option<&'static str>> {
        let request = remote(&format!("{agent}/{}", self.echo.address))?;
        let dialled = self.user.client.dialer().dial(&request, None).await;
        Ok(dialled.err().map(|error| error.reason()))
    }

    fn far_connections(&self, world: &World) -> Result<f64> {
        world.metrics(self.far[0])?.get("mesh_quic_connections")
    }
}

async fn echoes(socket: &mut Box<dyn Socket>) -> Result {
    socket.write_all(b"x").await?;
    ensure!(socket.read_u8().await? == b'x');
    Ok(())
}

#[test]
fn a_user_reaches_agents_on_both_sides_of_a_cut() -> Result {
    run(
        "a_user_reaches_agents_on_both_sides_of_a_cut",
        async |world| {
            let zones = Zones::start(world).await?;
            zones.each_link(world, World::cut);
            for round in 0..20 {
                zones
                    .user
                    .echoes(&pattern(0, 20_000))
                    .await
                    .context(round)?;
                for agent in ["a-1", "a-2"] {
                    ensure!(
                        zones.refusal(agent).await?.is_none(),
                        "{agent} in round {round}"
                    );
                }
                ensure!(zones.user.proxy() == "proxy-1");
                world.run_for(5 * SECOND).await;
            }
            zones.each_link(world, World::heal);
            for _ in 0..20 {
                zones.user.echoes(b"hello").await?;
                world.run_for(10 * SECOND).await;
            }
            // The end of the client closes no connection there, because the detour has ended before.
            let (before, far) = (zones.far_connections(world)?, zones.far[0]);
            zones.user.stop().await;
            world.run_for(5 * SECOND).await;
            ensure!(
                world.metrics(far)?.get("mesh_quic_connections")? >= before,
                "the detour was open"
            );
            Ok(())
        },
    )
}

#[test]
fn a_stream_resumes_on_one_detour_after_the_other() -> Result {
    for drains in [false, true] {
        run(
            "a_stream_resumes_on_one_detour_after_the_other",
            async |world| {
                let zones = Zones::start(world).await?;
                let mut socket = zones.user.connect().await?;
                echoes(&mut socket).await?;
                zones.each_link(world, World::cut);
                echoes(&mut socket).await.context("after the cut")?;
                world.run_for(100 * SECOND).await;
                let renewed = world.pki().issue(certs::Kind::User, "alice")?;
                zones.user.client.dialer().set_credentials(&renewed)?;
                world.run_for(5 * SECOND).await;
                echoes(&mut socket).await.context("after the renewal")?;
                if drains {
                    ensure!(world.stop(zones.far[0]).await? == 0, "a stream was cut");
                } else {
                    world.kill(zones.far[0]);
                }
                echoes(&mut socket).await.context("without the proxy")
            },
        )?;
    }
    Ok(())
}

#[test]
fn a_flow_takes_a_detour() -> Result {
    run("a_flow_takes_a_detour", async |world| {
        let zones = Zones::start(world).await?;
        let (agent, network) = (zones.far[2], world.net().network(zones.host));
        let address: std::net::SocketAddr = (world.net().ip(zones.host), 53).into();
        let target = network.datagrams(address)?;
        if let node::config::NodeConfig::Agent(config) = world.config(agent) {
            config.allow.0.push(format!("udp:{address}").parse()?);
        }
        world.reload(agent)?;
        zones.each_link(world, World::cut);
        world.run_for(60 * SECOND).await;
        let forwards = [format!("{}:5353:a-1/udp:{address}", address.ip()).parse()?];
        let _forwarder = Forwarder::start(&zones.user.client, &*network, &forwards, 1)?;
        target.send_to(b"query", (address.ip(), 5353).into());
        let (packet, _) = tokio::time::timeout(10 * SECOND, target.recv_from()).await??;
        ensure!(packet == b"query");
        Ok(())
    })
}

#[test]
fn an_offline_agent_costs_one_search() -> Result {
    run("an_offline_agent_costs_one_search", async |world| {
        let zones = Zones::start(world).await?;
        world.kill(zones.far[1]);
        world.run_for(100 * SECOND).await;
        let (before, began) = (zones.far_connections(world)?, world.elapsed());
        for _ in 0..50 {
            ensure!(zones.refusal("offline").await? == Some("no_agent"));
        }
        // The dead proxy takes 3 s, and each further search would take 100 ms.
        let took = world.elapsed() - began;
        ensure!(took < 6 * SECOND, "{took:?}");
        ensure!(zones.far_connections(world)? <= before + 1.0);
        world.run_for(70 * SECOND).await;
        ensure!(zones.far_connections(world)? <= before);
        Ok(())
    })
}
