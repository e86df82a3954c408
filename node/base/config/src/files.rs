//! When the config files are read, and from where: the disk, staged files, or an earlier load.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_files::read::ReadError;
use mesh_files::text::decode_pem;

use super::include::{self, Listing};
use super::input::{self, Unreadable};

/// The key `reload_on`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReloadTrigger {
    /// A change of a file, or SIGHUP.
    #[default]
    Change,
    /// Only SIGHUP.
    Signal,
}

/// The texts of the file of `--config` and of those that it includes.
#[derive(Clone, Default)]
pub struct ConfigTexts(pub(super) Arc<BTreeMap<PathBuf, Arc<str>>>);

impl ConfigTexts {
    /// Returns the names of the files that an `include` of this directory reads.
    fn names_in(&self, directory: &Path) -> impl Iterator<Item = &OsStr> {
        let files = self
            .keys()
            .filter(move |file| file.parent() == Some(directory));
        files
            .filter_map(|file| file.file_name())
            .filter(|name| include::is_included_name(name))
    }
}

impl Deref for ConfigTexts {
    type Target = BTreeMap<PathBuf, Arc<str>>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// Only the paths, because a text may contain a password.
impl fmt::Debug for ConfigTexts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.keys()).finish()
    }
}

/// The source of the config files. The files that they name are read from the disk, unless they are staged.
#[derive(Clone, Default)]
pub enum ConfigFiles {
    #[default]
    Disk,
    /// The disk of another host than the node's, which lacks some of the files that the config names.
    OtherHost,
    /// The disk, as though it had these files. Their paths are resolved.
    Staged(ConfigTexts),
    /// Those of an earlier load.
    Previous(ConfigTexts),
}

impl ConfigFiles {
    /// Reads `file`, to use it as though it were at `place`.
    ///
    /// # Errors
    /// [`Unreadable`].
    pub fn staged(file: &Path, place: &Path) -> Result<Self, Unreadable> {
        let text = Self::Disk.read(file)?;
        Ok(Self::of_texts([(place, &*text)]))
    }

    /// Stages these texts. Of two for one place, the later one counts.
    pub fn of_texts<'a>(files: impl IntoIterator<Item = (&'a Path, &'a str)>) -> Self {
        let mut texts = BTreeMap::new();
        for (place, text) in files {
            texts.insert(resolved(place), text.into());
        }
        Self::Staged(ConfigTexts(Arc::new(texts)))
    }

    /// Whether a named file that is missing is left unchecked, and is no error.
    pub(super) fn may_be_missing(&self) -> bool {
        matches!(self, Self::OtherHost)
    }

    pub(super) fn staged_text(&self, path: &Path) -> Option<&Arc<str>> {
        match self {
            Self::Staged(texts) => texts.get(&resolved(path)),
            Self::Disk | Self::OtherHost | Self::Previous(_) => None,
        }
    }

    /// As [`input::read_text`].
    pub(super) fn read_text(&self, path: &Path, bytes_max: u64) -> Result<String, Unreadable> {
        match self.staged_text(path) {
            Some(text) if text.len() as u64 > bytes_max => {
                Err(ReadError::TooLarge(bytes_max).into())
            }
            Some(text) => Ok(text.to_string()),
            None => input::read_text(path, bytes_max),
        }
    }

    /// As [`input::read_pem`].
    pub(super) fn read_pem(&self, path: &Path, bytes_max: u64) -> Result<Vec<u8>, Unreadable> {
        if self.staged_text(path).is_none() {
            return input::read_pem(path, bytes_max);
        }
        Ok(decode_pem(self.read_text(path, bytes_max)?.as_bytes())?)
    }

    pub(super) fn read(&self, path: &Path) -> Result<Arc<str>, Unreadable> {
        let text = match self {
            Self::Disk | Self::OtherHost | Self::Staged(_) => self.staged_text(path),
            Self::Previous(texts) => texts.get(path),
        };
        match text {
            Some(text) => Ok(text.clone()),
            None => input::read_config(path).map(Arc::from),
        }
    }

    /// As [`include::files`].
    pub(super) fn included(&self, path: &Path) -> Result<Listing, (String, &'static str)> {
        match self {
            Self::Disk | Self::OtherHost => include::files(path),
            Self::Staged(_) if self.staged_text(path).is_some() => {
                Ok(Listing::of(vec![path.to_owned()]))
            }
            Self::Staged(texts) => {
                let staged =
                    Vec::from_iter(texts.names_in(&resolved(path)).map(|name| path.join(name)));
                // Installing a file creates its directory.
                let mut files = if !staged.is_empty() && !path.exists() {
                    Listing::default()
                } else {
                    include::files(path)?
                };
                files.included.extend(staged);
                files.included.sort();
                files.included.dedup();
                Ok(files)
            }
            Self::Previous(texts) if texts.contains_key(path) => {
                Ok(Listing::of(vec![path.to_owned()]))
            }
            Self::Previous(texts) => Ok(Listing::of(
                texts.names_in(path).map(|name| path.join(name)).collect(),
            )),
        }
    }
}

/// Whether two paths lead to the same file, which need not exist.
pub fn is_same_place(a: &Path, b: &Path) -> bool {
    resolved(a) == resolved(b)
}

/// Resolves the links in the part of `path` that exists.
pub(super) fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |part: &Path| {
        Some(
            mesh_os::fs::canonicalize(part)
                .ok()?
                .join(path.strip_prefix(part).ok()?),
        )
    };
    path.ancestors().find_map(resolve).unwrap_or(path.clone())
}
