//! A private file has the right access list already: see [`crate::fs::create_service_dir`].

use std::fs::File;
use std::io;
use std::path::Path;

use super::Ownership;

pub(super) fn is_root_with_systemd() -> bool {
    false
}

pub(super) fn private_to(_: &str) -> Option<Ownership> {
    None
}

pub(super) fn readable_by_creator(_file: &std::fs::Metadata) -> Ownership {
    Ownership::PRIVATE
}

pub(super) fn reset_umask() {}

pub(super) fn create_directory(path: &Path, _: Ownership) -> io::Result<()> {
    crate::fs::create_private_dir_all(path)
}

pub(super) fn set_ownership(_: &File, _: Ownership) -> io::Result<()> {
    Ok(())
}
