//! The limits of a host for ports: the open files of listeners, and the ports of clients.

use std::io;

use nix::sys::resource::{Resource, getrlimit};

/// The most files that are reserved for the rest of the process and its first connections.
pub const RESERVED_FILES_MAX: u64 = 64;

/// The limits of open files of this process.
pub struct FileLimits {
    /// The limit that applies.
    pub soft: u64,
    /// The highest value to which the process may raise it.
    pub hard: u64,
}

pub fn file_limits() -> io::Result<FileLimits> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(FileLimits { soft, hard })
}

/// Returns the lowest limit of open files with which a process can serve so many ports.
pub fn files_needed(ports: u64) -> u64 {
    ports + ports.min(RESERVED_FILES_MAX)
}

/// Returns the ports from which outgoing connections get their own, or the default of Linux.
#[cfg(target_os = "linux")]
pub fn ephemeral_ports() -> std::ops::RangeInclusive<u16> {
    let read = || {
        let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
        let mut ends = range.split_whitespace().map(str::parse);
        Some(ends.next()?.ok()?..=ends.next()?.ok()?)
    };
    read().unwrap_or(32768..=60999)
}
