//! UDP through a forward.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt as _, StreamExt as _};
use mesh_harness::ports::{free_port, free_range};
use mesh_harness::programs::{self, Daemon};
use mesh_harness::services::pattern;
use mesh_harness::{Result, probe};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::support::{Forward, Forwarding, Setup};

const ANY_PORT: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);

/// The time after which a client sends again.
const RESEND: Duration = Duration::from_millis(300);

/// A server that returns each packet.
struct Echo {
    addr: SocketAddr,
    _task: JoinSet<std::io::Result<()>>,
}

impl Echo {
    async fn start() -> Result<Self> {
        let socket = UdpSocket::bind(ANY_PORT).await?;
        let (addr, mut task) = (socket.local_addr()?, JoinSet::new());
        task.spawn(async move {
            let mut packet = vec![0; 1 << 16];
            while let Ok((size, client)) = socket.recv_from(&mut packet).await {
                socket.send_to(&packet[..size], client).await?;
            }
            Ok(())
        });
        Ok(Self { addr, _task: task })
    }

    /// The target, which is also its rule.
    fn target(&self) -> String {
        format!("udp:{}", self.addr)
    }
}

async fn client(server: SocketAddr) -> Result<UdpSocket> {
    let socket = UdpSocket::bind(ANY_PORT).await?;
    socket.connect(server).await?;
    Ok(socket)
}

/// Sends a packet until it returns.
async fn returns(client: &UdpSocket, packet: &[u8]) -> Result {
    probe::eventually("the packet returns", || async {
        client.send(packet).await?;
        let mut answer = vec![0; 1 << 16];
        // Skips late answers to earlier packets.
        loop {
            let size = timeout(RESEND, client.recv(&mut answer)).await??;
            if answer[..size] == *packet {
                return Ok(());
            }
        }
    })
    .await
}

/// Waits for a refusal with this reason, and returns its message.
fn refusal(forward: &mut Forward, reason: &str) -> Result<String> {
    forward.until(|events| events.iter().any(|event| event["reason"] == reason))?;
    let events = forward.events_of("refused")?;
    let event = events.iter().find(|event| event["reason"] == reason);
    let message = event.and_then(|event| event["message"].as_str());
    Ok(message.context("no message")?.to_owned())
}

/// The user connects to the first proxy, and the agent to the second.
async fn crosses_two_proxies(transport: &str, scheme: &str) -> Result {
    let (dns, echo) = (free_port()?, Echo::start().await?);
    let mut dnsmasq = programs::command("dnsmasq")?;
    dnsmasq
        .args(["-d", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"])
        .args(["--bind-interfaces", "--listen-address=127.0.0.1"])
        .args([
            "--address=/db.test/10.0.0.7",
            &format!("--port={}", dns.port()),
        ]);
    let _dnsmasq = Daemon::start(dnsmasq, dns)?;
    let setup = Setup {
        agent: format!(
            "[quic]\ntransport = \"{transport}\"\n\
             [[service]]\nname = \"dns\"\naddress = \"{dns}\"\nprotocol = \"udp\"\n"
        ),
        is_agent_far: true,
        ..Setup::default()
    };
    let mesh = Forwarding::start_as(
        2,
        &[echo.target(), format!("udp:{dns}"), dns.to_string()],
        setup,
    )?;
    let port = free_port()?.port().to_string();
    let mut forward = mesh.forward_through(
        &format!("{scheme}{}", mesh.quic(0)),
        &[],
        &[
            &format!("0:a1/{}", echo.target()),
            &format!("{port}:a1/udp:service:dns"),
            &format!("{port}:a1/{dns}"),
        ],
    )?;
    assert_eq!(forward.wait_for("connected")?["transport"], transport);
    let ready = forward.events_of("ready")?;
    assert_eq!(ready[1]["target"], "udp:service:dns");
    assert_eq!(ready[1]["protocol"], "udp");

    let client = client(forward.local(0)?).await?;
    for size in [60_000, 0, 1, 1200, 1472, 60_001] {
        returns(&client, &pattern(0, size)).await?;
    }
    for protocol in ["+notcp", "+tcp"] {
        let mut dig = programs::command("dig")?;
        dig.args(["@127.0.0.1", "-p", &port, "+short", protocol, "db.test"]);
        assert_eq!(programs::run(&mut dig)?.must()?.text().trim(), "10.0.0.7");
    }
    forward.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packets_and_dns_cross_two_proxies() -> Result {
    crosses_two_proxies("udp", "").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packets_and_dns_cross_two_proxies_over_websocket() -> Result {
    crosses_two_proxies("websocket", "http://").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_port_of_a_range_reaches_its_target() -> Result {
    let (first, target) = (free_range(3)?, free_range(3)?);
    let targets = format!("udp:127.0.0.1:{target}-{}", target + 2);
    let mesh = Forwarding::start(1, std::slice::from_ref(&targets))?;
    let mut forward = mesh.forward(&[&format!("{first}-{}:a1/{targets}", first + 2)])?;
    let client = UdpSocket::bind(ANY_PORT).await?;
    for offset in 0..2 {
        let server = UdpSocket::bind((Ipv4Addr::LOCALHOST, target + offset)).await?;
        client
            .send_to(b"x", (Ipv4Addr::LOCALHOST, first + offset))
            .await?;
        assert_eq!(
            timeout(probe::PATIENCE, server.recv(&mut [0; 8])).await??,
            1
        );
    }
    // The last target has no server.
    client
        .send_to(b"x", (Ipv4Addr::LOCALHOST, first + 2))
        .await?;
    let message = refusal(&mut forward, "refused")?;
    assert!(message.contains("does the service run"), "{message}");
    let remote = format!("a1/udp:127.0.0.1:{}", target + 2);
    assert_eq!(forward.wait_for("refused")?["remote"], remote);
    forward.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_without_udp_refuses_flows() -> Result {
    let echo = Echo::start().await?;
    let setup = Setup {
        proxy: "[[grant]]\nwho = [\"user:alice\"]\nmay = [\"dial\"]\ntargets = [\"127.0.0.0/8:*\"]\n",
        ..Setup::default()
    };
    let mesh = Forwarding::start_as(1, &[echo.target()], setup)?;
    let mut forward = mesh.forward(&[&format!("0:a1/{}", echo.target())])?;
    client(forward.local(0)?).await?.send(b"x").await?;
    let message = refusal(&mut forward, "not_allowed")?;
    let rule = format!("targets = [\"{}\"]", echo.target());
    assert!(message.contains(&rule), "{message}");
    forward.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_are_limited_and_end_when_idle() -> Result {
    let echo = Echo::start().await?;
    let mesh = Forwarding::start(1, &[echo.target()])?;
    let options = ["--connections-max", "1", "--udp-idle-timeout", "1s"];
    let mut forward = mesh.forward_with(&options, &[&format!("0:a1/{}", echo.target())])?;
    let (first, second) = (
        client(forward.local(0)?).await?,
        client(forward.local(0)?).await?,
    );
    // A flow with two exchanges cannot be replaced, so only the timeout ends it.
    returns(&first, b"one").await?;
    returns(&first, b"two").await?;
    probe::eventually("the second flow is refused", || async {
        returns(&first, b"open").await?;
        second.send(b"refused").await?;
        ensure!(!forward.events_of("refused")?.is_empty(), "no refusal");
        Ok(())
    })
    .await?;
    let message = refusal(&mut forward, "overloaded")?;
    assert!(message.contains("--connections-max"), "{message}");
    returns(&second, b"accepted").await?;
    assert_eq!(forward.events_of("refused")?.len(), 1);
    forward.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_continues_after_the_restart_of_its_proxy() -> Result {
    let echo = Echo::start().await?;
    let mut mesh = Forwarding::start(1, &[echo.target()])?;
    let forward = mesh.forward(&[&format!("0:a1/{}", echo.target())])?;
    let client = client(forward.local(0)?).await?;
    returns(&client, b"before").await?;
    mesh.kill_proxy(0)?;
    mesh.restart_proxy(0)?;
    returns(&client, b"after").await?;
    forward.stop()
}

/// Starts a relay to `server` for one client, which delays the client's packets by 100 ms.
async fn far_address(
    server: SocketAddr,
    tasks: &mut JoinSet<std::io::Result<()>>,
) -> Result<SocketAddr> {
    let socket = UdpSocket::bind(ANY_PORT).await?;
    let address = socket.local_addr()?;
    tasks.spawn(async move {
        let (mut packet, mut client) = (vec![0; 1 << 16], address);
        let mut delayed = FuturesOrdered::new();
        loop {
            tokio::select! {
                received = socket.recv_from(&mut packet) => {
                    let (size, sender) = received?;
                    if sender == server {
                        socket.send_to(&packet[..size], client).await?;
                    } else {
                        client = sender;
                        let delay = tokio::time::sleep(Duration::from_millis(100));
                        let packet = packet[..size].to_vec();
                        delayed.push_back(delay.map(|()| packet));
                    }
                }
                Some(due) = delayed.next() => {
                    socket.send_to(&due, server).await?;
                }
            }
        }
    });
    Ok(address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_survives_the_move_to_a_nearer_proxy() -> Result {
    let echo = Echo::start().await?;
    let mesh = Forwarding::start(2, &[echo.target()])?;
    let (spec, mut relays) = (format!("0:a1/{}", echo.target()), JoinSet::new());
    let mut start = async |options: &[&str]| {
        let far = far_address(mesh.quic(0), &mut relays).await?;
        mesh.forward_through(&format!("{far},{}", mesh.quic(1)), options, &[&spec])
    };
    let listed = start(&["--proxy-order", "listed"]).await?;
    let mut near = start(&[]).await?;
    let client = client(near.local(0)?).await?;
    returns(&client, b"before").await?;

    let moved = near.wait_for("moved")?;
    assert_eq!(moved["why"], "nearer");
    assert_eq!(moved["proxy"], "proxy-2");
    returns(&client, b"after").await?;
    // That command has started earlier.
    assert!(listed.events_of("moved")?.is_empty());
    Ok(())
}
