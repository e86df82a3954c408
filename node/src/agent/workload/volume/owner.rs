//! Gives new entries the owner of their directory. Those of root would be useless to an application with another user.

use std::io;
use std::path::{Path, PathBuf};

use cap_std::fs::{Dir, MetadataExt as _};
use nix::fcntl::AtFlags;
use nix::unistd::fchownat;
use russh_sftp::protocol::{OpenFlags, Packet};

use crate::api::sftp::relative;

/// Returns the path of the entry that `request` creates if it succeeds.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "other requests create no file"
)]
pub(super) fn new_entry(root: &Dir, request: &Packet) -> Option<PathBuf> {
    let path = match request {
        Packet::Open(open) if open.pflags.contains(OpenFlags::CREATE) => &open.filename,
        Packet::MkDir(new) => &new.path,
        // In the order of OpenSSH.
        Packet::Symlink(new) => &new.targetpath,
        _ => return None,
    };
    let path = relative(path).ok()?;
    root.symlink_metadata(path).is_err().then(|| path.into())
}

pub(super) fn inherit(root: &Dir, path: &Path) -> io::Result<()> {
    let (parent, name) =
        (path.parent().zip(path.file_name())).ok_or(io::ErrorKind::InvalidInput)?;
    // cap-std resolves all but one plain name.
    let directory = root.open_dir(Path::new(".").join(parent))?;
    let owner = directory.dir_metadata()?;
    let (user, group) = (Some(owner.uid().into()), Some(owner.gid().into()));
    Ok(fchownat(
        &directory,
        name,
        user,
        group,
        AtFlags::AT_SYMLINK_NOFOLLOW,
    )?)
}
