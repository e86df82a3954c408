//! The effects of requests on paths, for the rules that apply only in pods.

use std::path::PathBuf;

use mesh_sftp::{RENAME, relative};
use russh_sftp::extensions::{HARDLINK, HardlinkExtension};
use russh_sftp::protocol::{OpenFlags, Packet};

use super::files::arguments;

pub(super) enum Effect {
    /// Reads the attributes of an entry, or its target.
    Examine(PathBuf),
    /// Opens an entry, or sets its attributes.
    Use(PathBuf),
    /// Opens a file, and creates it if it is missing.
    CreateFile(PathBuf),
    /// Creates a directory or a symbolic link.
    CreateOther(PathBuf),
    Remove(PathBuf),
    /// From the first path to the second.
    Rename(PathBuf, PathBuf),
    HardLink(PathBuf, PathBuf),
}

impl Effect {
    /// Returns `None` if `request` has no valid path.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "no other request with a path is executed"
    )]
    pub(super) fn of(request: &Packet) -> Option<Self> {
        let path = |text: &str| relative(text).ok().map(PathBuf::from);
        let both = |data: &[u8]| {
            let HardlinkExtension { oldpath, newpath } = arguments(data).ok()?;
            path(&oldpath).zip(path(&newpath))
        };
        match request {
            Packet::Stat(stat) => path(&stat.path).map(Self::Examine),
            Packet::Lstat(stat) => path(&stat.path).map(Self::Examine),
            Packet::ReadLink(link) => path(&link.path).map(Self::Examine),
            Packet::Open(open) if open.pflags.contains(OpenFlags::CREATE) => {
                path(&open.filename).map(Self::CreateFile)
            }
            Packet::Open(open) => path(&open.filename).map(Self::Use),
            Packet::OpenDir(open) => path(&open.path).map(Self::Use),
            Packet::SetStat(new) => path(&new.path).map(Self::Use),
            Packet::MkDir(new) => path(&new.path).map(Self::CreateOther),
            // In the order of OpenSSH.
            Packet::Symlink(new) => path(&new.targetpath).map(Self::CreateOther),
            Packet::Remove(old) => path(&old.filename).map(Self::Remove),
            Packet::RmDir(old) => path(&old.path).map(Self::Remove),
            Packet::Extended(extended) if extended.request == RENAME => {
                both(&extended.data).map(|(old, new)| Self::Rename(old, new))
            }
            Packet::Extended(extended) if extended.request == HARDLINK => {
                both(&extended.data).map(|(old, new)| Self::HardLink(old, new))
            }
            _ => None,
        }
    }
}
