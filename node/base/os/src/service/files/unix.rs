//! Owners and modes.

use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use nix::fcntl::OFlag;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{User, geteuid};

use super::Ownership;

pub(super) fn is_root_with_systemd() -> bool {
    geteuid().is_root() && Path::new("/run/systemd/system").is_dir()
}

pub(super) fn private_to(account: &str) -> Option<Ownership> {
    let user = User::from_name(account).ok()??;
    Some(Ownership {
        user: Some(user.uid.as_raw()),
        group: Some(user.gid.as_raw()),
        ..Ownership::PRIVATE
    })
}

pub(super) fn readable_by_creator(file: &Metadata) -> Ownership {
    if file.uid() == geteuid().as_raw() {
        return Ownership::PRIVATE;
    }
    Ownership {
        user: None,
        group: Some(file.gid()),
        mode: 0o640,
    }
}

pub(super) fn reset_umask() {
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
}

pub(super) fn create_directory(path: &Path, files: Ownership) -> io::Result<()> {
    fs::create_dir_all(path)?;
    let directory = OpenOptions::new()
        .read(true)
        .custom_flags((OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW).bits())
        .open(path)?;
    // An empty one is new, or was left by an interrupted run.
    if fs::read_dir(path)?.next().is_some() {
        return Ok(());
    }
    // Readers may enter it. As in /etc/mesh, files that root adds later get the group that may read them.
    let is_for_group = files.user.is_none() && files.group.is_some();
    let inherit_group = if is_for_group { 0o2000 } else { 0 };
    let mode = files.mode | ((files.mode & 0o444) >> 2) | inherit_group;
    set_ownership(&directory, Ownership { mode, ..files })
}

pub(super) fn set_ownership(file: &File, owner: Ownership) -> io::Result<()> {
    fchown(file, owner.user, owner.group)?;
    file.set_permissions(Permissions::from_mode(owner.mode))
}
