//! The limits of a host for ports: the open files of listeners, and the ports of clients.

pub use mesh_os::host::{FileLimits, ephemeral_ports, file_limits};

/// The most files that are reserved for the rest of the process and its first connections.
pub const RESERVED_FILES_MAX: u64 = 64;

/// Returns the lowest limit of open files with which a process can serve so many ports.
pub fn files_needed(ports: u64) -> u64 {
    ports + ports.min(RESERVED_FILES_MAX)
}
