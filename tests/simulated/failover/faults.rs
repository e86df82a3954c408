//! With three proxies and light load, a host or a path fails while another path exists.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::sim::{HostNetwork, NatConfig, NodeId, Service, World, run, settings};
use node::net::Network as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::load::{Load, Retry};
use super::support::{PostLog, busiest, serve_http, serve_udp_echo, start_user_on};
use crate::agents::support::{SECOND, stay, wait_until_proxies_know_each_other};
use crate::websocket::support::ECHO;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    ProxyDies,
    AgentDies,
    AgentLosesUdp,
    PeersLoseUdp,
    NatRebinds,
    /// The packets of the first role to the second are lost, but not those of the other direction.
    OneWay(Role, Role),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    User,
    /// The proxy of the clients.
    Entry,
    /// The other proxy with the most streams.
    Holder,
    Agent,
}

/// Declares a test for each row: the fault, and the number of connections of each agent.
macro_rules! cases {
    ($($name:ident: $fault:expr, $connections:literal;)*) => {$(
        #[test]
        fn $name() -> Result {
            run(stringify!($name), async |world| {
                fail_over(world, $fault, $connections).await
            })
        }
    )*};
}

cases! {
    the_only_proxy_of_an_agent_dies: Fault::ProxyDies, 1;
    one_of_two_proxies_of_an_agent_dies: Fault::ProxyDies, 2;
    udp_is_blocked_for_one_connection: Fault::AgentLosesUdp, 1;
    udp_is_blocked_for_three_connections: Fault::AgentLosesUdp, 3;
    one_of_two_agents_dies_at_the_entry_proxy: Fault::AgentDies, 3;
    one_of_two_agents_dies_behind_a_peer: Fault::AgentDies, 1;
    a_nat_changes_the_port_of_one_connection: Fault::NatRebinds, 1;
    a_nat_changes_the_ports_of_three_connections: Fault::NatRebinds, 3;
    udp_is_blocked_between_two_proxies: Fault::PeersLoseUdp, 1;
    packets_from_the_entry_proxy_to_an_agent_are_lost: Fault::OneWay(Role::Entry, Role::Agent), 3;
    packets_from_an_agent_to_the_entry_proxy_are_lost: Fault::OneWay(Role::Agent, Role::Entry), 3;
    packets_to_an_agent_from_its_only_proxy_are_lost: Fault::OneWay(Role::Holder, Role::Agent), 1;
    packets_from_an_agent_to_its_only_proxy_are_lost: Fault::OneWay(Role::Agent, Role::Holder), 1;
    packets_to_a_peer_are_lost: Fault::OneWay(Role::Entry, Role::Holder), 2;
    packets_from_a_peer_are_lost: Fault::OneWay(Role::Holder, Role::Entry), 2;
    packets_to_a_user_are_lost: Fault::OneWay(Role::Entry, Role::User), 3;
    packets_from_a_user_are_lost: Fault::OneWay(Role::User, Role::Entry), 3;
}

async fn fail_over(world: &mut World, fault: Fault, connections: u32) -> Result {
    let (count, pattern) = if fault == Fault::AgentDies {
        (2, "a-*")
    } else {
        (1, "a-1")
    };
    let mut proxies = start_proxies(world, pattern).await?;
    let nat = world.net().add_nat(NatConfig::default());
    let agents = world
        .start_agents_with(count, &mut |_, plan| {
            plan.config.connection_count = Some(connections);
            plan.config.common.quic.streams_max = 256;
            plan.behind = Some(nat);
            stay(plan);
            plan.allow(&["127.0.0.1:7-80".into(), format!("udp:{ECHO}")])
        })
        .await?;
    let (posts, mut targets) = (PostLog::default(), JoinSet::new());
    for &agent in &agents {
        world.serve_loopback(agent, 7, Service::Echo)?;
        world.serve_loopback(agent, 19, Service::Source(1))?;
        let network = world.net().network(agent.into());
        targets.spawn(serve_udp_echo(network.datagrams(ECHO.parse()?)?));
        targets.spawn(serve_http(
            network.listen("127.0.0.1:80".parse()?)?,
            posts.clone(),
        ));
    }
    world.run_for(10 * SECOND).await;
    ensure!(world.all_hold(&agents, usize::try_from(connections)?));

    // Clients enter at a proxy without agents, if there is one.
    proxies.sort_by_key(|proxy| world.agent_connections(*proxy));
    let user_host = world.net().add_host("user");
    let user = start_user_on(world, user_host, &proxies, "a-1").await?;
    let mut load = start_load(world, proxies[0])?;
    if fault != Fault::AgentDies {
        load.add_stream(user.connect().await?);
    }
    load.until_fault().await;
    let holder = busiest(world, &proxies[1..]);
    match fault {
        Fault::ProxyDies => world.kill(holder),
        Fault::AgentDies => world.kill(busiest(world, &agents)),
        Fault::AgentLosesUdp => {
            for proxy in &proxies {
                world.net().drop_udp(agents[0], proxy);
            }
        }
        Fault::PeersLoseUdp => world.net().drop_udp(proxies[0], holder),
        Fault::NatRebinds => world.net().flush_nat(nat),
        Fault::OneWay(from, to) => {
            let host = |role| match role {
                Role::User => user_host,
                Role::Entry => proxies[0].into(),
                Role::Holder => holder.into(),
                Role::Agent => agents[0].into(),
            };
            world.net().cut_one_way(host(from), host(to));
        }
    }
    load.finish().await?;

    let mut seen = BTreeSet::new();
    for path in posts.lock().iter() {
        ensure!(seen.insert(path.clone()), "POST {path} arrived twice");
    }
    Ok(())
}

/// The agent has nothing to send, so only the probes of the proxy show it the fault.
#[test]
fn an_idle_agent_replaces_a_path_that_works_in_one_direction() -> Result {
    let name = "an_idle_agent_replaces_a_path_that_works_in_one_direction";
    for is_towards_agent in [false, true] {
        run(name, async |world| {
            let proxies = start_proxies(world, "a-1").await?;
            let agent = world
                .start_agents_with(1, &mut |_, plan| {
                    plan.config.connection_count = Some(1);
                    stay(plan);
                    Ok(())
                })
                .await?[0];
            world.run_for(20 * SECOND).await;
            let (holders, others): (Vec<NodeId>, Vec<NodeId>) = proxies
                .iter()
                .partition(|proxy| world.agent_connections(**proxy) > 0);
            if is_towards_agent {
                world.net().cut_one_way(holders[0], agent);
            } else {
                world.net().cut_one_way(agent, holders[0]);
            }
            let has_moved = |w: &World| others.iter().any(|it| w.agent_connections(*it) > 0);
            world
                .within(12 * SECOND, "the agent moves", has_moved)
                .await?;
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_long_request_is_repeated_only_after_a_long_silence() -> Result {
    for (seconds, expected) in [(2, false), (12, true)] {
        run(
            "a_long_request_is_repeated_only_after_a_long_silence",
            async |world| {
                let entry = start_proxies(world, "a-1").await?[0];
                let agent = world
                    .start_agents_with(1, &mut |_, plan| plan.allow(&["127.0.0.1:80".into()]))
                    .await?[0];
                let target = world
                    .net()
                    .network(agent.into())
                    .listen("127.0.0.1:80".parse()?)?;
                world.run_for(10 * SECOND).await;
                let client = world.net().network(world.net().add_host("client"));
                let mut request = client
                    .connect(SocketAddr::new(world.net().ip(entry), 80))
                    .await?;
                request
                    .write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")
                    .await?;
                let _first = target.accept().await?;
                world.run_for(4 * SECOND).await;
                world.cut(agent, entry);
                let second = tokio::time::timeout(seconds * SECOND, target.accept()).await;
                assert_eq!(second.is_ok(), expected, "{seconds} s");
                Ok(())
            },
        )?;
    }
    Ok(())
}

async fn start_proxies(world: &mut World, agent: &str) -> Result<Vec<NodeId>> {
    let ingress = "[[ingress]]\nopen = true";
    let text = format!(
        "role = 'proxy'\n\
         {ingress}\nkind = 'udp'\nlisten = '0.0.0.0:7'\nagent = '{agent}'\ntarget = 'udp:{ECHO}'\n\
         {ingress}\nkind = 'tcp'\nlisten = '0.0.0.0:19'\nagent = '{agent}'\ntarget = '127.0.0.1:19'\n\
         {ingress}\nkind = 'sites'\nlisten = '0.0.0.0:80'\n\
         [[site]]\nname = 'web'\nagent = '{agent}'\ntarget = '127.0.0.1:80'"
    );
    let settings = settings(world, Kind::Proxy, &text)?;
    let proxies = world
        .start_proxies_with(3, &mut |_, plan| {
            plan.load(&settings);
            Ok(())
        })
        .await?;
    wait_until_proxies_know_each_other(world).await;
    Ok(proxies)
}

fn start_load(world: &World, entry: NodeId) -> Result<Load> {
    let client = world.net().network(world.net().add_host("client"));
    let ingress = |port| SocketAddr::new(world.net().ip(entry), port);
    let mut load = Load::new();
    load.add_requests("dial", Retry::Safe, |_| dial(client.clone(), ingress(19)));
    for (kind, retry, prefix, rest) in [
        ("GET", Retry::Safe, "GET /", "\r\n"),
        (
            "POST",
            Retry::Forbidden,
            "POST /",
            "Content-Length: 1\r\n\r\nx",
        ),
        (
            "empty POST",
            Retry::Forbidden,
            "POST /empty/",
            "Content-Length: 0\r\n\r\n",
        ),
    ] {
        load.add_requests(kind, retry, |round| {
            let text =
                format!("{prefix}{round} HTTP/1.1\r\nHost: web\r\nConnection: close\r\n{rest}");
            request(client.clone(), ingress(80), text)
        });
    }
    // With several flows, one is likely to use the path that fails.
    for _ in 0..4 {
        load.add_flow(client.datagrams("0.0.0.0:0".parse()?)?, ingress(7));
    }
    Ok(load)
}

async fn dial(client: Arc<HostNetwork>, ingress: SocketAddr) -> Result {
    let mut socket = client.connect(ingress).await?;
    socket.read_u8().await?;
    Ok(())
}

async fn request(client: Arc<HostNetwork>, ingress: SocketAddr, text: String) -> Result {
    let mut socket = client.connect(ingress).await?;
    socket.write_all(text.as_bytes()).await?;
    let mut response = String::new();
    socket.read_to_string(&mut response).await?;
    ensure!(response.starts_with("HTTP/1.1 200"), "received: {response}");
    Ok(())
}
