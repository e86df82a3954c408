//! Each rule permits one protocol.

use std::net::TcpStream;

use mesh_harness::Result;
use mesh_harness::ports::free_port;

use super::chain::{Peer, UdpChain, ingress};

#[test]
fn a_rule_without_udp_permits_no_udp_and_the_reverse() -> Result {
    let (for_tcp, for_udp) = (free_port()?, free_port()?);
    let mut first = String::new();
    let mut add = |kind: &str, agent: &str, target: String| {
        let port = free_port().unwrap();
        first.push_str(&format!("[[ingress]]\nkind = \"{kind}\"\nlisten = \"{port}\"\nagent = \"{agent}\"\ntarget = \"{target}\"\n"));
        port
    };
    let refused = [
        (
            add("udp", "a1", format!("udp:{for_tcp}")),
            format!("a1 does not allow udp:{for_tcp}"),
        ),
        (
            add("udp", "a1", format!("udp:localhost:{}", for_tcp.port())),
            "a1 does not allow udp:localhost".to_owned(),
        ),
        (
            add("udp", "a1", "udp:service:web".to_owned()),
            "has the protocol tcp; dial service:web".to_owned(),
        ),
        (
            add("udp", "test.example.com", format!("udp:{for_tcp}")),
            format!("proxy-1 does not allow udp:{for_tcp}"),
        ),
        (
            add("tcp", "a1", for_udp.to_string()),
            format!("a1 does not allow {for_udp}"),
        ),
        (
            add("tcp", "a1", "service:dns".to_owned()),
            "has the protocol udp; dial udp:service:dns".to_owned(),
        ),
    ];
    let permitted = [
        add("udp", "a1", "udp:service:dns".to_owned()),
        add("udp", "a1", format!("udp:localhost:{}", for_udp.port())),
        add("udp", "test.example.com", format!("udp:{for_udp}")),
    ];
    // Without `allow`, the agent permits its services.
    let services = format!(
        "[[service]]\nname = \"web\"\naddress = \"{for_tcp}\"\n\
         [[service]]\nname = \"dns\"\naddress = \"{for_udp}\"\nprotocol = \"udp\""
    );
    let first = format!("allow = [\"{for_tcp}\", \"udp:{for_udp}\"]\n{first}");
    let mut chain = UdpChain::start([&first, "", &services])?;
    let (client, target) = (Peer::new()?, Peer::at(for_udp)?);
    for (port, refusal) in refused {
        client.send(b"ping", port)?;
        let _connection = TcpStream::connect(port);
        chain.nodes[0].wait_for_log(&refusal)?;
    }
    for port in permitted {
        client.exchange(b"ping", port, &target)?;
    }
    Ok(())
}

#[test]
fn each_proxy_needs_a_grant_for_udp() -> Result {
    let grant = |rule| {
        format!("[[grant]]\nwho = [\"ingress:*\"]\nmay = [\"dial\"]\ntargets = [\"{rule}\"]\n")
    };
    let (client, target, port) = (Peer::new()?, Peer::new()?, free_port()?);
    let (tcp, udp) = ("127.0.0.1:*", "udp:127.0.0.1:*");
    for rules in [[tcp, udp], [udp, tcp], [udp, udp]] {
        let first = ingress(port, target.address()) + &grant(rules[0]);
        let mut chain =
            UdpChain::start([&first, &grant(rules[1]), &format!("allow = [\"{udp}\"]")])?;
        if rules == [udp, udp] {
            client.exchange(b"permitted", port, &target)?;
        } else {
            client.send(b"refused", port)?;
            chain.nodes[0].wait_for_log("only udp: rules cover UDP")?;
        }
    }
    Ok(())
}

#[test]
fn misleading_rules_cause_warnings() -> Result {
    let chain = UdpChain::start([
        "",
        "",
        "allow = [\"udp:*\", \"udp:0.0.0.0/0:53\", \"udp:0.0.0.0:53\"]",
    ])?;
    for warning in [
        "permits TCP to the host",
        "permits every address",
        "udp:127.0.0.1:53",
    ] {
        assert!(chain.nodes[2].log().contains(warning), "{warning}");
    }
    Ok(())
}
