//! Protects the [`MountPoints`] of a pod's volume. The worker has the bare volume, in which they are ordinary entries, and
//! Linux detaches the mounts of other containers when such an entry is removed. Entries are compared by their inodes,
//! because links give them further paths.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::bail;
use cap_std::fs::{Dir, MetadataExt as _};
use mesh_sftp::SftpError;

use super::effect::Effect;
use crate::kubernetes::MountPoints;

/// A device and an inode number.
type FileId = (u64, u64);

#[derive(Default)]
pub(super) struct MountGuard {
    covered: BTreeSet<FileId>,
    /// With the directories and links that lead to them.
    fixed: BTreeSet<FileId>,
}

impl MountGuard {
    pub(super) fn new(volume: &Dir, points: &MountPoints, write: bool) -> anyhow::Result<Self> {
        let mut guard = Self::default();
        for path in points.fixed.iter().flat_map(|point| point.ancestors()) {
            // The worker cannot change an entry that it cannot examine.
            let Some(id) = file_id(volume, path) else {
                continue;
            };
            guard.fixed.insert(id);
            match volume.canonicalize(path) {
                Ok(real) => {
                    guard.fixed.extend(ids_along(volume, &real));
                    if points.covered.contains(path) {
                        guard.covered.extend(file_id(volume, &real));
                    }
                }
                Err(error) if write => bail!(
                    "the pod has a mount behind {path:?}, which cannot be resolved ({error}): leave out --write, or make that link relative"
                ),
                Err(_) => {}
            }
        }
        Ok(guard)
    }

    pub(super) fn check(&self, root: &Dir, effect: &Effect) -> Result<(), SftpError> {
        let is_taken = |path: &Path| -> io::Result<bool> {
            // Without a final slash, which would follow a link.
            let entry = PathBuf::from_iter(path.components());
            let is_fixed = !self.fixed.is_empty()
                && file_id(root, &entry).is_some_and(|id| self.fixed.contains(&id));
            Ok(is_fixed || self.is_in_covered(root, path)?)
        };
        let is_denied = match effect {
            Effect::Examine(path) | Effect::CreateOther(path) => self.is_in_covered(root, path)?,
            // A link without a target must not create one.
            Effect::CreateFile(path) if file_id(root, path).is_some() => {
                self.is_covered(root, path)?
            }
            Effect::CreateFile(path) => self.is_in_covered(root, path)?,
            Effect::Use(path) => self
                .is_covered(root, path)
                .or_else(|_| self.is_in_covered(root, path))?,
            Effect::Remove(path) => is_taken(path)?,
            Effect::Rename(old, new) | Effect::HardLink(old, new) => {
                is_taken(old)? || is_taken(new)?
            }
        };
        if is_denied {
            return Err(SftpError::DENIED);
        }
        Ok(())
    }

    /// Returns whether `path` leads to a covered entry, or below one.
    fn is_covered(&self, root: &Dir, path: &Path) -> io::Result<bool> {
        if self.covered.is_empty() {
            return Ok(false);
        }
        let real = root.canonicalize(Path::new(".").join(path))?;
        Ok(ids_along(root, &real).any(|id| self.covered.contains(&id)))
    }

    fn is_in_covered(&self, root: &Dir, path: &Path) -> io::Result<bool> {
        self.is_covered(root, path.parent().unwrap_or(path))
    }
}

fn file_id(root: &Dir, path: &Path) -> Option<FileId> {
    let entry = root.symlink_metadata(path).ok()?;
    Some((entry.dev(), entry.ino()))
}

fn ids_along(root: &Dir, path: &Path) -> impl Iterator<Item = FileId> {
    path.ancestors().filter_map(move |path| file_id(root, path))
}
