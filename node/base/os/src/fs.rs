//! Files: who can read them, how they are replaced and locked, and what identifies them. All functions block.
//!
//! A *private* file has the mode 0600 on Unix. On Windows, it has its own access list, for the user of the process,
//! SYSTEM and Administrators. In a directory of [`create_service_dir`], the list has the service instead of the user,
//! so that neither an administrator nor the service locks the other out. A file system without access lists, such as
//! FAT, causes no errors.

#[cfg(any(windows, test))]
mod access_list;
#[cfg(windows)]
mod security;
#[cfg_attr(unix, path = "fs/unix.rs")]
#[cfg_attr(windows, path = "fs/windows.rs")]
mod system;
#[cfg(any(windows, test, mesh_fuzz))]
mod windows_names;

use std::fs::{File, FileType, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Whether the name of a file can contain a tab or a line break.
pub const NAMES_ALLOW_CONTROL_CHARACTERS: bool = cfg!(unix);

/// Whether files have access lists instead of modes.
pub const USES_ACCESS_LISTS: bool = cfg!(windows);

/// What an access list should permit. SYSTEM and Administrators may always do everything.
#[derive(Debug, Clone, Copy)]
pub struct Expected<'a> {
    /// The only further account, as `NT SERVICE\NAME`. Without one, these are the user of the process and the accounts
    /// of single services.
    pub service: Option<&'a str>,
    /// New files in the directory have an effect, as in one that a config includes.
    pub reads_new_files: bool,
}

/// The access that other accounts have than those of [`Expected`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherAccess {
    /// Who can read the file.
    pub readers: Option<OtherReaders>,
    /// The names of the accounts that can change the file, or the files of the directory.
    pub writers: Vec<String>,
}

/// The accounts that can read a file although it should be private.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherReaders {
    /// Continues "can be read by".
    pub who: String,
    /// The command for this system's shell that removes their access.
    pub command: String,
}

/// What a service may do in its directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceRights {
    /// List it, and read its files.
    Read,
    /// Also create, change and remove files.
    Write,
}

/// Identifies a file among those that exist at one time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileId {
    /// The file system.
    pub device: u64,
    /// The file in its file system.
    pub inode: u64,
}

/// The identity of a file or directory, and what changes with its content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileStatus {
    /// Changes if the file is replaced.
    pub id: FileId,
    /// It is a directory.
    pub is_directory: bool,
    /// It is a regular file.
    pub is_file: bool,
    /// In bytes.
    pub size: u64,
    /// Nanoseconds since 1970, like `changed`.
    pub modified: i128,
    /// On Unix, programs cannot set this time. On Windows, it is the later of creation and modification.
    pub changed: i128,
    /// On Windows, where a copy keeps its time, a hash of the first MiB if that can be read. Otherwise 0.
    pub digest: u64,
}

/// A lock of [`try_lock`], which ends when this value is dropped or the process ends.
#[derive(Debug)]
pub struct Lock {
    _file: Option<File>,
}

/// Creates a private file for writing. On Windows, it cannot be opened again until it is closed.
///
/// # Errors
/// Returns [`io::ErrorKind::AlreadyExists`] if the path exists, also as a symbolic link.
pub fn create_private(path: &Path) -> io::Result<File> {
    system::create_private(path)
}

/// Like [`create_private`], for a file that others may read, as far as the umask or the directory permits.
///
/// # Errors
/// As [`create_private`].
pub fn create_public(path: &Path) -> io::Result<File> {
    system::create_public(path)
}

/// Creates a directory and its missing parents as private ones. Existing ones do not change.
///
/// # Errors
/// Returns the error of the system.
pub fn create_private_dir_all(path: &Path) -> io::Result<()> {
    system::create_private_dir_all(path)
}

/// Creates or updates a directory whose content only SYSTEM, Administrators and `service` can use. Its parent must
/// exist. The account has the form `NT SERVICE\NAME`, and its service need not exist yet.
///
/// # Errors
/// Returns an error with a remedy if the path is a link or a junction, or if it or one of its entries belongs to
/// another user. Returns [`io::ErrorKind::Unsupported`] on Unix, where systemd creates such directories.
pub fn create_service_dir(path: &Path, service: Option<(&str, ServiceRights)>) -> io::Result<()> {
    system::create_service_dir(path, service)
}

/// Opens a private file for reading and writing, and creates it if it is missing.
///
/// # Errors
/// Returns the error of the system.
pub fn open_private(path: &Path) -> io::Result<File> {
    system::open_private(path)
}

/// Like [`open_private`], for a file that is only locked. Does not wait if it is a pipe.
///
/// # Errors
/// Returns the error of the system.
pub fn open_lock_file(path: &Path) -> io::Result<File> {
    system::open_lock_file(path)
}

/// Like [`open_private`], for a short record that is read, emptied and written again. On Unix, it does not follow a
/// symbolic link.
///
/// # Errors
/// Returns the error of the system.
pub fn open_record(path: &Path, may_create: bool) -> io::Result<File> {
    system::open_record(path, may_create)
}

/// Like [`File::open`], which blocks on a pipe until it has a writer. On Windows, it waits up to 2 s while another
/// program has the file open for itself.
///
/// # Errors
/// Returns the error of the system.
pub fn open_without_waiting(path: &Path) -> io::Result<File> {
    system::open_without_waiting(path)
}

/// Returns whether this is a named pipe of Unix.
#[must_use]
pub fn is_pipe(kind: FileType) -> bool {
    system::is_pipe(kind)
}

/// Returns whether a pipe of [`open_without_waiting`] has or had a writer, or gets one within `wait`. May read one
/// byte into `content`.
///
/// # Errors
/// Returns the error of the system.
pub fn has_writer(pipe: &File, wait: Duration, content: &mut Vec<u8>) -> io::Result<bool> {
    system::has_writer(pipe, wait, content)
}

/// Makes the reads of a file of [`open_without_waiting`] wait for data.
///
/// # Errors
/// Returns the error of the system.
pub fn set_blocking(file: &File) -> io::Result<()> {
    system::set_blocking(file)
}

/// Returns who else can read a file, or `None` if it is private enough. On Unix, its owner and its group may read it.
/// On Windows, its owner, the user of the process, SYSTEM, Administrators and the accounts of single services may.
///
/// # Errors
/// Returns the error of the system.
pub fn other_readers(path: &Path) -> io::Result<Option<OtherReaders>> {
    system::other_readers(path)
}

/// Examines the access list of a file or a directory. Returns `None` if its file system has no lists, such as FAT.
///
/// # Errors
/// Returns the error of the system, or [`io::ErrorKind::Unsupported`] without [`USES_ACCESS_LISTS`].
pub fn other_access(path: &Path, expected: Expected<'_>) -> io::Result<Option<OtherAccess>> {
    system::other_access(path, expected)
}

/// Makes an open file private if others have access to it. Ignores pipes and devices.
///
/// # Errors
/// Returns an error if others keep their access.
pub fn restrict_file(file: &File) -> io::Result<()> {
    system::restrict_file(file)
}

/// Like [`restrict_file`], for a directory.
///
/// # Errors
/// Returns the error of the system.
pub fn restrict_dir(path: &Path) -> io::Result<()> {
    system::restrict_dir(path)
}

/// Gives a file of [`create_private`] the access rights of the one at `path`, which has the metadata `old`: the access
/// list, or the mode and, if permitted, the owner and the group.
///
/// # Errors
/// Returns the error of the system.
pub fn copy_access(file: &File, path: &Path, old: &Metadata) -> io::Result<()> {
    system::copy_access(file, path, old)
}

/// Gives a private file the owner and the group of another, if permitted. On Windows, the owner has no effect on who
/// can read a file, and stays.
pub fn copy_owner(file: &File, old: &Metadata) {
    system::copy_owner(file, old);
}

/// Sets the mode of a file.
///
/// # Errors
/// Returns [`io::ErrorKind::Unsupported`] on Windows.
pub fn set_mode(file: &File, mode: u32) -> io::Result<()> {
    system::set_mode(file, mode)
}

/// Returns whether the process runs as root, or with the rights of an administrator.
#[must_use]
pub fn is_elevated() -> bool {
    system::is_elevated()
}

/// Returns whether the owner of a file can use the private files that this process creates. On Windows, that is
/// assumed, because an elevated process has the same user as an ordinary one.
#[must_use]
pub fn is_own(metadata: &Metadata) -> bool {
    system::is_own(metadata)
}

/// Returns whether a path, which need not exist, is in memory or on an overlay, such as the layer of a container. Only
/// Linux reports that.
#[must_use]
pub fn is_volatile(path: &Path) -> bool {
    system::is_volatile(path)
}

/// Returns whether this process runs under `sudo`, and the file belongs to the user who started that.
#[must_use]
pub fn belongs_to_sudo_caller(metadata: &Metadata) -> bool {
    system::belongs_to_sudo_caller(metadata)
}

/// Renames a file, and replaces `to`. On Windows, it retries for 2 s, because a virus scanner or a reader may have one
/// of them open.
///
/// # Errors
/// Returns the error of the system.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    system::rename(from, to)
}

/// Like [`rename`], but fails with [`io::ErrorKind::AlreadyExists`] instead of replacing `to`.
///
/// # Errors
/// Returns the error of the system.
pub fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    system::while_in_use(&|| {
        let mut from = tempfile::TempPath::try_from_path(from)?;
        from.disable_cleanup(true);
        Ok(from.persist_noclobber(to)?)
    })
}

/// Like [`rename`], for the open `file` at `from`. Closes it, so that `to` can be read as soon as it exists.
///
/// # Errors
/// Returns the error of the system.
pub fn publish(file: File, from: &Path, to: &Path) -> io::Result<()> {
    system::publish(file, from, to)
}

/// Writes the entries of a directory to the disk. Windows has no documented way to do so, and relies on the journal
/// of its file system.
///
/// # Errors
/// Returns the error of the system.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    system::sync_dir(path)
}

/// Shortens the `file` at `path`, which is open for appending.
///
/// # Errors
/// Returns the error of the system.
pub fn truncate_appended(file: &File, path: &Path, length: u64) -> io::Result<()> {
    system::truncate_appended(file, path, length)
}

/// Fills `buffer` from `offset`. On Windows, this moves the position of the file.
///
/// # Errors
/// Returns an error if the file ends earlier, or cannot be read.
pub fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    system::read_exact_at(file, buffer, offset)
}

/// Locks a file or a directory against other callers of this function. It can still be read and replaced. Returns
/// `None` if it is locked. Where it cannot be locked, as on some network file systems, the lock has no effect.
///
/// # Errors
/// Returns an error if the path does not exist.
pub fn try_lock(path: &Path) -> io::Result<Option<Lock>> {
    system::try_lock(path)
}

/// Returns the status of a file, and follows symbolic links.
///
/// # Errors
/// Returns the error of the system.
pub fn status(path: &Path) -> io::Result<FileStatus> {
    system::status(path, true)
}

/// Like [`status`], but does not follow a symbolic link.
///
/// # Errors
/// Returns the error of the system.
pub fn link_status(path: &Path) -> io::Result<FileStatus> {
    system::status(path, false)
}

/// Returns the identity of a file, and follows symbolic links.
///
/// # Errors
/// Returns the error of the system.
pub fn id(path: &Path) -> io::Result<FileId> {
    system::id(path)
}

/// Returns the number of names that a file has.
///
/// # Errors
/// Returns the error of the system.
pub fn link_count(file: &File) -> io::Result<u64> {
    system::link_count(file)
}

/// Like [`Path::canonicalize`], but without the prefix `\\?\` of Windows, which users and many programs do not expect.
///
/// # Errors
/// Returns an error if the path does not exist.
pub fn canonicalize(path: &Path) -> io::Result<PathBuf> {
    system::canonicalize(path)
}

/// Checks that a file can have the last name of `path`. On Windows, `con.key` is a device, and `a:b` is a part of `a`.
///
/// # Errors
/// Returns [`io::ErrorKind::InvalidData`], with a remedy.
pub fn check_name(path: &Path) -> io::Result<()> {
    system::check_name(path)
}

/// Returns `name`, with `_` in front if the system reserves it for a device.
#[must_use]
pub fn unreserved_name(name: &str) -> String {
    system::unreserved_name(name)
}
