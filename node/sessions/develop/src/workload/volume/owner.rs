//! Gives a file the owner of the one that it replaces, and other new entries that of their directory. Those of root
//! would be useless to an application with another user.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use cap_std::fs::{Dir, Metadata, MetadataExt as _};
use mesh_sftp::SftpError;
use nix::fcntl::AtFlags;
use nix::unistd::fchownat;

use super::effect::Effect;

/// The most paths whose last owner is kept.
const VACATED_MAX: usize = 64;

/// The most new files that are remembered.
const CREATED_MAX: usize = 4096;

/// A user and a group.
type Owner = (u32, u32);

#[derive(Default)]
pub(super) struct Owners {
    /// The files that were last removed or renamed, the latest first. Editors and git do so before they replace one.
    vacated: VecDeque<(PathBuf, Owner)>,
    /// The inodes of the session's new files, the latest first. A rename changes the owner of no other file.
    created: VecDeque<u64>,
}

impl Owners {
    /// Calls `execute`, which has `effect` if it succeeds.
    pub(super) fn apply<T>(
        &mut self,
        root: &Dir,
        effect: &Effect,
        execute: impl FnOnce() -> Result<T, SftpError>,
    ) -> Result<T, SftpError> {
        match effect {
            Effect::CreateFile(path) | Effect::CreateOther(path)
                if root.symlink_metadata(path).is_err() =>
            {
                let response = execute()?;
                let is_file = matches!(effect, Effect::CreateFile(_));
                set_owner(root, path, self.last_owner(path).filter(|_| is_file));
                if let Some(inode) = inode(root, path).filter(|_| is_file) {
                    self.created.push_front(inode);
                    self.created.truncate(CREATED_MAX);
                }
                Ok(response)
            }
            Effect::Remove(path) => {
                let own = file_owner(root, path);
                execute().inspect(|_| self.vacate(path, own))
            }
            Effect::Rename(old, new) => {
                let own = file_owner(root, old);
                let replaced = file_owner(root, new).or_else(|| self.last_owner(new));
                let is_new = inode(root, old).is_some_and(|inode| self.created.contains(&inode));
                let is_changed = is_new && own.is_some() && replaced.is_some() && own != replaced;
                // Before the rename, so that the application never finds a file that it cannot open.
                if is_changed {
                    set_owner(root, old, replaced);
                }
                let result = execute();
                if result.is_ok() {
                    self.vacate(old, own);
                } else if is_changed {
                    set_owner(root, old, own);
                }
                result
            }
            Effect::Examine(_)
            | Effect::Use(_)
            | Effect::CreateFile(_)
            | Effect::CreateOther(_)
            | Effect::HardLink(..) => execute(),
        }
    }

    fn last_owner(&self, path: &Path) -> Option<Owner> {
        let (_, owner) = self.vacated.iter().find(|(vacated, _)| vacated == path)?;
        Some(*owner)
    }

    fn vacate(&mut self, path: &Path, owner: Option<Owner>) {
        if let Some(owner) = owner {
            self.vacated.push_front((path.into(), owner));
            self.vacated.truncate(VACATED_MAX);
        }
    }
}

/// Returns `None` unless `path` is a regular file.
fn file_owner(root: &Dir, path: &Path) -> Option<Owner> {
    let file = root.symlink_metadata(path).ok().filter(Metadata::is_file)?;
    Some((file.uid(), file.gid()))
}

fn inode(root: &Dir, path: &Path) -> Option<u64> {
    Some(root.symlink_metadata(path).ok()?.ino())
}

/// Without `owner`, the entry gets that of its directory.
fn set_owner(root: &Dir, path: &Path, owner: Option<Owner>) {
    let attempt = || -> io::Result<()> {
        let (parent, name) =
            (path.parent().zip(path.file_name())).ok_or(io::ErrorKind::InvalidInput)?;
        // cap-std resolves all but one plain name.
        let directory = root.open_dir(Path::new(".").join(parent))?;
        let inherited = directory.dir_metadata()?;
        let (user, group) = owner.unwrap_or((inherited.uid(), inherited.gid()));
        let (user, group) = (Some(user.into()), Some(group.into()));
        Ok(fchownat(
            &directory,
            name,
            user,
            group,
            AtFlags::AT_SYMLINK_NOFOLLOW,
        )?)
    };
    // Fails on file systems without owners.
    let _ = attempt();
}
