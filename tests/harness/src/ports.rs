//! Ports for programs that must know their addresses before they start. Others should listen on port 0.
//!
//! `tests/tools/runner` gives each test process a network namespace of its own, so no other process competes for these
//! ports. Within a process, each port is handed out once.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::ensure;

use crate::Result;

/// Above the ports of the demo, and above those that browsers refuse.
const FIRST_PORT: u32 = 10_081;

/// From here on, the kernel assigns ports to clients and to listeners on port 0 (`net.ipv4.ip_local_port_range`).
const FIRST_EPHEMERAL_PORT: u32 = 32_768;

/// Returns a loopback address whose port is free for TCP and UDP, and belongs to the caller alone.
///
/// # Errors
/// If all ports have been handed out.
pub fn free_port() -> Result<SocketAddr> {
    Ok((Ipv4Addr::LOCALHOST, free_range(1)?).into())
}

/// Like [`free_port`], but returns the first of `count` consecutive ports.
///
/// # Errors
/// As [`free_port`].
pub fn free_range(count: u16) -> Result<u16> {
    static NEXT: AtomicU32 = AtomicU32::new(FIRST_PORT);
    loop {
        let first = NEXT.fetch_add(count.into(), Ordering::Relaxed);
        ensure!(
            first + u32::from(count) <= FIRST_EPHEMERAL_PORT,
            "this test process has used all of its ports"
        );
        let first = u16::try_from(first)?;
        if has_own_network() || (first..first + count).all(is_unused) {
            return Ok(first);
        }
    }
}

/// Limits each buffer of the later TCP sockets of this test and its programs to 64 KiB. A test that must fill many
/// connections then does not have to move megabytes for each.
///
/// # Errors
/// If the test has no network namespace of its own, or is not root.
pub fn shrink_tcp_buffers() -> Result {
    ensure!(
        has_own_network(),
        "this test changes settings of its network: run it with cargo or tests/run"
    );
    for name in ["tcp_rmem", "tcp_wmem"] {
        fs::write(format!("/proc/sys/net/ipv4/{name}"), "4096 65536 65536")?;
    }
    Ok(())
}

fn has_own_network() -> bool {
    std::env::var_os("MESH_TEST_OWN_NETWORK").is_some()
}

/// Returns whether no service of this host has the port.
fn is_unused(port: u16) -> bool {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}
