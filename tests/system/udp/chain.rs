//! Two proxies and an agent. The agent is connected only to the second proxy, so flows of the first take a hop.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::probe::{self, PATIENCE};
use mesh_harness::processes::Fleet;

pub(crate) const NAMES: [&str; 3] = ["proxy-1", "proxy-2", "a1"];

/// Starts the node of a name in a directory, with these arguments.
type Spawn<'a> = &'a dyn Fn(&str, &Path, &[&str]) -> Result<Process>;

pub(crate) struct UdpChain {
    /// In the order of [`NAMES`].
    pub(crate) nodes: Vec<Process>,
    metrics: [SocketAddr; 3],
    fleet: Fleet,
}

/// Returns a `udp` ingress to `target` of `a1`.
pub(crate) fn ingress(listen: impl std::fmt::Display, target: impl std::fmt::Display) -> String {
    format!(
        "[[ingress]]\nkind = \"udp\"\nlisten = \"{listen}\"\nagent = \"a1\"\ntarget = \"udp:{target}\"\n"
    )
}

impl UdpChain {
    /// Each text of `configs` follows the section of its node's role, and may add keys to it.
    pub(crate) fn start(configs: [&str; 3]) -> Result<Self> {
        Self::start_with(configs, "", &|_, dir, args| Process::start(dir, args))
    }

    /// `quic` has further keys of the agent.
    pub(crate) fn start_with(configs: [&str; 3], quic: &str, spawn: Spawn<'_>) -> Result<Self> {
        let fleet = Fleet::new(2, 1)?;
        let metrics = [
            fleet.proxies[0].metrics,
            fleet.proxies[1].metrics,
            fleet.agent_metrics[0],
        ];
        let proxy = |index| {
            fleet
                .proxy(index)
                .addresses("proxy", "peers", &fleet.addresses())
                .table("proxy", "drain_notice = \"0s\"")
        };
        let agent = fleet
            .agent("a1", &[fleet.proxies[1].quic])
            .table("agent", "connection_count = 1")
            .table("quic", quic);
        let mut nodes = Vec::new();
        for (node, role, ready) in [
            (proxy(0), "proxy", "proxy started"),
            (proxy(1), "proxy", "connected to a peer"),
            (agent, "agent", "connected to a proxy"),
        ] {
            let index = nodes.len();
            let file = node
                .listen("metrics", metrics[index])
                .table("quic", "mtu_max = 1452")
                .table(role, "drain_deadline = \"10m\"")
                .text(configs[index])
                .write()?;
            let mut process = spawn(NAMES[index], fleet.dir(), &["--config", &file])?;
            process.wait_for_log(ready)?;
            nodes.push(process);
        }
        Ok(Self {
            nodes,
            metrics,
            fleet,
        })
    }

    /// Starts the agent `a2` with the config of `a1`, in which `change` replaces a text.
    pub(crate) fn add_agent(&mut self, change: (&str, &str)) -> Result {
        self.fleet.issue(certs::Kind::Agent, "a2")?;
        let config =
            std::fs::read_to_string(self.fleet.dir().join("a1.toml"))?.replace("a1.", "a2.");
        let config = config.replace(&self.metrics[2].to_string(), &free_port()?.to_string());
        let mut agent = self
            .fleet
            .spawn("a2", &config.replace(change.0, change.1))?;
        agent.wait_for_log("connected to a proxy")?;
        self.nodes.push(agent);
        Ok(())
    }

    /// Replaces a text in the config of a node, and requests a reload.
    pub(crate) fn edit(&self, node: usize, from: &str, to: &str) -> Result {
        let file = format!("{}.toml", NAMES[node]);
        let config = std::fs::read_to_string(self.fleet.dir().join(&file))?;
        ensure!(config.contains(from), "{config}");
        self.fleet.write(&file, &config.replace(from, to))?;
        self.nodes[node].signal("HUP")
    }

    /// Waits until a series has these values at the three nodes.
    pub(crate) async fn until(&self, series: &str, expected: [f64; 3]) -> Result {
        probe::eventually(series, || async {
            for (node, expected) in expected.into_iter().enumerate() {
                let found = self.metric(node, series).await?;
                ensure!(
                    found.total_cmp(&expected).is_eq(),
                    "{} has {found}",
                    NAMES[node]
                );
            }
            Ok(())
        })
        .await
    }

    pub(crate) async fn metric(&self, node: usize, series: &str) -> Result<f64> {
        binary::metrics(self.metrics[node]).await?.get(series)
    }
}

/// A socket of a client or of a target.
pub(crate) struct Peer(pub(crate) UdpSocket);

impl Peer {
    pub(crate) fn new() -> Result<Self> {
        Self::at(SocketAddr::from(([127, 0, 0, 1], 0)))
    }

    pub(crate) fn at(address: SocketAddr) -> Result<Self> {
        Ok(Self(UdpSocket::bind(address)?))
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }

    pub(crate) fn send(&self, packet: &[u8], to: SocketAddr) -> Result {
        self.0.send_to(packet, to)?;
        Ok(())
    }

    pub(crate) fn recv_within(&self, timeout: Duration) -> Result<(Vec<u8>, SocketAddr)> {
        let mut packet = vec![0; 1 << 16];
        self.0.set_read_timeout(Some(timeout))?;
        let (bytes, from) = self.0.recv_from(&mut packet)?;
        packet.truncate(bytes);
        Ok((packet, from))
    }

    /// Sends a packet to `port`, and back from `target`. Returns the sender that the target saw.
    pub(crate) fn exchange(
        &self,
        packet: &[u8],
        port: SocketAddr,
        target: &Self,
    ) -> Result<SocketAddr> {
        self.send(packet, port)?;
        let (received, agent) = target.recv_within(PATIENCE)?;
        ensure!(
            received == packet,
            "{} of {} bytes",
            received.len(),
            packet.len()
        );
        target.send(packet, agent)?;
        ensure!(
            self.recv_within(PATIENCE)? == (received, port),
            "another answer"
        );
        Ok(agent)
    }

    /// Repeats a packet until it reaches `target`.
    pub(crate) fn until_delivered(&self, port: SocketAddr, target: &Self) -> Result {
        let started = Instant::now();
        while started.elapsed() < PATIENCE {
            self.send(b"again", port)?;
            if target
                .recv_within(Duration::from_millis(100))
                .is_ok_and(|(packet, _)| packet == b"again")
            {
                return Ok(());
            }
        }
        bail!("no packet arrives")
    }
}
