//! Files on Unix: modes, owners and advisory locks.

use std::fs::{self, DirBuilder, File, FileType, Metadata, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _,
    PermissionsExt as _, fchown,
};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::unistd::Uid;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags, fcntl_getfl, fcntl_setfl};

use super::{FileId, FileStatus, Lock, OtherReaders, ServiceRights};

const PRIVATE_FILE: u32 = 0o600;
const PRIVATE_DIRECTORY: u32 = 0o700;
const GROUP_AND_OTHERS: u32 = 0o077;

pub(super) fn create_private(path: &Path) -> io::Result<File> {
    create(path, PRIVATE_FILE)
}

pub(super) fn create_public(path: &Path) -> io::Result<File> {
    create(path, 0o644)
}

/// `create_new` is O_EXCL: only one of several concurrent writers succeeds, and no symbolic link is followed.
fn create(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
}

pub(super) fn create_private_dir_all(path: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(PRIVATE_DIRECTORY)
        .create(path)
}

pub(super) fn create_service_dir(
    _path: &Path,
    _service: Option<(&str, ServiceRights)>,
) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub(super) fn other_access(
    _: &Path,
    _: super::Expected<'_>,
) -> io::Result<Option<super::OtherAccess>> {
    Err(ErrorKind::Unsupported.into())
}

pub(super) fn open_private(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(PRIVATE_FILE)
        .open(path)
}

pub(super) fn open_lock_file(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(PRIVATE_FILE)
        .custom_flags(OFlag::O_NONBLOCK.bits())
        .open(path)
}

pub(super) fn open_record(path: &Path, may_create: bool) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .append(true)
        .create(may_create)
        .mode(PRIVATE_FILE)
        .custom_flags(OFlag::O_NOFOLLOW.bits())
        .open(path)
}

pub(super) fn open_without_waiting(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    match rustix::fs::open(path, flags, Mode::empty()) {
        // A file server holds a lease on a regular file, and releases it now.
        Err(rustix::io::Errno::WOULDBLOCK) => File::open(path),
        opened => Ok(opened?.into()),
    }
}

pub(super) fn is_pipe(kind: FileType) -> bool {
    kind.is_fifo()
}

pub(super) fn has_writer(pipe: &File, wait: Duration, content: &mut Vec<u8>) -> io::Result<bool> {
    let timeout = Timespec::try_from(wait).map_err(|_| ErrorKind::InvalidInput)?;
    let wait = || poll(&mut [PollFd::new(pipe, PollFlags::IN)], Some(&timeout));
    if rustix::io::retry_on_intr(wait)? > 0 {
        return Ok(true);
    }
    // Only a read distinguishes a silent writer from none.
    match pipe.take(1).read_to_end(content) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(true),
        read => Ok(read? > 0),
    }
}

pub(super) fn set_blocking(file: &File) -> io::Result<()> {
    Ok(fcntl_setfl(file, fcntl_getfl(file)? - OFlags::NONBLOCK)?)
}

pub(super) fn other_readers(path: &Path) -> io::Result<Option<OtherReaders>> {
    const READABLE_BY_OTHERS: u32 = 0o004;
    let is_open = path.metadata()?.mode() & READABLE_BY_OTHERS != 0;
    Ok(is_open.then(|| OtherReaders {
        who: "every user of this host".to_owned(),
        command: format!("chmod 600 {}", crate::shell::word(&path.to_string_lossy())),
    }))
}

pub(super) fn restrict_file(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    if metadata.is_file() && metadata.mode() & GROUP_AND_OTHERS != 0 {
        set_mode(file, PRIVATE_FILE)?;
    }
    Ok(())
}

pub(super) fn restrict_dir(path: &Path) -> io::Result<()> {
    let directory = File::open(path)?;
    if directory.metadata()?.mode() & GROUP_AND_OTHERS != 0 {
        set_mode(&directory, PRIVATE_DIRECTORY)?;
    }
    Ok(())
}

pub(super) fn copy_access(file: &File, _path: &Path, old: &Metadata) -> io::Result<()> {
    // Another group must not inherit the permissions of the previous one.
    let created = file.metadata()?;
    let has_group = created.gid() == old.gid() || fchown(file, None, Some(old.gid())).is_ok();
    let mask = if has_group { 0o777 } else { 0o707 };
    set_mode(file, old.mode() & mask)?;
    // Only root can give a file away.
    if created.uid() == 0 && old.uid() != 0 {
        let _ = fchown(file, Some(old.uid()), None);
    }
    Ok(())
}

pub(super) fn copy_owner(file: &File, old: &Metadata) {
    let _ = fchown(file, Some(old.uid()), Some(old.gid()));
}

pub(super) fn set_mode(file: &File, mode: u32) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(mode))
}

pub(super) fn is_elevated() -> bool {
    Uid::effective().is_root()
}

pub(super) fn is_own(metadata: &Metadata) -> bool {
    metadata.uid() == Uid::effective().as_raw()
}

#[cfg(linux)]
pub(super) fn is_volatile(path: &Path) -> bool {
    use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, statfs};

    let nearest = path.ancestors().find_map(|path| statfs(path).ok());
    nearest.is_some_and(|found| {
        [TMPFS_MAGIC, OVERLAYFS_SUPER_MAGIC].contains(&found.filesystem_type())
    })
}

#[cfg(not(linux))]
pub(super) fn is_volatile(_path: &Path) -> bool {
    false
}

pub(super) fn belongs_to_sudo_caller(metadata: &Metadata) -> bool {
    let caller = std::env::var("SUDO_UID").ok();
    let caller = caller.and_then(|uid| uid.parse::<u32>().ok());
    is_elevated() && metadata.uid() != 0 && caller == Some(metadata.uid())
}

pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)
}

pub(super) fn while_in_use(rename: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
    rename()
}

pub(super) fn publish(_file: File, from: &Path, to: &Path) -> io::Result<()> {
    rename(from, to)
}

pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

pub(super) fn truncate_appended(file: &File, _path: &Path, length: u64) -> io::Result<()> {
    file.set_len(length)
}

pub(super) fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    file.read_exact_at(buffer, offset)
}

pub(super) fn try_lock(path: &Path) -> io::Result<Option<Lock>> {
    let file = open_without_waiting(path)?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Ok(None),
        // Some network file systems cannot lock directories, or files that are open for reading.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(Some(Lock { _file: Some(file) })),
    }
}

pub(super) fn status(path: &Path, follows_link: bool) -> io::Result<FileStatus> {
    let metadata = if follows_link {
        path.metadata()?
    } else {
        path.symlink_metadata()?
    };
    let nanos = |seconds, nanos| i128::from(seconds) * 1_000_000_000 + i128::from(nanos);
    Ok(FileStatus {
        id: id_of(&metadata),
        is_directory: metadata.is_dir(),
        is_file: metadata.is_file(),
        size: metadata.size(),
        modified: nanos(metadata.mtime(), metadata.mtime_nsec()),
        changed: nanos(metadata.ctime(), metadata.ctime_nsec()),
        digest: 0,
    })
}

pub(super) fn id(path: &Path) -> io::Result<FileId> {
    Ok(id_of(&path.metadata()?))
}

fn id_of(metadata: &Metadata) -> FileId {
    FileId {
        device: metadata.dev(),
        inode: metadata.ino(),
    }
}

pub(super) fn link_count(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.nlink())
}

pub(super) fn canonicalize(path: &Path) -> io::Result<PathBuf> {
    path.canonicalize()
}

pub(super) fn check_name(_path: &Path) -> io::Result<()> {
    Ok(())
}

pub(super) fn unreserved_name(name: &str) -> String {
    name.to_owned()
}
