//! The default directories of a user and of the system.

#[cfg_attr(unix, path = "dirs/unix.rs")]
#[cfg_attr(windows, path = "dirs/windows.rs")]
mod system;

use std::io;
use std::path::PathBuf;

/// The variable that a user can set if [`user_config`] finds no directory.
pub const USER_CONFIG_VARIABLE: &str = system::USER_CONFIG_VARIABLE;

/// Returns the directory for the settings and keys of a user: `XDG_CONFIG_HOME`, or else `.config` in `home`. On
/// Windows, the default is `%LOCALAPPDATA%`, which is not copied to other machines. Relative paths are ignored.
#[must_use]
pub fn user_config(home: Option<PathBuf>) -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
    let is_absolute = |path: &PathBuf| path.is_absolute();
    configured
        .filter(is_absolute)
        .or_else(|| system::user_config(home).filter(is_absolute))
}

/// Returns the state directory that the supervisor names in `STATE_DIRECTORY`, as systemd does. Of several, it is the first.
#[must_use]
pub fn unit_state() -> Option<PathBuf> {
    let first = std::env::split_paths(&std::env::var_os("STATE_DIRECTORY")?).next()?;
    std::path::absolute(first).ok()
}

/// Returns the directory for the state of this account's programs: `XDG_STATE_HOME`, or else `.local/state` in its home.
/// On Windows, the default is `%LOCALAPPDATA%`. Relative paths are ignored. Blocks.
///
/// `sudo -E` and some supervisors pass on the variables of another account. Root therefore ignores an `XDG_STATE_HOME`
/// that it does not own, and every account ignores a `HOME` that is missing or not its own.
#[must_use]
pub fn user_state() -> Option<PathBuf> {
    let is_own = |path: &PathBuf| {
        let nearest = path.ancestors().find_map(|path| path.metadata().ok());
        nearest.is_some_and(|metadata| crate::fs::is_own(&metadata))
    };
    std::env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute() && (!crate::fs::is_elevated() || is_own(path)))
        .or_else(system::user_state)
}

/// Returns the directories in which the user's ssh clients look for their config. The first one need not exist. The
/// ssh of Git for Windows can have another home directory than the system's, such as a network drive.
#[must_use]
pub fn ssh() -> Vec<PathBuf> {
    let mut dirs = Vec::from_iter(std::env::home_dir().map(|home| home.join(".ssh")));
    if let Some(other) = system::home_of_git().map(|home| home.join(".ssh"))
        && let Ok(id) = crate::fs::id(&other)
        && dirs.iter().all(|dir| crate::fs::id(dir).ok() != Some(id))
    {
        dirs.push(other);
    }
    dirs
}

/// Returns `%ProgramData%`, as the system defines it: the variable has no effect.
///
/// # Errors
/// Returns [`io::ErrorKind::Unsupported`] on Unix.
pub fn program_data() -> io::Result<PathBuf> {
    system::program_data()
}

/// Like [`program_data`], for `%ProgramFiles%`.
///
/// # Errors
/// Returns [`io::ErrorKind::Unsupported`] on Unix.
pub fn program_files() -> io::Result<PathBuf> {
    system::program_files()
}
