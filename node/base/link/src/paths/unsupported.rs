//! The paths of a system without workloads and Unix sockets.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use mesh_io::net::{Network, Socket};

/// Connects to a Unix socket, which only a network in memory can have here.
pub(crate) async fn connect(
    network: &dyn Network,
    _writable_volumes: BTreeSet<PathBuf>,
    path: &Path,
) -> io::Result<Box<dyn Socket>> {
    network.connect_unix(path).await
}
