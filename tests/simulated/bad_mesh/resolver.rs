//! Host names with no address or too many, and unreachable addresses.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::rogue::{encoded, member, sends, view};
use mesh_harness::sim::{Answer, NodeId, World};

use crate::agents::support::gauge;
use crate::bad_mesh::support::{MINUTE, Mesh, SECOND, scenario, unroutable_datagrams};

const NAME: &str = "proxies.example.com";

fn connects(world: &World, agent: NodeId, result: &str) -> Result<usize> {
    let series = format!("mesh_agent_connects_total{{result=\"{result}\"}}");
    gauge(world, agent, &series)
}

/// Starts an agent that is configured with these addresses.
async fn agent_of(world: &mut World, proxies: &[String]) -> Result<NodeId> {
    let agents = world
        .start_agents_with(1, &mut |_, plan| {
            plan.config.proxies = proxies.to_vec();
            Ok(())
        })
        .await?;
    Ok(agents[0])
}

/// Returns addresses without a host.
fn unreachable_addresses(count: u8) -> Vec<IpAddr> {
    (0..count)
        .map(|low| Ipv4Addr::new(10, 99, 7, low).into())
        .collect()
}

/// An agent resolves a name without a usable address again at the pace of its backoff, logs the failure once, and
/// connects when the name gets good addresses. An agent with a second address uses that one meanwhile.
#[test]
fn unresolvable_names_are_retried() -> Result {
    let name = "unresolvable_names_are_retried";
    scenario(name, async |world, log| {
        let proxies = world.start_proxies(2).await?;
        world.run_for(5 * SECOND).await;
        let good: Vec<_> = proxies.iter().map(|proxy| world.net().ip(*proxy)).collect();
        let garbage = ["0.0.0.0", "224.0.0.1", "255.255.255.255", "::", "ff02::1"];
        let garbage = garbage
            .iter()
            .map(|ip| Ok(ip.parse()?))
            .collect::<Result<_>>()?;
        let cases = [
            ("empty", Answer::Empty, "has no address"),
            ("failure", Answer::Failure, "the resolver failed"),
            ("silence", Answer::Silence, "timed out"),
            (
                "garbage",
                Answer::Addresses(garbage),
                "no address that can be dialled",
            ),
        ];
        let mut agents = Vec::new();
        for (what, answer, _) in &cases {
            let bad = format!("{what}.example.com:7443");
            world
                .net()
                .set_name(&format!("{what}.example.com"), answer.clone());
            let alone = agent_of(world, std::slice::from_ref(&bad)).await?;
            let both = agent_of(world, &[bad, world.quic_addr(proxies[0]).to_string()]).await?;
            agents.push((alone, both));
        }
        for _ in 0..240 {
            world.run_for(SECOND).await;
            for (alone, both) in &agents {
                let inflight = gauge(world, *alone, "mesh_agent_inflight_leases")?;
                ensure!(inflight <= 1, "{inflight} dials at once");
                ensure!(world.elapsed() < 70 * SECOND || world.connections(*both) == 2);
            }
        }
        for ((what, _, why), (alone, _)) in cases.iter().zip(&agents) {
            let failed = connects(world, *alone, "resolve_failed")?;
            // The backoff is 15 s on average; a query without an answer takes another 10 s.
            ensure!((6..=45).contains(&failed), "{what}: {failed}");
            let address = format!("\"address\":\"{what}.example.com:7443\"");
            let lines = log.warnings(&[&address]);
            // One line for each agent that has tried the name.
            ensure!((1..=2).contains(&lines.len()), "{what}: {lines:#?}");
            for line in lines {
                ensure!(line.to_string().contains(why), "{what}: {line}");
            }
            let host = format!("{what}.example.com");
            world.net().set_name(&host, Answer::Addresses(good.clone()));
        }
        assert_eq!(unroutable_datagrams(world), 0);
        world
            .within(60 * SECOND, "all are connected", |w| {
                agents
                    .iter()
                    .all(|(alone, both)| w.all_hold(&[*alone, *both], 2))
            })
            .await?;
        world.run_for(20 * SECOND).await;
        for (alone, both) in agents {
            for agent in [alone, both] {
                assert_eq!(gauge(world, agent, "mesh_agent_inflight_leases")?, 0);
            }
        }
        Ok(())
    })
}

/// Of a thousand addresses without an answer, one attempt tries sixteen within 40 s. Later attempts try the others, so
/// that the agent finds a proxy at the last address.
#[test]
fn a_thousand_addresses_are_tried_a_few_at_a_time() -> Result {
    let name = "a_thousand_addresses_are_tried_a_few_at_a_time";
    scenario(name, async |world, log| {
        let proxies = world.start_proxies(1).await?;
        let many: Vec<IpAddr> = (0..4)
            .flat_map(|high| (0..250).map(move |low| Ipv4Addr::new(10, 99, high, low).into()))
            .collect();
        assert_eq!(many.len(), 1_000);
        world.net().set_name(NAME, Answer::Addresses(many));
        let address = format!("{NAME}:7443");
        let agent = agent_of(world, std::slice::from_ref(&address)).await?;
        let sent = unroutable_datagrams(world);
        world.run_for(10 * MINUTE).await;
        // 40 s, with a second to close each of the sixteen connections, and the backoff.
        let attempts = connects(world, agent, "timeout")?;
        ensure!((7..=15).contains(&attempts), "{attempts} attempts");
        let asked = world.net().questions(NAME);
        ensure!(
            asked - attempts <= 1,
            "{asked} questions, {attempts} attempts"
        );
        let packets = unroutable_datagrams(world) - sent;
        ensure!(packets < 16 * 16 * 8, "{packets} packets");
        log.warns_once(&["more addresses"], "\"addresses\":1000")?;
        ensure!(log.warnings(&["cannot connect"]).len() <= 4);

        let mut addresses = unreachable_addresses(30);
        addresses.push(world.net().ip(proxies[0]));
        world.net().set_name(NAME, Answer::Addresses(addresses));
        world
            .within(15 * MINUTE, "the last one is found", |w| {
                w.connections(agent) == 1
            })
            .await?;
        Ok(())
    })
}

/// Unreachable addresses at the start of the list delay a connection by a moment each, not by a timeout.
#[test]
fn dead_addresses_delay_briefly() -> Result {
    scenario("dead_addresses_delay_briefly", async |world, _| {
        let proxies = world.start_proxies(2).await?;
        world.run_for(5 * SECOND).await;
        let mut addresses = unreachable_addresses(2);
        addresses.push(world.net().ip(proxies[0]));
        world.net().set_name(NAME, Answer::Addresses(addresses));
        let agent = agent_of(world, &[format!("{NAME}:7443")]).await?;
        world
            .within(3 * SECOND, "both proxies are held", |w| {
                w.connections(agent) == 2
            })
            .await?;
        // The cancelled attempts have released their leases.
        assert_eq!(connects(world, agent, "ok")?, 2);
        assert_eq!(gauge(world, agent, "mesh_agent_inflight_leases")?, 0);
        Ok(())
    })
}

/// Agents send no packet to advertised addresses that are unspecified, multicast or broadcast, and look for the proxy
/// at the configured addresses instead.
#[test]
fn garbage_addresses_are_not_dialled() -> Result {
    scenario("garbage_addresses_are_not_dialled", async |world, log| {
        let cluster = world.cluster();
        let garbage = [
            "0.0.0.0:7443",
            "[::]:7443",
            "224.0.0.1:7443",
            "[ff02::1]:7443",
            "255.255.255.255:7443",
            "[::ffff:0.0.0.0]:7443",
            "10.0.0.1:0",
            "10.0.0.1",
            "nonsense",
            "127.1:7443",
            "/:7443",
        ];
        let announced = encoded(&view(vec![member("garbage", &garbage)?]))?;
        let rogues = vec![("teller", sends(cluster, "teller", announced))];
        let mesh = Mesh::with(world, rogues).await?;
        mesh.live(world, 2 * MINUTE).await?;
        assert_eq!(mesh.ignored(world, "address")?, garbage.len());
        log.warns_once(&["\"proxy\":\"teller\""], "quic.advertise")?;
        assert_eq!(log.warnings(&[]).len(), 1);
        assert_eq!(unroutable_datagrams(world), 0);
        // The agent accepts the member itself without the addresses.
        assert_eq!(mesh.gauge(world, "mesh_agent_desired_proxies")?, 5);
        let duplicates = mesh.connects(world, "duplicate")?;
        ensure!(
            (5..=60).contains(&duplicates),
            "{duplicates} through the balancer"
        );
        assert_eq!(mesh.attempts(world)?, 4 + duplicates);
        Ok(())
    })
}

/// A proxy has sixteen names with sixteen unreachable addresses each. A dial to it lasts no longer than any other, so
/// that it does not block the dials to other proxies.
#[test]
fn unreachable_addresses_do_not_block_other_dials() -> Result {
    let name = "unreachable_addresses_do_not_block_other_dials";
    scenario(name, async |world, _| {
        world
            .net()
            .set_name(NAME, Answer::Addresses(unreachable_addresses(16)));
        let mesh = Mesh::start(world, Vec::new()).await?;
        let addresses = [format!("{NAME}:7443"), format!("{NAME}:7444")];
        let addresses: Vec<&str> = addresses.iter().cycle().take(16).map(|a| &**a).collect();
        let mut announced = mesh.good_view(world)?;
        for index in 0..8 {
            announced.push(member(&format!("maze-{index}"), &addresses)?);
        }
        mesh.friend.announce(announced.clone());
        mesh.live(world, 5 * MINUTE).await?;
        let timeouts = mesh.connects(world, "timeout")?;
        ensure!(timeouts >= 8, "{timeouts} dials have ended in 5 minutes");
        // A good proxy that joins later is dialled soon.
        let late = world.start_proxies(1).await?[0];
        let address = world.quic_addr(late).to_string();
        announced.push(member(world.name(late), &[&address])?);
        mesh.friend.announce(announced);
        world
            .within(2 * MINUTE, "it is reached", |w| {
                w.agent_connections(late) == 1
            })
            .await?;
        Ok(())
    })
}
