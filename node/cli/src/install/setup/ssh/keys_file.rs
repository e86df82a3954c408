//! Reads and replaces a file of authorized keys, with the rights of its account unless only root can change it.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use mesh_files::atomic::{self, Durability, FileAccess};
use mesh_files::read::FileKinds;
use mesh_os::account::{Account, is_controlled_by_root};
use mesh_os::fs;

const FILE_BYTES_MAX: u64 = 16 << 20;

pub(super) struct KeysFile {
    /// The target of a symbolic link, so that the link stays.
    pub(super) path: PathBuf,
    /// Empty if the file does not exist.
    pub(super) content: Vec<u8>,
    /// The account can only read the file, as below `/etc/ssh`.
    is_central: bool,
}

impl KeysFile {
    pub(super) fn read(account: &Account, path: &Path) -> Result<Self, String> {
        // sshd reads with these rights too.
        let read = account.with_rights(|| {
            if path.starts_with(&account.home) && !account.home.try_exists()? {
                return Err(io::Error::other("the home directory does not exist"));
            }
            let target = match fs::canonicalize(path) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                Err(_) if path.is_symlink() => return Err(io::Error::other("it is a broken link")),
                Err(_) => path.to_owned(),
                Ok(target) => target,
            };
            Ok(Self {
                content: content(&target)?,
                // A home that belongs to root may also be that of other accounts, or of root itself.
                is_central: account.uid != 0
                    && !is_in_shared_home(account, path)
                    && is_controlled_by_root(path),
                path: target,
            })
        });
        read.map_err(|error| {
            format!(
                "cannot read {} as {}: {error}",
                path.display(),
                account.name
            )
        })
    }

    /// After an error or a crash, the file has its previous or its new content.
    pub(super) fn write(&self, account: &Account, new: &[u8]) -> io::Result<()> {
        let directory = self.path.parent().unwrap_or(&self.path);
        if self.is_central {
            std::fs::create_dir_all(directory)?;
            return self.replace(directory, new, FileAccess::Mode(0o644));
        }
        account.with_rights(|| {
            fs::create_private_dir_all(directory)?;
            self.replace(directory, new, FileAccess::Private)
        })
    }

    fn replace(&self, directory: &Path, new: &[u8], if_missing: FileAccess<'_>) -> io::Result<()> {
        let lock = fs::try_lock(directory)?;
        if lock.is_none() || content(&self.path)? != self.content {
            return Err(io::Error::other(
                "another program is changing it, or two accounts share it",
            ));
        }
        let old = self.path.metadata().ok();
        if old.as_ref().is_some_and(|old| !fs::is_own(old)) {
            return Err(io::Error::other("it belongs to another account"));
        }
        let access = old.as_ref().map_or(if_missing, FileAccess::Like);
        atomic::write(&self.path, new, access, Durability::Full)
    }
}

fn is_in_shared_home(account: &Account, path: &Path) -> bool {
    path.starts_with(&account.home) && path.iter().all(|part| part != account.name.as_str())
}

fn content(path: &Path) -> io::Result<Vec<u8>> {
    match mesh_files::read::read_file(path, FILE_BYTES_MAX, FileKinds::Regular)
        .map_err(io::Error::from)
    {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}
