//! The limits for TCP clients that never authenticate.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::flood::Flood;
use mesh_harness::probe::PATIENCE;
use mesh_harness::programs::{self, peak_resident_bytes};
use mesh_harness::{Result, binary, depth, hostile, web};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::support::{Ports, UPGRADE, WEBSOCKET_ONLY, WebCluster, connect, requests, start};

/// The source address of the clients. Agents have 127.0.0.1.
const SOURCE: &str = "127.67.0.1";

#[derive(Clone, Copy, PartialEq)]
enum Behaviour {
    Silence,
    OneBytePerSecond,
    ClientHello,
    UpgradeOnly,
    Garbage,
}

impl Behaviour {
    const STALLING: [Self; 4] = [
        Self::Silence,
        Self::OneBytePerSecond,
        Self::ClientHello,
        Self::UpgradeOnly,
    ];

    fn first_bytes(self) -> Result<Vec<u8>> {
        let request = "GET /mesh-transport HTTP/1.1\r\nhost: mesh.test\r\n";
        Ok(match self {
            Self::Silence => Vec::new(),
            Self::OneBytePerSecond => format!("{request}padding: ").into_bytes(),
            Self::ClientHello => {
                let (tls, _) = hostile::careless_tls(None, &[b"http/1.1"])?;
                let mut hello = Vec::new();
                rustls::ClientConnection::new(tls.into(), "mesh.test".try_into()?)?
                    .write_tls(&mut hello)?;
                hello
            }
            Self::UpgradeOnly => {
                let headers = UPGRADE.map(|(name, value)| format!("{name}: {value}\r\n"));
                format!("{request}{}\r\n", headers.concat()).into_bytes()
            }
            Self::Garbage => vec![0xff; 1000],
        })
    }
}

/// One task for each client, which ends when the proxy closes its connection.
#[derive(Default)]
struct Clients(JoinSet<()>);

impl Clients {
    async fn add(&mut self, proxy: SocketAddr, behaviour: Behaviour) -> Result {
        let bytes = behaviour.first_bytes()?;
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::new(SOURCE.parse()?, 0))?;
        let mut stream = socket.connect(proxy).await?;
        self.0.spawn(async move {
            let (mut reader, mut writer) = stream.split();
            let send = async {
                writer.write_all(&bytes).await?;
                loop {
                    sleep(Duration::from_secs(1)).await;
                    if behaviour == Behaviour::OneBytePerSecond {
                        writer.write_u8(b'x').await?;
                    }
                }
            };
            let mut sink = tokio::io::sink();
            // A reset and an end of file both mean that the proxy has closed the connection.
            let _ = tokio::select! {
                result = tokio::io::copy(&mut reader, &mut sink) => result,
                result = send => result,
            };
        });
        Ok(())
    }

    async fn wait_for_at_most(&mut self, open: usize) -> Result {
        while self.0.len() > open {
            let closed = timeout(PATIENCE, self.0.join_next()).await;
            closed
                .with_context(|| format!("{} connections are open", self.0.len()))?
                .transpose()?;
        }
        Ok(())
    }
}

/// There are more clients than the proxy has file descriptors.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_tcp_clients_are_bounded() -> Result {
    const FILES_MAX: usize = 512;
    const PENDING_MAX: usize = FILES_MAX / 4;
    let (cluster, ports, target) = (WebCluster::new()?, Ports::new()?, web::start().await?);
    let node = cluster.proxy("proxy-1", &ports.config("handshake_timeout = \"60s\""))?;
    let mut limited = programs::command("prlimit")?;
    limited
        .arg(format!("--nofile={FILES_MAX}"))
        .arg(node.get_program())
        .args(node.get_args())
        .current_dir(cluster.dir());
    let mut proxy = start(limited, "proxy started")?;
    let address = ports.quic.to_string();
    let _old = connect(cluster.agent("old", &address, WEBSOCKET_ONLY)?, "websocket")?;
    ports.download("old", target.addr, 100_000)?;
    let resident_bytes = peak_resident_bytes(proxy.id())?;
    // The oldest pending connection, but from another address.
    let bystander = TcpStream::connect(ports.quic).await?;

    let mut clients = Clients::default();
    for round in 0..depth(10, 50) {
        let behaviours = Behaviour::STALLING.into_iter().chain([Behaviour::Garbage]);
        for behaviour in behaviours.cycle().take(100) {
            clients.add(ports.quic, behaviour).await?;
        }
        ports.download("old", target.addr, 100_000)?;
        clients.wait_for_at_most(PENDING_MAX).await?;
        if round == 3 {
            let read = bystander.try_read(&mut [0]).map_err(|error| error.kind());
            assert_eq!(read, Err(std::io::ErrorKind::WouldBlock));
        }
    }
    let growth = peak_resident_bytes(proxy.id())?.saturating_sub(resident_bytes);
    ensure!(growth < 24 << 20, "the proxy grew by {growth} bytes");

    let alice = cluster.fleet.pki.issue(Kind::User, "alice")?;
    Flood::new(ports.quic, &alice, 500)?.send(500)?;
    let _new = connect(cluster.agent("new", &address, WEBSOCKET_ONLY)?, "websocket")?;
    for agent in ["old", "new"] {
        ports.download(agent, target.addr, 100_000)?;
    }

    let metrics = binary::metrics(ports.admin).await?;
    assert!(metrics.get(&requests("evicted"))? >= 400.0);
    // The agents' TCP connections were never closed.
    assert_eq!(metrics.get(&requests("resumed"))?, 0.0);
    let warning = "too many unauthenticated TCP connections: closed some";
    proxy.wait_for_log(warning)?;
    let log = proxy.log();
    let lines: Vec<_> = log.lines().filter(|line| line.contains(SOURCE)).collect();
    ensure!(
        (1..5).contains(&lines.len()) && lines[0].contains(warning),
        "{log}"
    );
    ensure!(!log.contains("Too many open files"), "{log}");
    Ok(())
}

#[tokio::test]
async fn each_listener_warns_once_without_free_descriptors() -> Result {
    let (cluster, ports) = (WebCluster::new()?, Ports::new()?);
    let config = ports.config("");
    let mut proxy = start(cluster.proxy("proxy-1", &config)?, "proxy started")?;
    let limited = programs::command("prlimit")?
        .arg(format!("--pid={}", proxy.id()))
        .arg("--nofile=3:")
        .status()?;
    ensure!(limited.success(), "prlimit: {limited}");

    let _user = TcpStream::connect(ports.http).await?;
    let _node = TcpStream::connect(ports.quic).await?;
    let warnings = [
        "cannot accept a connection of a user",
        "cannot accept a TCP connection of a node",
    ];
    for warning in warnings {
        proxy.wait_for_log(warning)?;
    }
    // Each listener tries again ten times.
    sleep(Duration::from_secs(1)).await;
    let log = proxy.log();
    for warning in warnings {
        ensure!(log.matches(warning).count() == 1, "{log}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_clients_are_closed_after_the_handshake_timeout() -> Result {
    let (cluster, ports) = (WebCluster::new()?, Ports::new()?);
    let config = ports.config("handshake_timeout = \"2s\"");
    let _proxy = start(cluster.proxy("proxy-1", &config)?, "proxy started")?;
    let mut clients = Clients::default();
    for behaviour in Behaviour::STALLING {
        clients.add(ports.quic, behaviour).await?;
    }
    clients.wait_for_at_most(0).await?;
    ports.wait_for_metric(&requests("timeout"), 4.0).await?;
    ports.wait_for_metric("mesh_quic_connections", 0.0).await
}
