//! The directories `mesh-admin-UID`.

use std::fs::{self, DirBuilder, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{AccessFlags, Uid, access};
use socket2::{Domain, SockAddr, Socket, Type};

use super::PATH_BYTES_MAX;
use crate::account::Owner;

/// The most entries of a directory that are read.
const ENTRIES_MAX: usize = 4096;

/// A younger socket may belong to a process that is about to listen.
const ABANDONED_AGE_MIN: Duration = Duration::from_secs(60);

const WRITABLE_BY_OTHERS: u32 = 0o022;
const STICKY: u32 = 0o1000;

pub(super) fn new_socket(name: &str) -> Option<PathBuf> {
    let file = format!("{name}.{}{}", std::process::id(), suffix());
    parents().find_map(|parent| prepare(&parent, &file))
}

fn prepare(parent: &Path, file: &str) -> Option<PathBuf> {
    let dir = dir_in(parent)?;
    let path = dir.join(file);
    if path.as_os_str().len() > PATH_BYTES_MAX || path.to_str().is_none() {
        return None;
    }
    // It may exist already.
    let _ = DirBuilder::new().mode(0o700).create(&dir);
    if !is_private(&dir) || access(&dir, AccessFlags::W_OK).is_err() {
        return None;
    }
    for socket in entries(&dir) {
        let modified = socket.symlink_metadata().and_then(|found| found.modified());
        let age = modified.ok().and_then(|modified| modified.elapsed().ok());
        if age > Some(ABANDONED_AGE_MIN) && is_abandoned(&socket) {
            let _ = fs::remove_file(socket);
        }
    }
    Some(path)
}

pub(super) fn sockets() -> Vec<PathBuf> {
    let suffix = suffix();
    let mut sockets: Vec<PathBuf> = parents()
        .filter_map(|parent| dir_in(&parent))
        .filter(|dir| is_private(dir))
        .flat_map(|dir| entries(&dir))
        .filter(|path| path.to_str().is_some_and(|path| path.ends_with(&suffix)))
        .collect();
    sockets.sort();
    sockets.dedup();
    sockets
}

pub(super) fn is_abandoned(path: &Path) -> bool {
    let connect = || {
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        // The queue of a stopped process can be full.
        socket.set_nonblocking(true)?;
        socket.connect(&SockAddr::unix(path)?)
    };
    path.symlink_metadata()
        .is_ok_and(|found| found.file_type().is_socket())
        && connect().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// Only root can write to `/run`. It comes first, because `sudo` does not pass on `XDG_RUNTIME_DIR`.
fn parents() -> impl Iterator<Item = PathBuf> {
    let runtime = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    [Some("/run".into()), runtime, Some(std::env::temp_dir())]
        .into_iter()
        .flatten()
        .filter(|parent| parent.is_absolute())
}

/// Returns the end of a socket's name, which on Linux has the number of the network namespace.
fn suffix() -> String {
    match fs::metadata("/proc/self/ns/net") {
        Ok(namespace) => format!(".{:x}.sock", namespace.ino()),
        Err(_) => ".sock".to_owned(),
    }
}

/// Returns the path of the directory, unless another account could replace it.
fn dir_in(parent: &Path) -> Option<PathBuf> {
    let parent = parent.canonicalize().ok()?;
    let is_safe = |dir: Metadata| {
        let protects_entries = dir.mode() & WRITABLE_BY_OTHERS == 0 || dir.mode() & STICKY != 0;
        protects_entries && Owner::of(dir.uid()) != Owner::Other
    };
    let mut ancestors = parent.ancestors();
    ancestors
        .all(|dir| dir.symlink_metadata().is_ok_and(is_safe))
        .then(|| parent.join(format!("mesh-admin-{}", Uid::effective())))
}

fn is_private(dir: &Path) -> bool {
    dir.symlink_metadata().is_ok_and(|found| {
        found.is_dir() && crate::fs::is_own(&found) && found.mode() & WRITABLE_BY_OTHERS == 0
    })
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.take(ENTRIES_MAX).map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn no_other_account_can_reach_into_the_directory() {
        let set_mode = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        };
        let parent = tempfile::tempdir().unwrap();
        let parent = parent.path();
        assert_eq!(prepare(parent, &"a".repeat(PATH_BYTES_MAX)), None);
        assert_eq!(entries(parent).count(), 0);

        for (mode, is_used) in [(0o777, false), (0o1777, true), (0o755, true)] {
            set_mode(parent, mode);
            assert_eq!(prepare(parent, "a").is_some(), is_used, "{mode:o}");
        }

        let dir = dir_in(parent).unwrap();
        set_mode(&dir, 0o1777);
        assert_eq!(prepare(parent, "a"), None);

        fs::remove_dir(&dir).unwrap();
        symlink(parent, &dir).unwrap();
        assert_eq!(prepare(parent, "a"), None);
    }
}
