//! Windows has no such accounts.

use std::fs::Metadata;
use std::io::{self, ErrorKind};

use super::Account;

pub(super) fn find(_name: &str) -> io::Result<Option<Account>> {
    Err(ErrorKind::Unsupported.into())
}

pub(super) fn with_rights<T>(_: &Account, _: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    Err(ErrorKind::Unsupported.into())
}

pub(super) fn is_exclusive(_metadata: &Metadata, _uid: u32) -> bool {
    false
}
