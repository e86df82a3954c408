//! The parts of a request's time, and the figures of an agent's link, in virtual time.

use std::net::SocketAddr;
use std::time::Duration;

use certs::Kind;
use mesh_harness::sim::{Link, NodeId, Service, World, run, settings};
use mesh_harness::{Result, logs};
use node::net::Network as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;

const MS: Duration = Duration::from_millis(1);

/// Starts proxies with a site, and an agent that is connected to the first one over `link`.
async fn start(
    world: &mut World,
    proxies: usize,
    target: &str,
    link: Link,
) -> Result<(Vec<NodeId>, NodeId)> {
    world.net().set_default_link(link);
    let config = format!(
        "role = 'proxy'\n[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nopen = true\n\
                  [[site]]\nname = 'app.example.com'\nagent = 'a-*'\ntarget = '{target}'\n"
    );
    let of_proxy = settings(world, Kind::Proxy, &config)?;
    let proxies = world
        .start_proxies_with(proxies, &mut |_, plan| {
            plan.load(&of_proxy);
            Ok(())
        })
        .await?;
    let home = world.quic_addr(proxies[0]).to_string();
    let agents = world
        .start_agents_with(1, &mut |_, plan| {
            plan.config.proxies = vec![home.clone()];
            plan.config.connection_count = Some(1);
            plan.allow(&[target.into()])
        })
        .await?;
    world
        .until("the agent is connected", |w| w.all_hold(&agents, 1))
        .await?;
    world.run_for(5000 * MS).await;
    Ok((proxies, agents[0]))
}

/// Reads a message whose body is `!`.
async fn read_message(socket: &mut (impl AsyncRead + Unpin)) -> Result {
    while socket.read_u8().await? != b'!' {}
    Ok(())
}

#[test]
fn time_is_divided_among_client_tunnel_and_application() -> Result {
    let name = "time_is_divided_among_client_tunnel_and_application";
    run(name, async |world| {
        let (log, scenario) = (logs::capture(), logs::of_scenario());
        let (proxies, agent) = start(world, 2, "127.0.0.1:81", Link::latency(100 * MS)).await?;
        let network = world.net().network(agent.into());
        let listener = network.listen("127.0.0.1:81".parse()?)?;
        let host = world.net().add_host("client");
        for (proxy, rtt) in [(proxies[0], 200), (proxies[1], 400)] {
            world.net().set_path(host, proxy, Link::latency(MS));
            let address = SocketAddr::new(world.net().ip(proxy), 80);
            let (mut client, mut pooled) = (world.connect(host, address).await?, None);
            // The first request also dials.
            for (wait, tunnel, app) in [(0u32, 2 * rtt, 0u32), (0, rtt, 1500), (700, rtt, 0)] {
                let head = b"PUT / HTTP/1.1\r\nHost: app.example.com\r\nContent-Length: 1\r\n\r\n";
                client.write_all(head).await?;
                sleep(wait * MS).await;
                client.write_all(b"!").await?;
                let mut target = match pooled.take() {
                    Some(target) => target,
                    None => listener.accept().await?,
                };
                read_message(&mut target).await?;
                sleep(app * MS).await;
                let response =
                    b"HTTP/1.1 200 OK\r\nKeep-Alive: timeout=60\r\nContent-Length: 1\r\n\r\n!";
                target.write_all(response).await?;
                pooled = Some(target);
                read_message(&mut client).await?;
                let line = log.lines_with(&[&scenario, "wait_ms"]).pop().unwrap();
                for (field, expected) in [("wait_ms", wait), ("tunnel_ms", tunnel), ("app_ms", app)]
                {
                    let found = line[field].as_u64().unwrap();
                    assert!(found.abs_diff(expected.into()) <= 30, "{field}: {line}");
                }
            }
        }
        Ok(())
    })
}

#[test]
fn an_idle_connection_to_a_target_delays_no_stop() -> Result {
    let name = "an_idle_connection_to_a_target_delays_no_stop";
    run(name, async |world| {
        let (proxies, agent) = start(world, 1, "127.0.0.1:81", Link::latency(MS)).await?;
        let network = world.net().network(agent.into());
        let listener = network.listen("127.0.0.1:81".parse()?)?;
        let host = world.net().add_host("client");
        let address = SocketAddr::new(world.net().ip(proxies[0]), 80);
        let mut client = world.connect(host, address).await?;
        let request = b"PUT / HTTP/1.1\r\nHost: app.example.com\r\nContent-Length: 1\r\n\r\n!";
        client.write_all(request).await?;
        let mut target = listener.accept().await?;
        read_message(&mut target).await?;
        let response = b"HTTP/1.1 200 OK\r\nKeep-Alive: timeout=60\r\nContent-Length: 1\r\n\r\n!";
        target.write_all(response).await?;
        read_message(&mut client).await?;

        let began = tokio::time::Instant::now();
        let closing = async move { drop(target.read_u8().await) };
        tokio::join!(world.stop(proxies[0]), closing).0?;
        // The notice has 5 s.
        assert!(began.elapsed() < 7000 * MS, "{:?}", began.elapsed());
        Ok(())
    })
}

#[test]
fn a_download_shows_loss_and_rate() -> Result {
    run("a_download_shows_loss_and_rate", async |world| {
        let line = Link::latency(20 * MS).limited(8_000_000, 200_000);
        let (proxies, agent) = start(world, 1, "127.0.0.1:81", line.clone()).await?;
        let _source = world.serve_loopback(agent, 81, Service::Source(4 << 20))?;
        world.net().set_link(agent, proxies[0], line.lossy(0.03));
        let (reports, name) = (
            world.proxy(proxies[0])?.reports(),
            world.name(agent).parse::<mesh_proto::name::AgentName>()?,
        );
        let link = || reports.route(&name).holders.remove(0).sessions.remove(0);
        assert_eq!(link().agent_rate_bytes_per_second, None);

        let mut stream = world.dial(proxies[0], agent, "127.0.0.1:81").await?;
        stream.shutdown().await?;
        stream.read_to_end(&mut Vec::new()).await?;
        world.run_for(4000 * MS).await;
        let busy = link();
        let rate = busy.agent_rate_bytes_per_second.unwrap();
        assert!((800_000..1_100_000).contains(&rate), "{busy:?}");
        assert!(
            (0.02..0.05).contains(&busy.agent_loss_ratio.unwrap()),
            "{busy:?}"
        );
        assert_eq!(busy.rate_bytes_per_second, None);

        world.run_for(125_000 * MS).await;
        assert_eq!(link().agent_rate_bytes_per_second, None);
        Ok(())
    })
}

#[test]
fn a_target_that_accepts_no_connection_counts_as_the_application() -> Result {
    let name = "a_target_that_accepts_no_connection_counts_as_the_application";
    run(name, async |world| {
        let (log, scenario) = (logs::capture(), logs::of_scenario());
        let (client, target) = (
            world.net().add_host("client"),
            world.net().add_host("target"),
        );
        let address = format!("{}:81", world.net().ip(target));
        let (proxies, agent) = start(world, 1, &address, Link::latency(MS)).await?;
        world
            .net()
            .set_path(agent, target, Link::latency(60_000 * MS));
        let site = SocketAddr::new(world.net().ip(proxies[0]), 80);
        let mut client = world.connect(client, site).await?;
        client
            .write_all(b"GET / HTTP/1.0\r\nHost: app.example.com\r\n\r\n")
            .await?;
        client.read_to_end(&mut Vec::new()).await?;
        let line = log.lines_with(&[&scenario, "wait_ms"]).pop().unwrap();
        assert!(
            line["app_ms"].as_u64() > Some(9000) && line["wait_ms"] == 0,
            "{line}"
        );
        Ok(())
    })
}
