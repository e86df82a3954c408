//! Errors of stores.

use std::path::{Path, PathBuf};

use super::Revision;

/// An operation on a store failed. The store is unchanged, except where a variant documents otherwise.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store does not answer, or cannot be read or written at the moment. Retry later.
    #[error("the store cannot be reached: {what}{}", if *.maybe_done { "; the change may have been made" } else { "" })]
    Unreachable {
        /// The store and the cause.
        what: String,
        /// Whether the change may have been made, or may still be made.
        maybe_done: bool,
    },
    /// The revision of the key is not the expected one, because another client has changed it.
    #[error("{}", conflict(*.current))]
    Conflict {
        /// The current revision of the key; [`Revision::NONE`] if it does not exist.
        current: Revision,
    },
    /// The store no longer has all changes since that revision, or was reset. List again.
    #[error("the store no longer has all changes since that revision; list again")]
    Compacted,
    /// The data of the store is damaged.
    #[error("the store {path} is damaged: {what}; it was not modified: \
        restore it from a backup, or move it away to begin with an empty one", path = .path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is damaged.
        what: String,
    },
    /// The file is not a store of this program, or one of a later version.
    #[error("{path} is not a store of this program: {what}; it was not modified: choose another path", path = .path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// What the file appears to be.
        what: String,
    },
    /// Another process uses the file.
    #[error("the store {path} is in use by another process: give each proxy a file of its own, or use etcd", path = .path.display())]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// The store denied access: the password is wrong, or a permission is missing.
    #[error("the store denied access: {what}; check its user, password and permissions")]
    Denied {
        /// The message of the store.
        what: String,
    },
    /// An object exceeds a limit of the store.
    #[error("{what} of {size} {unit} is over the limit of {max}")]
    TooLarge {
        /// The object.
        what: &'static str,
        /// The unit of `size` and `max`.
        unit: &'static str,
        /// The actual size.
        size: usize,
        /// The maximum size.
        max: usize,
    },
    /// The key is empty or contains control characters.
    #[error("{key:?} is not a valid key: write at least one character, and no control characters")]
    BadKey {
        /// The key, truncated.
        key: String,
    },
    /// A certificate or key for the connection to the store cannot be used.
    #[error("{path}: {what}; check store.url", path = .path.display())]
    Credentials {
        /// The file.
        path: PathBuf,
        /// Why it cannot be used.
        what: String,
    },
    /// This build does not support the engine.
    #[error("this build does not support etcd: build it with `--features etcd`, or use redb:PATH")]
    Unsupported,
}

fn conflict(current: Revision) -> String {
    if current == Revision::NONE {
        "the key does not exist".to_owned()
    } else {
        format!("the key was changed at revision {current}; read it again")
    }
}

impl StoreError {
    pub(crate) fn corrupt(path: &Path, what: impl Into<String>) -> Self {
        let (path, what) = (path.to_owned(), what.into());
        Self::Corrupt { path, what }
    }

    pub(crate) fn foreign(path: &Path, what: impl Into<String>) -> Self {
        let (path, what) = (path.to_owned(), what.into());
        Self::Foreign { path, what }
    }

    /// An `Unreachable` error after which the store is certainly unchanged.
    pub(crate) fn unreachable(what: impl Into<String>) -> Self {
        Self::Unreachable {
            what: what.into(),
            maybe_done: false,
        }
    }
}
