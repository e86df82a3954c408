//! The directories of Unix.

use std::io;
use std::path::PathBuf;

use nix::unistd::{Uid, User};

pub(super) const USER_CONFIG_VARIABLE: &str = "HOME";

pub(super) fn user_config(home: Option<PathBuf>) -> Option<PathBuf> {
    home.map(|home| home.join(".config"))
}

pub(super) fn user_state() -> Option<PathBuf> {
    let is_own = |home: &PathBuf| {
        let metadata = home.metadata();
        home.is_absolute() && metadata.is_ok_and(|metadata| crate::fs::is_own(&metadata))
    };
    let of_account = || Some(User::from_uid(Uid::effective()).ok()??.dir);
    let home = std::env::var_os("HOME")
        .map(PathBuf::from)
        .filter(is_own)
        .or_else(|| of_account().filter(is_own))?;
    Some(home.join(".local/state"))
}

pub(super) fn home_of_git() -> Option<PathBuf> {
    None
}

pub(super) fn program_data() -> io::Result<PathBuf> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn program_files() -> io::Result<PathBuf> {
    Err(io::ErrorKind::Unsupported.into())
}
