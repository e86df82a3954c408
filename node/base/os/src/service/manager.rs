//! Installs and controls the services of Windows that run this program. On other systems, [`may_install`] is `false`, and
//! all else fails with [`io::ErrorKind::Unsupported`].

#[cfg_attr(unix, path = "manager/unix.rs")]
#[cfg_attr(windows, path = "manager/windows.rs")]
mod system;

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A service that starts at boot, runs as `NT SERVICE\NAME`, and restarts after each failure.
#[derive(Debug)]
pub struct Definition {
    /// The name for commands, and of the account.
    pub name: String,
    /// The name in the list of services.
    pub display_name: String,
    /// One sentence for that list.
    pub description: String,
    /// The absolute path of the program.
    pub program: PathBuf,
    /// The arguments of the program.
    pub arguments: Vec<OsString>,
    /// How long a shutdown of the host waits for the service.
    pub shutdown_timeout: Duration,
}

/// The result of [`start`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Started {
    /// The service has reported that it is ready.
    Ready,
    /// The service has ended.
    Ended,
}

/// Returns whether this process may install services.
#[must_use]
pub fn may_install() -> bool {
    system::may_install()
}

/// Returns the names of all services of this host.
///
/// # Errors
/// If they cannot be listed.
pub fn names() -> io::Result<Vec<String>> {
    system::names()
}

/// Returns the command line of a service, or `None` if it does not exist.
///
/// # Errors
/// If the service cannot be queried.
pub fn command_line(name: &str) -> io::Result<Option<String>> {
    system::command_line(name)
}

/// Creates the service, or updates it. Returns what the system has refused of the settings that it can run without.
///
/// # Errors
/// If the service cannot be created or changed.
pub fn install(service: &Definition) -> io::Result<Vec<String>> {
    system::install(service)
}

/// Starts the service unless it runs, and waits until it is ready or has ended.
///
/// # Errors
/// If it cannot be started, or makes no progress.
pub fn start(name: &str) -> io::Result<Started> {
    system::start(name)
}

/// Stops the service if it runs, and waits for its end.
///
/// # Errors
/// If it cannot be stopped, or makes no progress.
pub fn stop(name: &str) -> io::Result<()> {
    system::stop(name)
}

/// Stops and deletes the service.
///
/// # Errors
/// As [`stop`], or if it cannot be deleted.
pub fn delete(name: &str) -> io::Result<()> {
    system::delete(name)
}

/// Has the next boot delete a file, or a directory that is then empty.
///
/// # Errors
/// If the request cannot be stored.
pub fn delete_at_boot(path: &Path) -> io::Result<()> {
    system::delete_at_boot(path)
}
