//! The directory for the Unix sockets of this account's nodes. All functions block.
//!
//! No other account can create, replace or rename anything in it or on the way to it. A directory for which that does not
//! hold is ignored, by nodes and by their clients.

#[cfg_attr(unix, path = "socket_dir/unix.rs")]
#[cfg_attr(windows, path = "socket_dir/windows.rs")]
mod system;

use std::path::PathBuf;

/// The longest path of a Unix socket, in bytes.
pub const PATH_BYTES_MAX: usize = if cfg!(linux) { 107 } else { 103 };

/// Returns a path at which only this process listens, in the first usable of `/run`, `XDG_RUNTIME_DIR` and the directory
/// for temporary files. Creates its directory, and removes the sockets that killed processes have left there.
#[must_use]
pub fn new_socket(name: &str) -> Option<PathBuf> {
    system::new_socket(name)
}

/// Returns the sockets at the paths of [`new_socket`], including those of killed processes. Like a loopback address, a
/// socket is found only in the network namespace of its process.
#[must_use]
pub fn sockets() -> Vec<PathBuf> {
    system::sockets()
}

/// Returns whether `path` is a socket at which no process listens.
#[must_use]
pub fn is_abandoned(path: &std::path::Path) -> bool {
    system::is_abandoned(path)
}
