//! Reads and sets the attributes of files. Owners are neither sent nor changed.

use std::ffi::OsStr;
use std::fs::{File, FileTimes, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use cap_std::fs::{Dir, DirBuilder, DirBuilderExt as _, Metadata, MetadataExt as _};
use mesh_sftp::{SftpError, set_file_id, set_link_count};
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use russh_sftp::protocol::{FileAttributes, OpenFlags};

use super::files::open_file;

/// Bits of a mode that developers may set only on directories, where they give no program any rights.
const SET_GID: u32 = 0o2000;
const STICKY: u32 = 0o1000;

/// Returns the attributes of the file at `path`. The top of the volume appears private, which closes a mount of root to
/// the other users of the developer's host.
pub(super) fn describe(file: &Metadata, path: Option<&Path>) -> FileAttributes {
    let time = |seconds: i64| Some(u32::try_from(seconds.max(0)).unwrap_or(u32::MAX));
    let hidden = if path.is_some_and(is_top) { 0o077 } else { 0 };
    let mut attributes = FileAttributes {
        size: Some(file.len()),
        permissions: Some(file.mode() & !hidden),
        atime: time(file.atime()),
        mtime: time(file.mtime()),
        ..FileAttributes::default()
    };
    if file.is_file() {
        set_file_id(&mut attributes, file.ino() ^ file.dev().rotate_left(32));
        set_link_count(&mut attributes, file.nlink());
    }
    attributes
}

/// Returns the requested mode, without the bits for set-uid, set-gid and sticky.
pub(super) fn mode(new: &FileAttributes) -> Option<u32> {
    new.permissions.map(|mode| mode & 0o777)
}

/// Sets the requested mode of a new file. The developer's umask was applied to it, so the agent's must not be.
pub(super) fn set_initial_mode(file: &File, mode: Option<u32>) {
    if let Some(mode) = mode {
        // Fails on file systems without modes.
        let _ = file.set_permissions(Permissions::from_mode(mode));
    }
}

/// Creates a directory with the requested mode, and the set-gid bit that it inherits.
pub(super) fn create_directory(root: &Dir, path: &Path, new: &FileAttributes) -> io::Result<()> {
    root.create_dir_with(path, DirBuilder::new().mode(mode(new).unwrap_or(0o777)))?;
    if let (Some(requested), Ok(created)) = (new.permissions, root.symlink_metadata(path)) {
        let mode = (requested & (STICKY | 0o777)) | (created.mode() & SET_GID);
        if created.is_dir() && mode != created.mode() & 0o7777 {
            // Fails on file systems without modes.
            let _ = set_mode(root, path, mode);
        }
    }
    Ok(())
}

pub(super) fn set_at(root: &Dir, path: &Path, new: &FileAttributes) -> Result<(), SftpError> {
    let old = root.symlink_metadata(path)?;
    // The developer's kernel follows links, so this request is not meant for the target.
    if old.is_symlink() {
        return Ok(set_times(root, path, new)?);
    }
    if !old.is_dir() && !old.is_file() {
        return Err(SftpError::DENIED);
    }
    // The developer never saw the real mode of the top.
    if let Some(mode) = new.permissions.filter(|_| !is_top(path)) {
        let special = if old.is_dir() { SET_GID | STICKY } else { 0 };
        set_mode(root, path, mode & (special | 0o777))?;
    }
    if let Some(size) = new.size {
        open_file(root, path, OpenFlags::WRITE, None)?.set_len(size)?;
    }
    Ok(set_times(root, path, new)?)
}

pub(super) fn set(file: &File, new: &FileAttributes) -> Result<(), SftpError> {
    if let Some(size) = new.size {
        file.set_len(size)?;
    }
    if let Some(mode) = mode(new) {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    if let (Ok(accessed), Ok(modified)) = (new.accessed(), new.modified()) {
        file.set_times(
            FileTimes::new()
                .set_accessed(accessed)
                .set_modified(modified),
        )?;
    }
    Ok(())
}

/// By path, because the old mode may not permit opening the file.
fn set_mode(root: &Dir, path: &Path, mode: u32) -> io::Result<()> {
    let permissions = cap_std::fs::Permissions::from_std(Permissions::from_mode(mode));
    if mode & (SET_GID | STICKY) == 0 {
        return root.set_permissions(path, permissions);
    }
    // These bits must not reach a file that has just replaced the directory.
    root.open_dir(path)?.set_permissions(".", permissions)
}

/// Neither opens the file, which its mode may not permit, nor follows a link.
fn set_times(root: &Dir, path: &Path, new: &FileAttributes) -> io::Result<()> {
    let (Ok(accessed), Ok(modified)) = (new.accessed(), new.modified()) else {
        return Ok(());
    };
    let [accessed, modified] = [accessed, modified]
        .map(|time| TimeSpec::from(time.duration_since(UNIX_EPOCH).unwrap_or_default()));
    // cap-std resolves all but one plain name.
    let (directory, name) = path
        .parent()
        .zip(path.file_name())
        .unwrap_or((path, OsStr::new(".")));
    let directory = root.open_dir(Path::new(".").join(directory))?;
    Ok(utimensat(
        &directory,
        name,
        &accessed,
        &modified,
        UtimensatFlags::NoFollowSymlink,
    )?)
}

fn is_top(path: &Path) -> bool {
    path == Path::new(".")
}
