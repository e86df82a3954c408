//! The nftables tables that redirect the addresses of services and remote networks to the listeners of a session.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Uid;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::isolation::find_program;
use super::network::STAND_INS;
use super::services::LocalService;

/// Root does not search `PATH`, because under sudo it may list directories that the developer can write.
const SYSTEM_DIRECTORIES: [&str; 5] = [
    "/usr/sbin",
    "/sbin",
    "/usr/bin",
    "/usr/local/sbin",
    "/run/current-system/sw/bin",
];

/// The nfnetlink_log group that receives held SYNs.
pub(super) const LOG_GROUP: u16 = 1;

/// The marks of a held SYN that the session sends again.
pub(super) const ACCEPT_MARK: u32 = 0x6d65_0001;
pub(super) const REFUSE_MARK: u32 = 0x6d65_0002;

const SERVICE_ADDRESSES: &str = "127.1.31.0-127.1.255.255";

/// All redirects of a network namespace.
#[derive(Serialize, Deserialize)]
pub(super) struct Redirects {
    pub(super) services: Vec<LocalService>,
    /// The own addresses of UDP services, each with its socket. The kernel does not report the original destination of
    /// a redirected packet, so a whole network cannot share one.
    pub(super) udp_addresses: Vec<(SocketAddrV4, SocketAddr)>,
    /// Networks with their prefix lengths, and whether they are remote. The first one with an address decides.
    pub(super) networks: Vec<(IpAddr, u8, bool)>,
    /// The remote ports of localhost.
    pub(super) sidecar_ports: Vec<u16>,
    /// The ports of the listeners on 127.0.0.1 and, with IPv6, on ::1.
    pub(super) port: u16,
    pub(super) ipv6_port: Option<u16>,
    /// Requires [`prepare_syn_rules`].
    pub(super) holds_syns: bool,
}

impl Redirects {
    pub(super) async fn apply(mut self) -> Result<()> {
        for service in self.services.iter_mut().filter(|service| !service.is_udp) {
            service.local.set_port(self.port);
        }
        set("mesh", &self.services, SERVICE_ADDRESSES, None).await?;
        let mut first = format!(
            "add rule ip remote output ip daddr {STAND_INS} meta l4proto tcp redirect to :{}\n",
            self.port
        );
        first.extend(self.udp_addresses.iter().map(|(own, local)| {
            format!(
                "add rule ip remote output {} dnat to {local}\n",
                udp_to((*own).into())
            )
        }));
        let mut rules = self.rules("ip", "127.0.0.1", self.port, &first);
        rules.extend(
            self.ipv6_port
                .map(|port| self.rules("ip6", "::1", port, "")),
        );
        nft(&rules).await
    }

    fn rules(&self, family: &str, localhost: &str, port: u16, first: &str) -> String {
        let mut rules = format!(
            "add table {family} remote
             add chain {family} remote output {{ type nat hook output priority -100; }}
             flush table {family} remote
             {first}{}",
            self.remote_rules(family, "remote", localhost, &format!("redirect to :{port}"))
        );
        if self.holds_syns {
            // Before connection tracking, which must see only the released SYN.
            rules += &format!(
                "add chain {family} syns output {{ type filter hook output priority -250; }}
                 flush chain {family} syns output
                 add rule {family} syns output tcp flags & (syn | ack) != syn accept\n"
            );
            if family == "ip" {
                rules += &format!(
                    "add rule ip syns output ip daddr {SERVICE_ADDRESSES} meta l4proto tcp goto hold
                     add rule ip syns output ip daddr {STAND_INS} meta l4proto tcp goto hold\n"
                );
            }
            rules += &self.remote_rules(family, "syns", localhost, "goto hold");
        }
        rules
    }

    /// Returns the rules that apply `action` to TCP packets for sidecars and remote networks.
    fn remote_rules(&self, family: &str, table: &str, localhost: &str, action: &str) -> String {
        let sidecars = self
            .sidecar_ports
            .iter()
            .map(|sidecar| format!("{family} daddr {localhost} tcp dport {sidecar} {action}"));
        let networks = self
            .networks
            .iter()
            .filter(|(network, ..)| network.is_ipv4() == (family == "ip"));
        let networks = networks.map(|(network, length, is_remote)| {
            format!(
                "{family} daddr {network}/{length} meta l4proto tcp {}",
                if *is_remote { action } else { "accept" }
            )
        });
        // The addresses of the namespace itself stay local in any case.
        let rules = sidecars.chain(["oif lo accept".to_owned()]).chain(networks);
        let rules: Vec<_> = rules
            .map(|rule| format!("add rule {family} {table} output {rule}\n"))
            .collect();
        rules.concat()
    }
}

/// Creates the chains that hold SYNs. They are separate from the redirects, which also work on a kernel without `log`.
pub(super) async fn prepare_syn_rules(has_ipv6: bool) -> Result<()> {
    let mut rules = String::new();
    for family in ["ip"].into_iter().chain(has_ipv6.then_some("ip6")) {
        rules += &format!(
            "add table {family} syns
             add chain {family} syns hold
             add rule {family} syns hold meta mark {REFUSE_MARK} reject with tcp reset
             add rule {family} syns hold meta mark != {ACCEPT_MARK} log group {LOG_GROUP} queue-threshold 1 drop\n"
        );
    }
    nft(&rules).await
}

/// Creates or replaces a table. Other connections to `closed`, a list of addresses and ranges, are refused: they would
/// reach a local program that listens on all addresses. With `user`, only that user and root can send to UDP services.
pub(super) async fn set(
    table: &str,
    services: &[LocalService],
    closed: &str,
    user: Option<u32>,
) -> Result<()> {
    let mut rules = format!(
        "add table ip {table}
         add map ip {table} ports {{ type ipv4_addr . inet_service : inet_service; }}
         add chain ip {table} services {{ type nat hook output priority -100; }}
         add chain ip {table} others {{ type filter hook output priority 0; }}
         flush table ip {table}
         flush map ip {table} ports
         add rule ip {table} services meta l4proto tcp redirect to : ip daddr . tcp dport map @ports\n",
    );
    if !closed.is_empty() {
        rules += &format!(
            "add rule ip {table} others ip daddr {{ {closed} }} tcp flags syn reject with tcp reset\n"
        );
    }
    for service in services.iter().filter(|service| service.is_udp) {
        let local = SocketAddr::new(service.address.ip(), service.local.port());
        let (packets, redirected) = (udp_to(service.address), udp_to(local));
        rules += &format!("add rule ip {table} services {packets} dnat to {local}\n");
        rules.extend(user.map(|user| {
            format!("add rule ip {table} others {redirected} meta skuid != 0 meta skuid != {user} drop\n")
        }));
    }
    let element = |LocalService { address, local, .. }: &LocalService| {
        format!("{} . {} : {}", address.ip(), address.port(), local.port())
    };
    let of_tcp = services.iter().filter(|service| !service.is_udp);
    let elements: Vec<_> = of_tcp.map(element).collect();
    if !elements.is_empty() {
        rules += &format!(
            "add element ip {table} ports {{ {} }}\n",
            elements.join(", ")
        );
    }
    nft(&rules).await
}

/// Returns the match for the UDP packets to an IPv4 address.
fn udp_to(address: SocketAddr) -> String {
    format!("ip daddr {} udp dport {}", address.ip(), address.port())
}

pub(super) async fn exists(table: &str) -> bool {
    nft(&format!("list table ip {table}\n")).await.is_ok()
}

pub(super) async fn remove(table: &str) -> Result<()> {
    if !exists(table).await {
        return Ok(());
    }
    // `add` prevents an error if another process has just removed the table.
    nft(&format!("add table ip {table}\ndelete table ip {table}\n")).await
}

async fn nft(commands: &str) -> Result<()> {
    let program = if Uid::effective().is_root() {
        SYSTEM_DIRECTORIES
            .iter()
            .map(|directory| Path::new(directory).join("nft"))
            .find(|path| path.is_file())
    } else {
        find_program("nft")
    };
    let mut nft = Command::new(program.context("nft is not installed in a system directory")?)
        .env_clear()
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot start nft")?;
    let written = nft
        .stdin
        .take()
        .context("no pipe")?
        .write_all(commands.as_bytes())
        .await;
    let output = nft.wait_with_output().await?;
    ensure!(
        output.status.success(),
        "nft failed; it needs CAP_NET_ADMIN, and a kernel with nf_tables and NAT: {}",
        String::from_utf8_lossy(&output.stderr)
            .lines()
            .next()
            .unwrap_or_default()
    );
    Ok(written?)
}
