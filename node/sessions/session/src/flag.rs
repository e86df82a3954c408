//! The lasting flag of an identity, which all its sessions on this machine use.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use certs::Credentials;
use mesh_config::input::read_bounded;
use mesh_files::atomic::{self, Durability, FileAccess};
use mesh_proto::intercept::Flag;
use mesh_quic::random::Random;

use super::control::fingerprint;
use super::undo_journal::state_directory;

/// The size limit of the file of a flag.
const FILE_BYTES_MAX: u64 = 1024;

/// Returns the stored flag, or stores the first one. The caller holds [`crate::undo_journal::lock_starts`].
pub fn load_or_create(credentials: &Credentials) -> Result<Flag> {
    let path = directory()?.join(fingerprint(credentials));
    if !path.exists() {
        return replace(credentials);
    }
    let user = &credentials.identity().name;
    read_bounded(&path, FILE_BYTES_MAX)
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .and_then(|text| text.trim().parse::<Flag>().ok())
        .filter(|flag| flag.user() == user)
        .with_context(|| {
            format!(
                "cannot read a flag of {user} from {}: run `mesh session flag --replace`",
                path.display()
            )
        })
}

/// Stores a new flag, and returns it. The caller holds [`crate::undo_journal::lock_starts`].
pub fn replace(credentials: &Credentials) -> Result<Flag> {
    let flag = Flag::new(&credentials.identity().name, Random::system().bytes());
    let directory = directory()?;
    let path = directory.join(fingerprint(credentials));
    let line = format!("{flag}\n");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory)
        .and_then(|()| {
            atomic::write(
                &path,
                line.as_bytes(),
                FileAccess::Private,
                Durability::Full,
            )
        })
        .with_context(|| {
            format!(
                "cannot write {} (XDG_STATE_HOME selects another place)",
                path.display()
            )
        })?;
    Ok(flag)
}

fn directory() -> Result<PathBuf> {
    Ok(state_directory()?.join("flags"))
}
