//! Creates or replaces a file in one step, through a temporary file beside it.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Write as _};
use std::path::Path;

use tempfile::NamedTempFile;

/// The longest name of a file on common file systems.
const NAME_BYTES_MAX: usize = 255;

/// The length of the random end of a temporary name.
const SUFFIX_BYTES: usize = 6;

/// Who can use the new file.
#[derive(Debug, Clone, Copy)]
pub enum FileAccess<'a> {
    /// A private file, as [`mesh_os::fs`] defines it.
    Private,
    /// A private file with, if permitted, the owner and the group of another file.
    PrivateToOwnerOf(&'a Metadata),
    /// This mode, regardless of the umask.
    Mode(u32),
    /// The access rights of the file that is replaced, which has this metadata.
    Like(&'a Metadata),
}

/// What a file contains if the host loses power after a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Possibly nothing. The write does not wait for the disk.
    Unsynced,
    /// The previous or the new content.
    Content,
    /// The new content, because the directory is synced too.
    Full,
}

/// Writes a file so that readers get its previous or its new content. Replaces a symbolic link instead of following it.
///
/// # Errors
/// Returns an error if the directory is missing or cannot be written.
pub fn write(
    path: &Path,
    content: &[u8],
    access: FileAccess<'_>,
    durability: Durability,
) -> io::Result<()> {
    let mut new = create_temporary(path)?;
    new.as_file_mut().write_all(content)?;
    access.apply(new.as_file(), path)?;
    if durability != Durability::Unsynced {
        new.as_file().sync_all()?;
    }
    let (file, mut temporary) = new.into_parts();
    mesh_os::fs::publish(file, &temporary, path)?;
    temporary.disable_cleanup(true);
    if durability == Durability::Full {
        mesh_os::fs::sync_dir(&path.with_file_name("."))?;
    }
    Ok(())
}

/// Checks that a write of `path` can create its temporary file.
///
/// # Errors
/// Returns an error if the directory is missing or cannot be written.
pub fn check_writable(path: &Path) -> io::Result<()> {
    create_temporary(path).map(drop)
}

/// Removes the temporary files that crashed writes of `path` have left, which can contain a valid key.
/// A concurrent write of `path` would fail.
pub fn remove_unfinished(path: &Path) {
    let prefix = temporary_prefix(path);
    let entries = fs::read_dir(path.with_file_name("."));
    for entry in entries.into_iter().flatten().flatten() {
        let name = entry.file_name();
        let suffix = name
            .as_encoded_bytes()
            .strip_prefix(prefix.as_encoded_bytes());
        // With a further dot, it belongs to a file with a longer name.
        if suffix.is_some_and(|suffix| !suffix.contains(&b'.')) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn create_temporary(path: &Path) -> io::Result<NamedTempFile> {
    let mut prefix = temporary_prefix(path);
    if prefix.len() + SUFFIX_BYTES > NAME_BYTES_MAX {
        prefix = ".tmp".into();
    }
    // Unlike `tempfile_in`, this returns the system's error without the temporary name.
    tempfile::Builder::new()
        .prefix(&prefix)
        .rand_bytes(SUFFIX_BYTES)
        .make_in(path.with_file_name("."), mesh_os::fs::create_private)
}

impl FileAccess<'_> {
    fn apply(self, file: &File, path: &Path) -> io::Result<()> {
        match self {
            Self::Private => {}
            Self::PrivateToOwnerOf(old) => mesh_os::fs::copy_owner(file, old),
            Self::Mode(mode) => mesh_os::fs::set_mode(file, mode)?,
            Self::Like(old) => mesh_os::fs::copy_access(file, path, old)?,
        }
        Ok(())
    }
}

/// Returns the start of the names of the temporary files that are created for `path`.
#[must_use]
pub fn temporary_prefix(path: &Path) -> OsString {
    let mut prefix = OsString::from(".tmp.");
    prefix.push(path.file_name().unwrap_or_default());
    prefix.push(".");
    prefix
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn the_caller_chooses_the_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write(&path, b"old", FileAccess::Mode(0o664), Durability::Unsynced).unwrap();
        let old = path.metadata().unwrap();
        for (access, mode) in [
            (FileAccess::Private, 0o600),
            (FileAccess::Like(&old), 0o664),
            (FileAccess::PrivateToOwnerOf(&old), 0o600),
        ] {
            write(&path, b"new", access, Durability::Full).unwrap();
            assert_eq!(path.metadata().unwrap().mode() & 0o777, mode);
            assert_eq!(fs::read(&path).unwrap(), b"new");
        }
    }

    #[test]
    fn the_longest_name_can_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x".repeat(NAME_BYTES_MAX));
        write(&path, b"new", FileAccess::Private, Durability::Unsynced).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
    }

    #[test]
    fn a_failed_write_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();
        write(&path, b"new", FileAccess::Private, Durability::Content).unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn unfinished_writes_of_other_files_stay() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] =
            ["a", "a.key"].map(|name| create_temporary(&dir.path().join(name)).unwrap());
        remove_unfinished(&dir.path().join("a"));
        assert!(!own.path().exists() && other.path().exists());
    }
}
