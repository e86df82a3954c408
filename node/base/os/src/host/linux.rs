//! The facts in `/proc` and `/sys`.

mod cgroup;

use std::collections::HashMap;
use std::fs;
use std::io::Read as _;
use std::ops::RangeInclusive;
use std::path::Path;

use procfs::net::TcpState;
use procfs::process::{self, FDTarget};

use super::{ListeningSocket, ProcessScope};

/// Files with the limits and the state of this process and of the host.
const HOST_FILES: [&str; 18] = [
    "/proc/self/limits",
    "/proc/self/status",
    "/proc/sys/net/core/rmem_max",
    "/proc/sys/net/core/wmem_max",
    "/proc/sys/net/core/somaxconn",
    "/proc/sys/net/ipv4/ip_local_port_range",
    "/proc/sys/fs/file-nr",
    "/sys/fs/cgroup/memory.max",
    "/sys/fs/cgroup/memory.current",
    "/sys/fs/cgroup/cpu.max",
    "/sys/fs/cgroup/pids.max",
    "/proc/loadavg",
    "/proc/uptime",
    "/proc/meminfo",
    "/proc/net/snmp",
    "/proc/net/sockstat",
    "/proc/version",
    "/etc/os-release",
];

/// The maximum number of bytes that are read from each of these files.
const HOST_FILE_BYTES_MAX: u64 = 64 << 10;

pub(super) fn ephemeral_ports() -> RangeInclusive<u16> {
    let read = || {
        let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
        let mut ends = range.split_whitespace().map(str::parse);
        Some(ends.next()?.ok()?..=ends.next()?.ok()?)
    };
    read().unwrap_or(32768..=60999)
}

pub(super) fn memory_limit_bytes() -> Option<u64> {
    cgroup::find_limit(|path| fs::read_to_string(path).ok())
}

pub(super) fn send_buffer_bytes_max() -> Option<usize> {
    let text = fs::read_to_string("/proc/sys/net/core/wmem_max").ok()?;
    text.trim().parse().ok()
}

pub(super) fn congestion_controllers() -> Option<String> {
    fs::read_to_string("/proc/sys/net/ipv4/tcp_allowed_congestion_control").ok()
}

pub(super) fn process_scope() -> Option<ProcessScope> {
    let boot = fs::read("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = fs::read_link("/proc/self/ns/pid").ok()?;
    let namespace = namespace.into_os_string().into_encoded_bytes();
    Some(ProcessScope { boot, namespace })
}

/// Returns the machine's id, its name, and the addresses of its network cards, in which copies of a disk image differ.
pub(super) fn fingerprint() -> Option<Vec<u8>> {
    fingerprint_below(Path::new("/"))
}

fn fingerprint_below(root: &Path) -> Option<Vec<u8>> {
    let interfaces = fs::read_dir(root.join("sys/class/net")).ok()?.flatten();
    let mut addresses: Vec<_> = interfaces
        .map(|interface| interface.path())
        .filter(|path| path.join("device").exists())
        .filter_map(|path| fs::read(path.join("address")).ok())
        .collect();
    addresses.sort();
    let name = fs::read(root.join("proc/sys/kernel/hostname")).ok()?;
    // OpenWrt and Alpine have none.
    let machine = fs::read(root.join("etc/machine-id")).unwrap_or_default();
    (!addresses.is_empty()).then(|| [machine, name, addresses.concat()].concat())
}

pub(super) fn is_zombie(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status"))
        .is_ok_and(|status| status.contains("\nState:\tZ"))
}

#[cfg(feature = "process-metrics")]
pub(super) fn process_metrics() -> prometheus::Result<Box<dyn prometheus::core::Collector>> {
    use prometheus::process_collector::ProcessCollector;
    Ok(Box::new(ProcessCollector::for_self()))
}

pub(super) fn report() -> Vec<(&'static str, String)> {
    let read = |path| {
        let mut content = Vec::new();
        let read = fs::File::open(path)
            .and_then(|file| file.take(HOST_FILE_BYTES_MAX).read_to_end(&mut content));
        match read {
            Ok(_) => (path, String::from_utf8_lossy(&content).into_owned()),
            Err(error) => (path, error.to_string()),
        }
    };
    HOST_FILES.map(read).into()
}

pub(super) fn listening_sockets() -> Option<Vec<ListeningSocket>> {
    let (v4, v6) = (procfs::net::tcp(), procfs::net::tcp6());
    let tcp = v4.into_iter().chain(v6).flatten();
    let tcp = tcp.filter(|it| it.state == TcpState::Listen);
    let tcp = tcp.map(|it| (true, it.local_address, it.uid, it.inode));
    let (v4, v6) = (procfs::net::udp(), procfs::net::udp6());
    let udp = v4.into_iter().chain(v6).flatten();
    let udp = udp.map(|it| (false, it.local_address, it.uid, it.inode));
    let mut processes = processes_of_sockets();
    let socket = |(is_tcp, address, user_id, inode)| ListeningSocket {
        is_tcp,
        address,
        user_id,
        process: processes.remove(&inode),
    };
    Some(tcp.chain(udp).map(socket).collect())
}

/// Returns the id and the name of the first process that has each socket, by inode.
fn processes_of_sockets() -> HashMap<u64, (i32, String)> {
    let mut by_inode = HashMap::new();
    for process in process::all_processes().into_iter().flatten().flatten() {
        let name = process.stat().map(|stat| stat.comm).unwrap_or_default();
        for descriptor in process.fd().into_iter().flatten().flatten() {
            if let FDTarget::Socket(inode) = descriptor.target {
                by_inode
                    .entry(inode)
                    .or_insert_with(|| (process.pid, name.clone()));
            }
        }
    }
    by_inode
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fingerprint_needs_a_network_card_but_no_machine_id() {
        let root = tempfile::tempdir().unwrap();
        for (file, text, expected) in [
            ("proc/sys/kernel/hostname", "nas ", None),
            ("sys/class/net/eth0/address", "mac", None),
            ("sys/class/net/eth0/device", "", Some("nas mac")),
            ("etc/machine-id", "id ", Some("id nas mac")),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            assert_eq!(fingerprint_below(root.path()), expected.map(Vec::from));
        }
    }
}
