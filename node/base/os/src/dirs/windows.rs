//! The known folders of Windows.

use std::io;
use std::path::PathBuf;

use known_folders::{KnownFolder, get_known_folder_path};

pub(super) const USER_CONFIG_VARIABLE: &str = "LOCALAPPDATA";

pub(super) fn user_config(_home: Option<PathBuf>) -> Option<PathBuf> {
    std::env::var_os(USER_CONFIG_VARIABLE)
        .map(PathBuf::from)
        .filter(|path| path.is_absolute())
        .or_else(|| get_known_folder_path(KnownFolder::LocalAppData))
}

pub(super) fn user_state() -> Option<PathBuf> {
    user_config(None)
}

pub(super) fn home_of_git() -> Option<PathBuf> {
    let home = std::env::var_os("HOME").or_else(|| {
        let mut home = std::env::var_os("HOMEDRIVE")?;
        home.push(std::env::var_os("HOMEPATH")?);
        Some(home)
    });
    home.map(PathBuf::from).filter(|home| home.is_absolute())
}

pub(super) fn program_data() -> io::Result<PathBuf> {
    get_known_folder_path(KnownFolder::ProgramData)
        .ok_or_else(|| io::Error::other("Windows reports no folder ProgramData"))
}

pub(super) fn program_files() -> io::Result<PathBuf> {
    get_known_folder_path(KnownFolder::ProgramFiles)
        .ok_or_else(|| io::Error::other("Windows reports no folder Program Files"))
}
