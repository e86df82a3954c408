//! The owners and modes of the files that root creates for the account of a unit. They have no effect on Windows.

#[cfg_attr(unix, path = "files/unix.rs")]
#[cfg_attr(windows, path = "files/windows.rs")]
mod system;

use std::fs::{File, Metadata};
use std::io;
use std::path::Path;

/// The owner and the mode of a new file.
#[derive(Debug, Clone, Copy)]
pub struct Ownership {
    /// Without an id, the file gets that of this process.
    pub user: Option<u32>,
    /// As `user`.
    pub group: Option<u32>,
    /// The bits of chmod(2).
    pub mode: u32,
}

impl Ownership {
    /// For this account alone.
    pub const PRIVATE: Self = Self {
        user: None,
        group: None,
        mode: 0o600,
    };

    /// Every account may read the file.
    pub const PUBLIC: Self = Self {
        mode: 0o644,
        ..Self::PRIVATE
    };
}

/// Returns whether this process is root on a host that systemd has booted.
#[must_use]
pub fn is_root_with_systemd() -> bool {
    system::is_root_with_systemd()
}

/// Returns the ownership of the private files of a Unix account, if that exists.
#[must_use]
pub fn private_to(account: &str) -> Option<Ownership> {
    system::private_to(account)
}

/// Returns the ownership of a secret that the account which has created `file` may read.
#[must_use]
pub fn readable_by_creator(file: &Metadata) -> Ownership {
    system::readable_by_creator(file)
}

/// Lets other accounts enter the directories that this process creates without a mode.
pub fn reset_umask() {
    system::reset_umask();
}

/// Creates a directory for files of this owner. One that has files keeps its owner.
///
/// # Errors
/// If it cannot be created, or is a link.
pub fn create_directory(path: &Path, files: Ownership) -> io::Result<()> {
    system::create_directory(path, files)
}

/// Gives a file of [`crate::fs::create_private`] to its owner.
///
/// # Errors
/// If this process lacks the right.
pub fn set_ownership(file: &File, owner: Ownership) -> io::Result<()> {
    system::set_ownership(file, owner)
}
