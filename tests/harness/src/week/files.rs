//! The files of the three hosts, as `mesh setup --dir` arranges them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use tempfile::{NamedTempFile, TempDir};

use super::{FIRST, Password, name, site_name};
use crate::Result;

/// A temporary directory with one directory for each proxy.
#[derive(Debug)]
pub struct Files(TempDir);

impl Files {
    /// Creates the empty directory.
    pub fn new() -> Result<Self> {
        Ok(Self(
            tempfile::Builder::new().prefix("mesh-week-").tempdir()?,
        ))
    }

    /// The operator's working directory.
    pub fn root(&self) -> &Path {
        self.0.path()
    }

    /// The directory with all files of a proxy.
    pub fn host(&self, proxy: usize) -> PathBuf {
        self.root().join(name(proxy))
    }

    /// The main config file.
    pub fn config(&self, proxy: usize) -> PathBuf {
        self.host(proxy).join(name(proxy) + ".toml")
    }

    /// The directory with grants, sites and passwords. A follower has none.
    pub fn shared(&self, proxy: usize) -> PathBuf {
        self.host(proxy).join("shared")
    }

    /// The state directory, which has the deny list in `denials.json`.
    pub fn state(&self, proxy: usize) -> PathBuf {
        self.host(proxy).join("state").join(name(proxy))
    }

    /// A file of a site at the first proxy.
    pub fn site(&self, site: usize, extension: &str) -> PathBuf {
        self.shared(FIRST)
            .join(format!("site-{}.{extension}", site_name(site)))
    }

    /// Deletes the line of a password, as an editor does.
    pub fn remove_password(&self, password: Password) -> Result {
        let (file, end) = (
            self.site(password.site, "tokens"),
            format!("-p{}:", password.person),
        );
        let text = fs::read_to_string(&file)?;
        write(
            &file,
            String::from_iter(text.split_inclusive('\n').filter(|it| !it.contains(&end))),
        )
    }
}

/// Replaces a file atomically, and creates its directory. Only its owner can read it.
pub fn write(file: &Path, content: impl AsRef<[u8]>) -> Result {
    let directory = file.with_file_name("");
    fs::create_dir_all(&directory)?;
    let new = NamedTempFile::new_in(directory)?;
    fs::write(&new, content)?;
    new.persist(file)?;
    Ok(())
}

/// The contents of files, by their paths below a directory.
pub type Tree = BTreeMap<PathBuf, Vec<u8>>;

/// Reads all files below a directory, except the hidden ones and sockets.
pub fn read_tree(directory: &Path) -> Result<Tree> {
    let mut tree = Tree::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        if name.to_string_lossy().starts_with('.') {
            continue;
        }
        if entry.file_type()?.is_dir() {
            tree.extend(
                read_tree(&entry.path())?
                    .into_iter()
                    .map(|(path, bytes)| (name.join(path), bytes)),
            );
        } else if entry.file_type()?.is_file() {
            tree.insert(name, fs::read(entry.path())?);
        }
    }
    Ok(tree)
}

/// Makes the files below a directory equal to `tree`.
pub fn write_tree(directory: &Path, tree: &Tree) -> Result {
    let mut old = read_tree(directory)?;
    for (path, bytes) in tree {
        if old.remove(path).as_ref() != Some(bytes) {
            write(&directory.join(path), bytes)?;
        }
    }
    Ok(old
        .keys()
        .try_for_each(|path| fs::remove_file(directory.join(path)))?)
}
