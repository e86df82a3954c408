//! A reload ends the flows that it forbids or redirects, and no others.

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::ports::free_port;

use super::chain::{Peer, UdpChain, ingress};

/// No flow of the test ends because it is idle.
const IDLE: &str = "idle_timeout = '1h'\n";

#[tokio::test]
async fn a_reload_ends_only_the_flows_that_it_affects() -> Result {
    let (client, target, other) = (Peer::new()?, Peer::new()?, Peer::new()?);
    let (address, elsewhere) = (target.address(), other.address());
    let [kept, by_address, by_agent, by_target, by_service] =
        [(); 5].map(|()| free_port().unwrap());
    let [by_own_grant, by_peer_grant, by_allow, direct] = [(); 4].map(|()| free_port().unwrap());
    let forbidden = Peer::new()?;
    let ingresses = [
        ingress(kept, address),
        ingress(by_address, address) + "allow_from = ['127.0.0.1']\n",
        ingress(by_agent, address).replace("\"a1\"", "'a*'"),
        ingress(by_target, "service:old"),
        ingress(by_service, "service:moving"),
        ingress(by_own_grant, "service:own"),
        ingress(by_peer_grant, "service:peer"),
        ingress(by_allow, forbidden.address()),
        ingress(direct, address).replace("a1", "test.example.com"),
    ];
    let services = ["old", "moving", "own", "peer"];
    let rules = services
        .map(|name| format!("'udp:service:{name}',"))
        .concat();
    let grant = format!(
        "[[grant]]\nwho = ['ingress:*']\nmay = ['dial']\ntargets = [{rules} 'udp:127.0.0.1:*']\n"
    );
    let service = |name: &str, address| {
        format!("[[service]]\nname = '{name}'\naddress = '{address}'\nprotocol = 'udp'\n")
    };
    let removed = format!("'udp:{}',", forbidden.address());
    let chain = UdpChain::start([
        &format!(
            "allow = ['udp:{address}']\n{}{IDLE}{grant}",
            ingresses.join(IDLE)
        ),
        &grant,
        &format!(
            "allow = [{removed} 'udp:{address}', 'udp:{elsewhere}']\n{}",
            services.map(|name| service(name, address)).concat()
        ),
    ])?;
    let source = client.exchange(b"first", kept, &target)?;

    let (moving, moved) = (service("moving", address), service("moving", elsewhere));
    for (port, node, from, to) in [
        (by_address, 0, "['127.0.0.1']", "['127.0.0.2']"),
        (by_agent, 0, "'a*'", "'b*'"),
        (by_target, 0, "service:old\"", &format!("{elsewhere}\"")),
        (by_own_grant, 0, "'udp:service:own',", ""),
        (direct, 0, &format!("['udp:{address}']"), "[]"),
        (by_peer_grant, 1, "'udp:service:peer',", ""),
        (by_allow, 2, &removed, ""),
        (by_service, 2, &moving, &moved),
    ] {
        let receiver = if port == by_allow {
            &forbidden
        } else {
            &target
        };
        client.exchange(b"before", port, receiver)?;
        chain.edit(node, from, to)?;
        let ended = chain.until("mesh_udp_flows", [1.0; 3]).await;
        ended.with_context(|| format!("without {from}"))?;
        assert_eq!(client.exchange(b"after", kept, &target)?, source, "{from}");
    }
    client.exchange(b"redirected", by_target, &other)?;
    client.exchange(b"moved", by_service, &other)?;
    Ok(())
}

#[test]
fn connections_max_applies_on_a_reload() -> Result {
    let (client, target, port) = (Peer::new()?, Peer::new()?, free_port()?);
    let first = ingress(port, target.address()) + IDLE + "connections_max = 100";
    let mut chain = UdpChain::start([&first, "", "allow = ['udp:127.0.0.1:*']"])?;
    let source = client.exchange(b"first", port, &target)?;
    // A flow that continues 1 s after its first answer is never replaced.
    std::thread::sleep(std::time::Duration::from_secs(1));
    client.exchange(b"established", port, &target)?;

    chain.edit(0, "connections_max = 100", "connections_max = 1")?;
    chain.nodes[0].wait_for_log("changed: ingress[0].connections_max")?;
    assert_eq!(client.exchange(b"kept", port, &target)?, source);
    Peer::new()?.send(b"refused", port)?;
    chain.nodes[0].wait_for_log("1 UDP flows are open")?;

    chain.edit(0, "connections_max = 1", "connections_max = 2")?;
    Peer::new()?.until_delivered(port, &target)
}
