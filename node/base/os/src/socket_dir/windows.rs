//! Windows has no Unix sockets.

use std::path::{Path, PathBuf};

pub(super) fn new_socket(_name: &str) -> Option<PathBuf> {
    None
}

pub(super) fn sockets() -> Vec<PathBuf> {
    Vec::new()
}

pub(super) fn is_abandoned(_path: &Path) -> bool {
    false
}
