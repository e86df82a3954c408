//! The nftables table that redirects the address of each service to its listener.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Uid;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::isolation::find_program;
use super::services::LocalService;

/// Root does not search `PATH`, because under sudo it may list directories that the developer can write.
const SYSTEM_DIRECTORIES: [&str; 5] = [
    "/usr/sbin",
    "/sbin",
    "/usr/bin",
    "/usr/local/sbin",
    "/run/current-system/sw/bin",
];

/// Creates or replaces a table. Other connections to `closed`, a list of addresses and ranges, are refused: they would
/// reach a local program that listens on all addresses.
pub(super) async fn set(table: &str, services: &[LocalService], closed: &str) -> Result<()> {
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
    let element = |LocalService { address, local, .. }: &LocalService| {
        format!("{} . {} : {}", address.ip(), address.port(), local.port())
    };
    if !services.is_empty() {
        let elements: Vec<_> = services.iter().map(element).collect();
        rules += &format!(
            "add element ip {table} ports {{ {} }}\n",
            elements.join(", ")
        );
    }
    nft(&rules).await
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
