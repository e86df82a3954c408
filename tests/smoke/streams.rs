//! Streams from a user at one proxy to an agent at another.

use std::net::SocketAddr;

use anyhow::ensure;
use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::processes::{Fleet, tcp_ingress};
use mesh_harness::services::{Service, pattern};
use mesh_harness::{Result, probe};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const MIB: usize = 1 << 20;

/// Two proxies, and an agent that is connected only to the first. Users connect to the second.
struct ThroughPeer {
    /// For each target, the ingress of the second proxy.
    ingresses: Vec<SocketAddr>,
    _agent: Process,
    fleet: Fleet,
}

impl ThroughPeer {
    async fn start(targets: &[&Service]) -> Result<Self> {
        let mut fleet = Fleet::new(2, 1)?;
        let mut ingresses = Vec::new();
        let mut tables = String::new();
        for target in targets {
            let listen = free_port()?;
            tables += &format!(
                "[[ingress]]\nlisten = '{listen}'\n{}\n",
                tcp_ingress(target.addr)
            );
            ingresses.push(listen);
        }
        fleet.start_proxy(0, 1, "")?;
        let agent = fleet
            .agent("a1", &[fleet.proxies[0].quic])
            .table(
                "agent",
                "allow = ['127.0.0.1:*']\nconnection_count = 1\nrebalance = false",
            )
            .listen("metrics", fleet.agent_metrics[0])
            .connect()?;
        fleet.start_proxy(1, 1, &tables)?;
        let routes = ["routes", "a1", "--admin", &fleet.proxies[1].url()];
        probe::eventually("the route", || async { fleet.exits(&routes, 0) }).await?;
        Ok(Self {
            ingresses,
            _agent: agent,
            fleet,
        })
    }
}

/// Sends `size` bytes to an echo service while it reads them back, and closes each direction.
pub(super) async fn echo_both_ways(ingress: SocketAddr, size: usize) -> Result {
    let sent = pattern(0, size);
    let (mut reader, mut writer) = TcpStream::connect(ingress).await?.into_split();
    let upload = async {
        writer.write_all(&sent).await?;
        writer.shutdown().await
    };
    let mut received = Vec::new();
    tokio::try_join!(upload, reader.read_to_end(&mut received))?;
    ensure!(
        received == sent,
        "{} bytes returned, which are not the {size} sent",
        received.len()
    );
    Ok(())
}

#[tokio::test]
async fn bytes_pass_both_ways_through_a_peer() -> Result {
    let echo = Service::echo().await?;
    let mesh = ThroughPeer::start(&[&echo]).await?;
    echo_both_ways(mesh.ingresses[0], 8 * MIB).await?;
    let metrics = binary::metrics(mesh.fleet.proxies[1].admin).await?;
    assert_eq!(
        metrics.get(r#"mesh_dials_total{path="peer",result="ok"}"#)?,
        1.0
    );
    Ok(())
}

#[tokio::test]
async fn a_slow_reader_holds_back_only_its_own_source() -> Result {
    /// The windows of two hops, and the buffers of the user's socket, with room to spare.
    const HELD_BYTES_MAX: usize = 24 * MIB;
    const OTHER_BYTES: usize = 48 * MIB;
    let source = Service::source(u64::MAX).await?;
    let echo = Service::echo().await?;
    let mesh = ThroughPeer::start(&[&source, &echo]).await?;
    let mut slow = TcpStream::connect(mesh.ingresses[0]).await?;
    slow.peek(&mut [0]).await?;

    // Without flow control, the source would send about as much as this stream.
    echo_both_ways(mesh.ingresses[1], OTHER_BYTES).await?;
    let metrics = binary::metrics(mesh.fleet.agent_metrics[0]).await?;
    let sent = metrics.get(r#"mesh_stream_bytes_total{direction="sent"}"#)? as usize;
    ensure!(
        sent <= OTHER_BYTES + HELD_BYTES_MAX,
        "the agent has sent {sent} bytes"
    );

    let mut received = vec![0; HELD_BYTES_MAX + MIB];
    slow.read_exact(&mut received).await?;
    ensure!(received == pattern(0, received.len()), "bytes were lost");
    Ok(())
}
