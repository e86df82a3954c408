//! Reads files of certificates and keys with a size limit, creates new ones, and replaces existing ones atomically.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use mesh_files::atomic::{self, Durability, FileAccess};
use mesh_files::read::{FileKinds, ReadError, read_file};
use mesh_files::text::decode_pem;

/// The maximum size of a PEM file, in bytes.
pub const PEM_BYTES_MAX: u64 = 1 << 20;

/// A file could not be read or written. No file was overwritten.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file does not exist.
    #[error(
        "{}: there is no such file; check the path (a relative one starts at the directory of the \
         file that has it), or create the file with `mesh certs`",
        path.display()
    )]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// The file already exists, and was not changed.
    #[error("{}: already exists, and is never overwritten; move it away or choose another directory", path.display())]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// The file exceeds [`PEM_BYTES_MAX`].
    #[error("{}: larger than {PEM_BYTES_MAX} bytes, so it is not a certificate or key of the mesh", path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
    },
    /// The operating system returned an error, or the file is not text, or is a pipe without a writer.
    #[error("{}: cannot {doing}: {source}{}", path.display(), io_remedy(source))]
    Io {
        /// The file.
        path: PathBuf,
        /// The failed operation: `read`, `create`, `write` or `create its directory`.
        doing: &'static str,
        /// The error.
        source: io::Error,
    },
}

/// The hint after an I/O error. The errors of [`decode_pem`] and of pipes already have one.
fn io_remedy(error: &io::Error) -> &'static str {
    if matches!(
        error.kind(),
        io::ErrorKind::InvalidData | io::ErrorKind::BrokenPipe
    ) {
        ""
    } else {
        "; check the permissions of the file and its directory"
    }
}

/// The access permissions of a new file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Only the owner can read it (0600). On Windows, SYSTEM and Administrators can too.
    Private,
    /// All users can read it (0644), unless the umask or the access list of the directory prevents it.
    Public,
}

/// A file to write.
pub struct NewFile<'a> {
    /// The path.
    pub path: PathBuf,
    /// The contents.
    pub content: &'a [u8],
    /// The access permissions.
    pub access: Access,
}

impl<'a> NewFile<'a> {
    pub(crate) fn new(path: &Path, text: &'a str, access: Access) -> Self {
        Self {
            path: path.to_owned(),
            content: text.as_bytes(),
            access,
        }
    }
}

/// Reads a PEM file of at most [`PEM_BYTES_MAX`], in the form of [`decode_pem`]. It may be a pipe that has a
/// writer, or gets one within 3 s.
///
/// # Errors
/// Returns an error if the file is missing, too large, not text or unreadable.
pub fn read_pem(path: &Path) -> Result<Vec<u8>, FileError> {
    let failed = |source: io::Error| {
        if source.kind() == io::ErrorKind::NotFound {
            FileError::Missing {
                path: path.to_owned(),
            }
        } else {
            FileError::Io {
                path: path.to_owned(),
                doing: "read",
                source,
            }
        }
    };
    let content = match read_file(path, PEM_BYTES_MAX, FileKinds::Any) {
        Err(ReadError::TooLarge(_)) => {
            return Err(FileError::TooLarge {
                path: path.to_owned(),
            });
        }
        read => read.map_err(|error| failed(error.into()))?,
    };
    decode_pem(&content).map_err(|error| {
        let message = format!("it {error}; {}", error.remedy());
        failed(io::Error::new(io::ErrorKind::InvalidData, message))
    })
}

/// Writes all files or none: if one fails, those that were already created are removed. Creates missing
/// directories. An existing file is an error, and remains unchanged.
///
/// # Errors
/// Returns an error if a file exists or cannot be written.
pub fn write_new(files: &[NewFile<'_>]) -> Result<(), FileError> {
    // Check this first, so that the most common error changes nothing, not even temporarily.
    for file in files {
        mesh_os::fs::check_name(&file.path).map_err(|source| FileError::Io {
            path: file.path.clone(),
            doing: "create",
            source,
        })?;
        if file.path.symlink_metadata().is_ok() {
            return Err(FileError::Exists {
                path: file.path.clone(),
            });
        }
    }
    for (index, file) in files.iter().enumerate() {
        if let Err(error) = write_one(file) {
            for created in &files[..index] {
                // Return the first error.
                let _ = fs::remove_file(&created.path);
            }
            return Err(error);
        }
    }
    Ok(())
}

/// Replaces the contents of an existing file atomically. Follows symbolic links, and keeps the mode and, if permitted,
/// the owner and the group; on Windows, it keeps the access list. A crash can leave a file `.tmp.NAME.` with a random
/// suffix beside it.
///
/// # Errors
/// Returns an error if the file does not exist, or its directory cannot be written.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let path = mesh_os::fs::canonicalize(path)?;
    let old = path.metadata()?;
    if !old.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    atomic::write(&path, content, FileAccess::Like(&old), Durability::Full)
}

fn write_one(new: &NewFile<'_>) -> Result<(), FileError> {
    let failed = |doing| {
        move |source| FileError::Io {
            path: new.path.clone(),
            doing,
            source,
        }
    };
    if let Some(directory) = new.path.parent() {
        fs::create_dir_all(directory).map_err(failed("create its directory"))?;
    }
    let created = match new.access {
        Access::Private => mesh_os::fs::create_private(&new.path),
        Access::Public => mesh_os::fs::create_public(&new.path),
    };
    let mut file = created.map_err(|source| {
        if source.kind() == io::ErrorKind::AlreadyExists {
            FileError::Exists {
                path: new.path.clone(),
            }
        } else {
            failed("create")(source)
        }
    })?;
    let written = file.write_all(new.content).and_then(|()| file.sync_all());
    written.map_err(|source| {
        let _ = fs::remove_file(&new.path);
        failed("write")(source)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn new(path: PathBuf, access: Access) -> NewFile<'static> {
        NewFile {
            path,
            content: b"new",
            access,
        }
    }

    #[test]
    fn modes_are_set_and_directories_made() {
        let dir = tempfile::tempdir().unwrap();
        let (key, cert) = (dir.path().join("x/y/a.key"), dir.path().join("x/y/a.pem"));
        write_new(&[
            new(key.clone(), Access::Private),
            new(cert.clone(), Access::Public),
        ])
        .unwrap();
        assert_eq!(
            fs::metadata(&key).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(read_pem(&cert).unwrap(), b"new");
    }

    #[test]
    fn existing_files_are_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let (key, cert) = (dir.path().join("a.key"), dir.path().join("a.pem"));
        fs::write(&cert, b"old").unwrap();
        let error = write_new(&[
            new(key.clone(), Access::Private),
            new(cert.clone(), Access::Public),
        ])
        .unwrap_err();
        assert!(
            matches!(&error, FileError::Exists { path } if *path == cert),
            "{error}"
        );
        assert_eq!(fs::read(&cert).unwrap(), b"old");
        assert!(!key.exists());
    }

    #[test]
    fn files_are_removed_if_a_later_one_fails() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("a.key");
        fs::write(dir.path().join("file"), b"").unwrap();
        let below_a_file = dir.path().join("file/a.pem");
        let error = write_new(&[
            new(key.clone(), Access::Private),
            new(below_a_file, Access::Public),
        ])
        .unwrap_err();
        assert!(matches!(error, FileError::Io { .. }), "{error}");
        assert!(!key.exists());
    }

    #[test]
    fn a_dangling_symbolic_link_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("a.key");
        std::os::unix::fs::symlink(dir.path().join("elsewhere"), &link).unwrap();
        assert!(matches!(
            write_new(&[new(link, Access::Private)]),
            Err(FileError::Exists { .. })
        ));
        assert!(!dir.path().join("elsewhere").exists());
    }

    #[test]
    fn reading_is_bounded_and_errors_name_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("big");
        fs::write(&path, vec![0; usize::try_from(PEM_BYTES_MAX).unwrap() + 1]).unwrap();
        assert!(matches!(read_pem(&path), Err(FileError::TooLarge { .. })));
        let error = read_pem(&dir.path().join("none")).unwrap_err();
        assert!(matches!(error, FileError::Missing { .. }));
        assert!(error.to_string().contains("none"));
        assert!(matches!(read_pem(dir.path()), Err(FileError::Io { .. })));
    }
}
