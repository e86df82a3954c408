//! The accounts of a Unix host, and access to files with their rights. All functions block.

#[cfg_attr(unix, path = "account/unix.rs")]
#[cfg_attr(windows, path = "account/windows.rs")]
mod system;

use std::io;
use std::path::{Path, PathBuf};

/// An entry of the user database.
#[derive(Debug, Clone)]
pub struct Account {
    /// The login name.
    pub name: String,
    /// The user's number.
    pub uid: u32,
    /// The number of the primary group.
    pub gid: u32,
    /// It need not exist.
    pub home: PathBuf,
    /// The login shell.
    pub shell: PathBuf,
}

impl Account {
    /// Looks an account up.
    ///
    /// # Errors
    /// Returns the error of the system, or [`io::ErrorKind::Unsupported`] on Windows.
    pub fn find(name: &str) -> io::Result<Option<Self>> {
        system::find(name)
    }

    /// Calls `work` while the whole process has only the rights of this account, so that no link in its directories
    /// leads to the files of another. Only for commands with one thread.
    ///
    /// # Errors
    /// Returns the error of `work`, or [`io::ErrorKind::PermissionDenied`] unless the process belongs to this account,
    /// or on Linux to root.
    pub fn with_rights<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        system::with_rights(self, work)
    }

    /// Returns whether the password is locked. Only root can see that.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        let start = format!("{}:!", self.name);
        std::fs::read_to_string("/etc/shadow")
            .is_ok_and(|text| text.lines().any(|line| line.starts_with(&start)))
    }

    /// Returns whether a file exists that others than this account and root may be able to change.
    #[must_use]
    pub fn shares(&self, path: &Path) -> bool {
        path.metadata()
            .is_ok_and(|metadata| !system::is_exclusive(&metadata, self.uid))
    }
}

/// How the owner of a file or a socket relates to this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// Root, also if this process belongs to it.
    Root,
    /// The account of this process.
    Own,
    /// Another account.
    Other,
    /// The system cannot tell.
    Unknown,
}

/// Returns whether only root can change or create the file at an absolute path, and no link leads to it.
#[must_use]
pub fn is_controlled_by_root(path: &Path) -> bool {
    // From the top, so that no other user can change what was checked.
    let mut ancestors = Vec::from_iter(path.ancestors()).into_iter().rev();
    ancestors.all(|path| match path.symlink_metadata() {
        Ok(metadata) => !metadata.is_symlink() && system::is_exclusive(&metadata, 0),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    })
}
