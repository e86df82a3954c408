//! Unix has no such service manager.

use std::io;
use std::path::Path;

use super::{Definition, Started};

pub(super) fn may_install() -> bool {
    false
}

pub(super) fn names() -> io::Result<Vec<String>> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn command_line(_: &str) -> io::Result<Option<String>> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn install(_: &Definition) -> io::Result<Vec<String>> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn start(_: &str) -> io::Result<Started> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn stop(_: &str) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn delete(_: &str) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn delete_at_boot(_: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
