//! Three proxies, agents behind a NAT, `mesh forward`, and their faults.

use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use mesh_harness::binary::metrics;
use mesh_harness::probe::until;
use nix::sys::signal::Signal;
use tempfile::TempDir;

use super::Case;
use crate::process::{Process, find, run};
use crate::subjects::cluster::{
    PROXIES, ProxyAddresses, addresses, create_cluster, local, proxy_name, quic_addresses,
    start_proxy,
};
use crate::subjects::node::{USER_GRANT, binary, certs, node_command};

/// The address of `mesh forward`, for TCP and UDP. All fixed ports are below the ephemeral range.
pub(super) const FORWARD: SocketAddr = local(1600);

/// The group id of the agents' processes, by which the NAT recognizes their packets.
const AGENT_GROUP: u32 = 4242;

/// The public address of the agents.
const NAT_ADDRESS: &str = "127.0.1.1";

/// The time for the agents' routes to reach all proxies.
const SETTLE: Duration = Duration::from_secs(2);

/// The services behind the agents.
#[derive(Debug)]
pub(super) struct Targets {
    pub(super) http: SocketAddr,
    pub(super) tcp: SocketAddr,
    pub(super) udp: SocketAddr,
}

#[derive(Debug)]
pub(super) struct Fleet {
    /// The clients' proxy, which never fails. If possible, it has no connection to the agent.
    pub(super) entry: ProxyAddresses,
    proxies: Vec<Process>,
    agents: Vec<Process>,
    _forwards: Vec<Process>,
    _dir: TempDir,
}

impl Fleet {
    /// Starts all processes. The caller must be in a private network namespace.
    pub(super) async fn start(case: Case, targets: &Targets) -> anyhow::Result<Self> {
        let Targets { http, tcp, udp } = targets;
        // With a count of 0, an agent connects to all proxies.
        let (count, connections, agent_count, route) = match case {
            Case::OneConnection => (1, 1, 1, "w-0"),
            Case::TwoConnections => (2, 2, 1, "w-0"),
            Case::UdpBlocked | Case::NatPort => (0, PROXIES, 1, "w-0"),
            Case::Agent => (0, PROXIES, 2, "w-*"),
        };
        set_nat("2000-9000")?;
        let temporary = tempfile::tempdir()?;
        let dir = temporary.path();
        create_cluster(dir, "failover.example.com")?;
        let peers = quic_addresses();
        let mut proxies = Vec::new();
        for index in 0..PROXIES {
            let at = addresses(index);
            let config = format!(
                "agent_connection_count = {count}\nagent_rebalance = false\n{USER_GRANT}\
                 [[site]]\nname = \"*\"\nagent = \"{route}\"\ntarget = \"{http}\"\n\
                 [[ingress]]\nkind = \"sites\"\nlisten = \"{}\"\nopen = true\n\
                 [[ingress]]\nkind = \"tcp\"\nlisten = \"{}\"\nagent = \"{route}\"\ntarget = \"{tcp}\"\n\
                 [[ingress]]\nkind = \"udp\"\nlisten = \"{}\"\nagent = \"{route}\"\ntarget = \"udp:{udp}\"\n",
                at.http, at.tcp, at.udp
            );
            proxies.push(start_proxy(dir, index, &config)?);
        }
        for (index, proxy) in proxies.iter().enumerate() {
            let connected = mesh_harness::probe::eventually("the proxy's peers", || async move {
                let count = metrics(addresses(index).admin)
                    .await?
                    .sum("mesh_proxy_connected_peers");
                anyhow::ensure!(count as usize == PROXIES - 1, "{count} are connected");
                Ok(())
            });
            connected.await.with_context(|| proxy.log())?;
        }
        let mut agents = Vec::new();
        for index in 0..agent_count {
            let name = format!("w-{index}");
            certs(dir, &["issue", "agent", &name])?;
            let config = format!(
                "role = \"agent\"\n[agent]\nproxies = {peers:?}\nallow = [\"{http}\", \"{tcp}\", \"udp:{udp}\"]\n"
            );
            let mut command = node_command(dir, &name, &config)?;
            command.gid(AGENT_GROUP);
            let agent = Process::start(command, dir, &name)?;
            let connected = || proxies_of(&agent).len() >= connections;
            until("the agent's connections", connected)
                .await
                .with_context(|| agent.log())?;
            agents.push(agent);
        }
        tokio::time::sleep(SETTLE).await;
        let connected = proxies_of(&agents[0]);
        anyhow::ensure!(
            connected.len() == connections,
            "the agent connected to too many proxies:\n{}",
            agents[0].log()
        );
        let entry = (0..PROXIES)
            .find(|index| !connected.contains(index))
            .unwrap_or(0);
        certs(dir, &["issue", "user", "alice"])?;
        let mut forwards = Vec::new();
        for (name, target) in [
            ("forward-tcp", tcp.to_string()),
            ("forward-udp", format!("udp:{udp}")),
        ] {
            let mut command = Command::new(binary()?);
            command.args(["forward", "--json", "--identity", "alice.pem"]);
            for proxy in peers.iter().cycle().skip(entry).take(PROXIES) {
                command.arg("--proxy").arg(proxy);
            }
            command.arg(format!("{FORWARD}:w-0/{target}"));
            let mut forward = Process::start(command, dir, name)?;
            forward
                .logged("\"ready\"", mesh_harness::probe::PATIENCE)
                .await?;
            forwards.push(forward);
        }
        Ok(Self {
            entry: addresses(entry),
            proxies,
            agents,
            _forwards: forwards,
            _dir: temporary,
        })
    }

    pub(super) async fn inject_fault(&self, case: Case) -> anyhow::Result<()> {
        match case {
            Case::OneConnection | Case::TwoConnections => {
                let mut loads = Vec::new();
                for index in proxies_of(&self.agents[0]) {
                    let streams = metrics(addresses(index).admin)
                        .await?
                        .sum("mesh_streams_open");
                    loads.push((streams as u64, index));
                }
                let (_, busiest) = loads.into_iter().max().context("the agent has no proxy")?;
                suspend(&self.proxies[busiest])
            }
            Case::Agent => suspend(&self.agents[0]),
            Case::UdpBlocked => {
                nft("add rule ip failover inbound meta l4proto udp ct status snat drop")
            }
            Case::NatPort => {
                set_nat("10000-19000")?;
                run(Command::new(find("conntrack", "conntrack")?).args(["-D", "--src-nat"]))
            }
        }
    }
}

/// The indices of the proxies to which an agent has connected.
fn proxies_of(agent: &Process) -> Vec<usize> {
    let log = agent.log();
    let is_logged = |name: &str| {
        log.lines()
            .any(|line| line.contains("connected to a proxy") && line.contains(name))
    };
    (0..PROXIES)
        .filter(|index| is_logged(&proxy_name(*index)))
        .collect()
}

/// Unlike a killed process, a stopped one keeps its sockets, so its peers receive no error.
fn suspend(process: &Process) -> anyhow::Result<()> {
    process.signal(Signal::SIGSTOP)
}

/// Replaces all rules with a NAT that uses `ports` for new mappings, and drops packets without a mapping.
fn set_nat(ports: &str) -> anyhow::Result<()> {
    let [first, last] = [0, PROXIES - 1].map(|proxy| addresses(proxy).quic.port());
    nft(&format!(
        "add table ip failover; flush table ip failover; \
         add chain ip failover outbound {{ type nat hook postrouting priority 100; }}; \
         add chain ip failover inbound {{ type filter hook input priority 0; }}; \
         add rule ip failover outbound meta skgid {AGENT_GROUP} udp dport {first}-{last} snat to {NAT_ADDRESS}:{ports}; \
         add rule ip failover inbound ip daddr {NAT_ADDRESS} ct state new drop"
    ))
}

fn nft(commands: &str) -> anyhow::Result<()> {
    run(Command::new(find("nft", "nftables")?).arg(commands))
}
