//! The packets, the ends and the limits of flows.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::probe::{PATIENCE, eventually};
use mesh_harness::processes::tcp_ingress;
use mesh_harness::{Result, programs};

use super::chain::{Peer, UdpChain, ingress};

const ALLOW: &str = "rebalance = false\nallow = [\"udp:127.0.0.1:*\", \"127.0.0.1:*\"]";

#[tokio::test]
async fn packets_of_every_size_arrive_whole() -> Result {
    const SIZES: [usize; 10] = [65_507, 0, 1, 1150, 1200, 1400, 1472, 4096, 20_000, 65_507];
    for transport in ["udp", "websocket"] {
        let (target, ports) = (Peer::new()?, [free_port()?, free_port()?]);
        let [far, near] = ports.map(|port| ingress(port, target.address()));
        let quic = format!("transport = \"{transport}\"");
        let chain = UdpChain::start_with([&far, &near, ALLOW], &quic, &|_, dir, args| {
            Process::start(dir, args)
        })?;
        for port in ports {
            // The first packet of a flow takes another way, which depends on its size.
            for sizes in [&SIZES[..], &SIZES[1..]] {
                let client = Peer::new()?;
                let mut senders = Vec::new();
                for bytes in sizes {
                    let packet: Vec<u8> = (0..*bytes).map(|at| (at % 251) as u8).collect();
                    senders.push(client.exchange(&packet, port, &target)?);
                }
                senders.dedup();
                assert_eq!(senders.len(), 1, "a flow has one socket");
            }
        }
        chain.until("mesh_udp_flows", [2.0, 4.0, 4.0]).await?;
        for direction in ["to_target", "to_client"] {
            let series = |result| {
                format!("mesh_udp_packets_total{{direction=\"{direction}\",result=\"{result}\"}}")
            };
            chain.until(&series("passed"), [19.0, 38.0, 38.0]).await?;
            chain.until(&series("dropped"), [0.0; 3]).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn an_idle_flow_ends_at_all_nodes_and_begins_again() -> Result {
    let (client, target, port) = (Peer::new()?, Peer::new()?, free_port()?);
    let first = ingress(port, target.address()) + "idle_timeout = \"1s\"";
    let mut chain = UdpChain::start([&first, "", ALLOW])?;
    for round in 1..=2 {
        client.exchange(b"ping", port, &target)?;
        chain.nodes[2].wait_for_logs(&format!("udp:{}", target.address()), round)?;
        chain.until("mesh_udp_flows", [0.0; 3]).await?;
        chain.until("mesh_streams_open", [0.0; 3]).await?;
    }
    assert!(
        !chain.nodes[2].log().contains("cut="),
        "{}",
        chain.nodes[2].log()
    );
    Ok(())
}

#[tokio::test]
async fn a_closed_port_refuses_the_flow_until_the_service_runs() -> Result {
    let (client, port, closed) = (Peer::new()?, free_port()?, free_port()?);
    let mut chain = UdpChain::start([&ingress(port, closed), "", ALLOW])?;
    client.send(b"ping", port)?;
    chain.nodes[0].wait_for_log("reported the port as unreachable")?;
    chain.until("mesh_udp_flows", [0.0; 3]).await?;
    client.until_delivered(port, &Peer::at(closed)?)
}

#[test]
fn only_the_target_can_answer() -> Result {
    let (client, target, port) = (Peer::new()?, Peer::new()?, free_port()?);
    let _chain = UdpChain::start([&ingress(port, target.address()), "", ALLOW])?;
    let agent = client.exchange(b"ping", port, &target)?;
    Peer::new()?.send(b"forged", agent)?;
    target.send(b"real", agent)?;
    assert_eq!(client.recv_within(PATIENCE)?.0, b"real");
    Ok(())
}

#[test]
fn a_flood_of_flows_leaves_streams_for_tcp_and_keeps_established_flows() -> Result {
    flood(16, 1024, "has 12 UDP flows")
}

#[test]
fn a_flood_of_flows_leaves_files_for_tcp() -> Result {
    flood(4096, 80, "half of its 80 open files")
}

/// The arguments are the limits of the agent, and its refusal.
fn flood(streams_max: u32, files_max: u32, refusal: &str) -> Result {
    let (target, server) = (Peer::new()?, TcpListener::bind("127.0.0.1:0")?);
    let (port, small, tcp) = (free_port()?, free_port()?, free_port()?);
    let second = format!(
        "{}{}connections_max = 2\n[[ingress]]\nlisten = \"{tcp}\"\n{}",
        ingress(port, target.address()),
        ingress(small, target.address()),
        tcp_ingress(server.local_addr()?)
    );
    let spawn = |name: &str, dir: &_, args: &[&str]| {
        let mut command = programs::command("prlimit")?;
        command.arg(format!(
            "--nofile={}",
            if name == "a1" { files_max } else { 1024 }
        ));
        command.arg(binary::path()?).args(args).current_dir(dir);
        Process::spawn(command)
    };
    let quic = format!("streams_max = {streams_max}");
    let mut chain = UdpChain::start_with(["", &second, ALLOW], &quic, &spawn)?;
    let established = Peer::new()?;
    established.exchange(b"hello", small, &target)?;
    // A flow is established if it continues 1 s after its first answer.
    std::thread::sleep(std::time::Duration::from_secs(1));
    let agent = established.exchange(b"again", small, &target)?;

    let flood = (0..100).map(|_| Peer::new()).collect::<Result<Vec<_>>>()?;
    for (port, refusal) in [(small, "2 UDP flows are open"), (port, refusal)] {
        for client in &flood {
            client.send(b"flood", port)?;
        }
        chain.nodes[1].wait_for_log(refusal)?;
    }
    TcpStream::connect(tcp)?.write_all(b"tcp")?;
    let mut received = [0; 3];
    server.accept()?.0.read_exact(&mut received)?;
    assert_eq!(&received, b"tcp");
    target.send(b"still open", agent)?;
    assert_eq!(established.recv_within(PATIENCE)?.0, b"still open");
    Ok(())
}

/// A resolver uses a new port for each query.
#[test]
fn new_flows_replace_finished_exchanges() -> Result {
    let (target, port) = (Peer::new()?, free_port()?);
    let first = ingress(port, target.address()) + "connections_max = 1\nidle_timeout = \"1h\"";
    let _chain = UdpChain::start([&first, "", ALLOW])?;
    let earlier = Peer::new()?;
    earlier.exchange(b"query", port, &target)?;
    Peer::new()?.until_delivered(port, &target)
}

#[test]
fn an_idle_flow_delays_no_drain() -> Result {
    for node in 0..3 {
        let (client, target, port) = (Peer::new()?, Peer::new()?, free_port()?);
        let first = ingress(port, target.address()) + "idle_timeout = \"1h\"";
        let mut chain = UdpChain::start([&first, "", ALLOW])?;
        client.exchange(b"ping", port, &target)?;
        chain.nodes[node].signal("TERM")?;
        assert!(chain.nodes[node].wait()?.success());
        // The neighbours of the proxy in the middle can end the flow before it does.
        let log = chain.nodes[node].log();
        assert!(node == 1 || log.contains(r#"cut="lost""#), "{log}");
    }
    Ok(())
}

#[test]
fn finished_exchanges_make_room_at_a_lower_limit_of_the_agent() -> Result {
    let (target, port, other) = (Peer::new()?, free_port()?, free_port()?);
    let second = ingress(other, target.address())
        + &ingress(port, target.address())
        + "connections_max = 100000\nidle_timeout = \"1h\"";
    let spawn = |_: &str, dir: &_, args: &[&str]| Process::start(dir, args);
    let _chain = UdpChain::start_with(["", &second, ALLOW], "streams_max = 200", &spawn)?;
    let clients = (0..150).map(|_| Peer::new()).collect::<Result<Vec<_>>>()?;
    for client in &clients {
        client.exchange(b"query", port, &target)?;
    }
    Peer::new()?.until_delivered(other, &target)
}

#[tokio::test]
async fn a_burst_waits_for_its_dial() -> Result {
    let (client, target, port) = (Peer::new()?, Peer::new()?, free_port()?);
    let chain = UdpChain::start([&ingress(port, target.address()), "", ALLOW])?;
    chain.nodes[2].signal("STOP")?;
    for _ in 0..5 {
        client.send(&[0; 35_000], port)?;
    }
    // Its flow shows that the proxy has read them.
    let open = format!("mesh_ingress_connections{{listen=\"udp:{port}\"}}");
    Peer::new()?.send(b"marker", port)?;
    eventually(&open, || async {
        anyhow::ensure!(chain.metric(0, &open).await? > 1.0);
        Ok(())
    })
    .await?;
    chain.nodes[2].signal("CONT")?;
    let passed = "mesh_udp_packets_total{direction=\"to_target\",result=\"passed\"}";
    chain.until(passed, [6.0; 3]).await
}

#[test]
fn a_closed_port_pauses_its_agent_among_those_of_a_pattern() -> Result {
    let (target, closed, port) = (Peer::new()?, free_port()?.to_string(), free_port()?);
    let first = ingress(port, "service:dns").replace("\"a1\"", "\"a*\"");
    let service =
        format!("[[service]]\nname = \"dns\"\nprotocol = \"udp\"\naddress = \"{closed}\"");
    let mut chain = UdpChain::start([&first, "", &service])?;
    Peer::new()?.send(b"lost", port)?;
    chain.nodes[0].wait_for_log("pausing an agent that failed")?;
    chain.add_agent((&closed, &target.address().to_string()))?;
    let clients = (0..10).map(|_| Peer::new()).collect::<Result<Vec<_>>>()?;
    for client in &clients {
        client.exchange(b"query", port, &target)?;
    }
    Ok(())
}
