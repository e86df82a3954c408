//! Files on Windows: sharing, locks, identities and names. Access lists are in [`super::security`].

use std::fs::{self, File, FileType, Metadata, OpenOptions};
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::os::windows::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(super) use super::security::{
    copy_access, create_private, create_private_dir_all, create_service_dir, is_elevated,
    other_access, other_readers, restrict_dir, restrict_file,
};
use super::{FileId, FileStatus, Lock, windows_names};

const ERROR_ACCESS_DENIED: i32 = 5;
const ERROR_SHARING_VIOLATION: i32 = 32;

/// Needed to open a directory.
pub(super) const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
/// Opens a link or a junction instead of its target.
pub(super) const FILE_FLAG_OPEN_REPARSE_POINT: u32 = 0x0020_0000;
const FILE_FLAG_DELETE_ON_CLOSE: u32 = 0x0400_0000;

/// The pauses between the attempts to use a file that another program has open, in milliseconds: 2 s in all.
const RETRY_MILLIS: [u64; 10] = [5, 10, 20, 40, 75, 150, 300, 400, 500, 500];

/// How much of a file [`FileStatus::digest`] covers.
const DIGEST_BYTES_MAX: u64 = 1 << 20;

/// The name of the file that locks its directory, and the end of the name of one that locks another file.
const LOCK_NAME: &str = ".mesh-lock";

/// Repeats `operation` while it fails with one of `codes`.
fn retry<T>(codes: &[i32], operation: &dyn Fn() -> io::Result<T>) -> io::Result<T> {
    for millis in RETRY_MILLIS {
        match operation() {
            Err(error) if has_code(&error, codes) => {
                #[expect(clippy::disallowed_methods, reason = "file operations block")]
                std::thread::sleep(Duration::from_millis(millis));
            }
            result => return result,
        }
    }
    operation()
}

pub(super) fn has_code(error: &io::Error, codes: &[i32]) -> bool {
    error
        .raw_os_error()
        .is_some_and(|code| codes.contains(&code))
}

/// Opens a file, and waits while another program does not share it.
pub(super) fn open_when_shared(options: &OpenOptions, path: &Path) -> io::Result<File> {
    retry(&[ERROR_SHARING_VIOLATION], &|| options.open(path))
}

/// Opens a file or a directory with `rights` that do not concern its content, so that no other program is in the way.
pub(super) fn open_attributes(path: &Path, rights: u32, flags: u32) -> io::Result<File> {
    OpenOptions::new()
        .access_mode(rights)
        .custom_flags(FILE_FLAG_BACKUP_SEMANTICS | flags)
        .open(path)
}

pub(super) fn create_public(path: &Path) -> io::Result<File> {
    check_name(path)?;
    File::create_new(path)
}

pub(super) fn open_private(path: &Path) -> io::Result<File> {
    open_record(path, true)
}

pub(super) fn open_lock_file(path: &Path) -> io::Result<File> {
    open_record(path, true)
}

pub(super) fn open_record(path: &Path, may_create: bool) -> io::Result<File> {
    if may_create
        && let Err(error) = create_private(path)
        && error.kind() != ErrorKind::AlreadyExists
    {
        return Err(error);
    }
    // Not for appending, which excludes the right to truncate.
    open_when_shared(OpenOptions::new().read(true).write(true), path)
}

pub(super) fn open_without_waiting(path: &Path) -> io::Result<File> {
    open_when_shared(OpenOptions::new().read(true), path)
}

pub(super) fn is_pipe(_kind: FileType) -> bool {
    false
}

/// A pipe of Windows cannot be opened unless its other end exists.
pub(super) fn has_writer(
    _pipe: &File,
    _wait: Duration,
    _content: &mut Vec<u8>,
) -> io::Result<bool> {
    Ok(true)
}

pub(super) fn set_blocking(_file: &File) -> io::Result<()> {
    Ok(())
}

pub(super) fn copy_owner(_file: &File, _old: &Metadata) {}

pub(super) fn set_mode(_file: &File, _mode: u32) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub(super) fn is_own(_metadata: &Metadata) -> bool {
    true
}

pub(super) fn is_volatile(_path: &Path) -> bool {
    false
}

pub(super) fn belongs_to_sudo_caller(_metadata: &Metadata) -> bool {
    false
}

pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    check_name(to)?;
    while_in_use(&|| fs::rename(from, to))
}

pub(super) fn while_in_use(rename: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
    // An open target causes the first error, and an open source the second.
    retry(&[ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION], rename)
}

pub(super) fn publish(file: File, from: &Path, to: &Path) -> io::Result<()> {
    drop(file);
    rename(from, to)
}

pub(super) fn sync_dir(_path: &Path) -> io::Result<()> {
    Ok(())
}

pub(super) fn truncate_appended(file: &File, path: &Path, length: u64) -> io::Result<()> {
    // A handle for appending lacks the right, but a new private file cannot be opened again.
    file.set_len(length)
        .or_else(|_| open_when_shared(OpenOptions::new().write(true), path)?.set_len(length))
}

pub(super) fn read_exact_at(mut file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(buffer)
}

/// Windows cannot lock a directory, and a locked file cannot be read. The lock is therefore another file, which is not
/// shared, and which the system removes when it is closed.
pub(super) fn try_lock(path: &Path) -> io::Result<Option<Lock>> {
    let lock = if path.metadata()?.is_dir() {
        path.join(LOCK_NAME)
    } else {
        let mut name = path.as_os_str().to_owned();
        name.push(LOCK_NAME);
        name.into()
    };
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false);
    options
        .share_mode(0)
        .custom_flags(FILE_FLAG_DELETE_ON_CLOSE);
    // Access is also denied while the file of the previous lock is being removed.
    match retry(&[ERROR_ACCESS_DENIED], &|| options.open(&lock)) {
        Err(error) if has_code(&error, &[ERROR_SHARING_VIOLATION]) => Ok(None),
        opened => Ok(Some(Lock { _file: opened.ok() })),
    }
}

pub(super) fn status(path: &Path, follows_link: bool) -> io::Result<FileStatus> {
    /// Windows counts units of 100 ns since 1601.
    const UNITS_BEFORE_1970: i128 = 116_444_736_000_000_000;
    let nanos = |units: u64| (i128::from(units) - UNITS_BEFORE_1970) * 100;
    let flags = if follows_link {
        0
    } else {
        FILE_FLAG_OPEN_REPARSE_POINT
    };
    let file = open_attributes(path, 0, flags)?;
    let metadata = file.metadata()?;
    let digest = metadata.is_file().then(|| digest(path).ok());
    Ok(FileStatus {
        id: id_of(&file)?,
        is_directory: metadata.is_dir(),
        is_file: metadata.is_file(),
        size: metadata.len(),
        modified: nanos(metadata.last_write_time()),
        changed: nanos(metadata.last_write_time().max(metadata.creation_time())),
        digest: digest.flatten().unwrap_or_default(),
    })
}

fn digest(path: &Path) -> io::Result<u64> {
    let mut content = Vec::new();
    File::open(path)?
        .take(DIGEST_BYTES_MAX)
        .read_to_end(&mut content)?;
    let mut hasher = DefaultHasher::new();
    hasher.write(&content);
    Ok(hasher.finish())
}

pub(super) fn id(path: &Path) -> io::Result<FileId> {
    id_of(&open_attributes(path, 0, 0)?)
}

fn id_of(file: &File) -> io::Result<FileId> {
    let information = winapi_util::file::information(file)?;
    Ok(FileId {
        device: information.volume_serial_number(),
        inode: information.file_index(),
    })
}

pub(super) fn link_count(file: &File) -> io::Result<u64> {
    Ok(winapi_util::file::information(file)?.number_of_links())
}

pub(super) fn canonicalize(path: &Path) -> io::Result<PathBuf> {
    match path.canonicalize() {
        Ok(resolved) => {
            let plain = resolved.to_str().and_then(windows_names::without_prefix);
            Ok(plain.map_or(resolved, PathBuf::from))
        }
        // The drivers of some RAM disks and shared folders cannot report the path of a file.
        Err(_) if path.exists() => std::path::absolute(path),
        Err(error) => Err(error),
    }
}

pub(super) fn check_name(path: &Path) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    match windows_names::fault(&name) {
        Some(fault) => Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("{fault}; choose another name"),
        )),
        None => Ok(()),
    }
}

pub(super) fn unreserved_name(name: &str) -> String {
    let prefix = if windows_names::is_device(name) {
        "_"
    } else {
        ""
    };
    format!("{prefix}{name}")
}
