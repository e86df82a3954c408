//! Two proxies and an agent, and targets that the test itself serves.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, ensure};
use mesh_harness::binary::{self, Process};
use mesh_harness::curl::curled;
use mesh_harness::ports::free_range;
use mesh_harness::probe::{self, PATIENCE};
use mesh_harness::processes::{Fleet, NodeBuilder};
use mesh_harness::{Result, programs};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

pub(super) fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Returns the text of `count` loopback ports from `first`.
pub(super) fn range(first: u16, count: u16) -> String {
    format!("{}-{}", local(first), first + count - 1)
}

/// Returns an `[[ingress]]` that leads to `a1`. `target` has no `udp:`.
pub(super) fn ingress(kind: &str, listen: &str, target: &str) -> String {
    let prefix = if kind == "udp" { "udp:" } else { "" };
    format!(
        "[[ingress]]\nkind = '{kind}'\nlisten = '{listen}'\nagent = 'a1'\ntarget = '{prefix}{target}'\n"
    )
}

/// Returns the config of a proxy that reloads only at a signal.
fn proxy(fleet: &Fleet, index: usize) -> NodeBuilder<'_> {
    fleet.proxy(index).root("reload_on = 'signal'")
}

/// Returns the config of `proxy-1`.
fn entry<'a>(fleet: &'a Fleet, ingresses: &str) -> NodeBuilder<'a> {
    proxy(fleet, 0)
        .listen("metrics", fleet.proxies[0].metrics)
        .addresses("proxy", "peers", &[fleet.proxies[1].quic])
        .table("proxy", "drain_notice = '0s'\ndrain_deadline = '1h'")
        .text(ingresses)
}

/// `proxy-1` has the ingresses, and reaches `a1` through `proxy-2`.
pub(super) struct PortIngresses {
    pub(super) proxy: Process,
    _others: [Process; 2],
    pub(super) fleet: Fleet,
}

impl PortIngresses {
    pub(super) async fn start(ingresses: &str) -> Result<Self> {
        let fleet = Fleet::new(2, 1)?;
        let mut peer = proxy(&fleet, 1).start()?;
        let agent = fleet
            .agent("a1", &[fleet.proxies[1].quic])
            .root("reload_on = 'signal'")
            .table("agent", "connection_count = 1\nrebalance = false")
            .table("agent", "allow = ['127.0.0.0/8:*', 'udp:127.0.0.0/8:*']")
            .start()?;
        peer.wait_for_log("agent connected")?;
        let proxy = entry(&fleet, ingresses).start()?;
        let ready = format!("http://{}/readyz", fleet.proxies[0].metrics);
        probe::eventually("proxy-1 knows the agent", || async {
            curled(&["--fail", &ready])
        })
        .await?;
        Ok(Self {
            proxy,
            _others: [agent, peer],
            fleet,
        })
    }

    /// Replaces the ingresses, and waits for another `logged` in the log.
    pub(super) fn reload(&mut self, ingresses: &str, logged: &str) -> Result {
        self.proxy.logs_after(logged, || {
            entry(&self.fleet, ingresses).write()?;
            self.proxy.signal("HUP")
        })
    }

    /// Waits until a series of `proxy-1` has `value`.
    pub(super) async fn wait_for(&self, series: &str, value: u32) -> Result {
        probe::eventually(series, || async {
            let found = binary::metrics(self.fleet.proxies[0].metrics)
                .await?
                .get(series)?;
            ensure!(found == f64::from(value), "it is {found}");
            Ok(())
        })
        .await
    }
}

/// Consecutive ports, each for TCP and UDP.
pub(super) struct Targets {
    pub(super) first: u16,
    sockets: Vec<(TcpListener, UdpSocket)>,
}

impl Targets {
    pub(super) async fn bind(count: u16) -> Result<Self> {
        let (first, mut sockets) = (free_range(count)?, Vec::new());
        for address in (first..first + count).map(local) {
            sockets.push((
                TcpListener::bind(address).await?,
                UdpSocket::bind(address).await?,
            ));
        }
        Ok(Self { first, sockets })
    }

    /// Accepts a connection at the target with this index.
    pub(super) async fn accept(&self, index: usize) -> Result<TcpStream> {
        let accepted = timeout(PATIENCE, self.sockets[index].0.accept()).await;
        Ok(accepted.context("no connection at the target")??.0)
    }

    /// Checks that a packet of `client` to `port` is the next one at the target with this index, and that the answer
    /// returns from `port`.
    pub(super) async fn exchange(&self, client: &UdpSocket, port: u16, index: usize) -> Result {
        let (target, mut packet) = (&self.sockets[index].1, [0; 16]);
        client.send_to(b"query", local(port)).await?;
        let received = timeout(PATIENCE, target.recv_from(&mut packet)).await;
        let (bytes, agent) = received.context("no packet at the target")??;
        ensure!(packet[..bytes] == *b"query");
        target.send_to(b"answer", agent).await?;
        let (bytes, sender) = timeout(PATIENCE, client.recv_from(&mut packet)).await??;
        ensure!(packet[..bytes] == *b"answer" && sender == local(port));
        Ok(())
    }

    /// Checks that a new client of `port` reaches the target with this index.
    pub(super) async fn reach(&self, kind: &str, port: u16, index: usize) -> Result {
        if kind == "udp" {
            return self
                .exchange(&UdpSocket::bind(local(0)).await?, port, index)
                .await;
        }
        let mut client = TcpStream::connect(local(port)).await?;
        passes(&mut self.accept(index).await?, &mut client).await
    }
}

/// Checks that a byte passes from one end of a connection to the other.
pub(super) async fn passes(from: &mut TcpStream, to: &mut TcpStream) -> Result {
    from.write_u8(7).await?;
    ensure!(timeout(PATIENCE, to.read_u8()).await?? == 7);
    Ok(())
}

/// Returns the inode of the socket that listens on a loopback port, or `None` if the port is closed.
pub(super) fn socket_at(kind: &str, port: u16) -> Result<Option<String>> {
    let options = if kind == "udp" { "-Hlneu" } else { "-Hlnet" };
    let mut ss = programs::command("ss")?;
    let listed = programs::run(ss.args([options, "src", &local(port).to_string()]))?
        .must()?
        .text();
    let mut fields = listed.split_whitespace();
    Ok(fields.find(|it| it.starts_with("ino:")).map(str::to_owned))
}
