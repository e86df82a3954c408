//! The attributes of a volume's files, and how they distinguish the versions of a file.

use std::time::{Duration, UNIX_EPOCH};

use fuser::{FileAttr, FileType, INodeNo};
use mesh_sftp::{file_id, link_count};
use nix::libc;
use nix::unistd::{Gid, Uid};
use russh_sftp::protocol::FileAttributes;

/// The first inode number that is derived from a file's id. The nodes of a mount have lower ones.
const FILE_NUMBER_MIN: u64 = 1 << 42;

/// How many such numbers there are. They stay below 2^53, because JavaScript rounds larger ones. This is far from a
/// power of two, so that the high bits of an id, which name the device, still distinguish files.
const FILE_NUMBERS: u64 = 9_000_000_000_000_001;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Attributes {
    pub(super) kind: FileType,
    pub(super) permissions: u16,
    pub(super) size: u64,
    /// In seconds since 1970, like `modified`.
    pub(super) accessed: u32,
    pub(super) modified: u32,
    /// The number of hard links.
    pub(super) links: u32,
    /// Differs between files that exist at the same time. An agent need not report it.
    id: Option<u64>,
}

impl Attributes {
    /// Returns `None` if the file has no type.
    pub(super) fn new(remote: &FileAttributes) -> Option<Self> {
        let mode = remote.permissions?;
        let kind = match mode & libc::S_IFMT {
            libc::S_IFREG => FileType::RegularFile,
            libc::S_IFDIR => FileType::Directory,
            libc::S_IFLNK => FileType::Symlink,
            libc::S_IFIFO => FileType::NamedPipe,
            libc::S_IFSOCK => FileType::Socket,
            libc::S_IFCHR => FileType::CharDevice,
            libc::S_IFBLK => FileType::BlockDevice,
            _ => return None,
        };
        Some(Self {
            kind,
            permissions: (mode & 0o7777) as u16,
            size: remote.size.unwrap_or(0),
            accessed: remote.atime.unwrap_or(0),
            modified: remote.mtime.unwrap_or(0),
            links: link_count(remote),
            id: file_id(remote),
        })
    }

    /// Returns whether these attributes belong to the file that had the attributes `before` and `after` around the
    /// time at which they were read.
    ///
    /// Without ids, each attribute must lie between its two values, because the file may be growing.
    pub(super) fn is_same_file(&self, before: &Self, after: &Self) -> bool {
        if let (Some(id), Some(other)) = (self.id, before.id) {
            return id == other;
        }
        let is_between = |value: fn(&Self) -> u64| {
            let first = value(before);
            let last = value(after);
            (first.min(last)..=first.max(last)).contains(&value(self))
        };
        self.kind == before.kind
            && is_between(|file| file.size)
            && is_between(|file| file.modified.into())
            && is_between(|file| file.accessed.into())
            && is_between(|file| file.permissions.into())
    }

    /// Returns the inode number that programs see. Each hard link of a file has its own node, but all have this number.
    pub(super) fn file_number(&self) -> Option<INodeNo> {
        self.id
            .map(|id| INodeNo(FILE_NUMBER_MIN + id % FILE_NUMBERS))
    }

    pub(super) fn for_kernel(&self, ino: INodeNo, (uid, gid): (Uid, Gid)) -> FileAttr {
        let time = |seconds: u32| UNIX_EPOCH + Duration::from_secs(seconds.into());
        FileAttr {
            ino,
            size: self.size,
            blocks: self.size.div_ceil(4096) * 8,
            atime: time(self.accessed),
            mtime: time(self.modified),
            ctime: time(self.modified),
            crtime: time(self.modified),
            kind: self.kind,
            perm: self.permissions,
            nlink: self.links,
            uid: uid.as_raw(),
            gid: gid.as_raw(),
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_sftp::set_file_id;

    use super::*;

    fn file(size: u64, modified: u32, id: Option<u64>) -> Attributes {
        let mut remote = FileAttributes {
            size: Some(size),
            mtime: Some(modified),
            permissions: Some(libc::S_IFREG),
            ..FileAttributes::default()
        };
        if let Some(id) = id {
            set_file_id(&mut remote, id);
        }
        Attributes::new(&remote).unwrap()
    }

    #[test]
    fn ids_alone_distinguish_files() {
        let open = file(10, 1, Some(7));
        assert!(file(20, 2, Some(7)).is_same_file(&open, &open));
        assert!(!file(10, 1, Some(7 + (1 << 32))).is_same_file(&open, &open));
    }

    #[test]
    fn without_ids_a_growing_file_stays_the_same() {
        let before = file(10, 1, None);
        let after = file(30, 2, None);
        assert!(file(20, 2, None).is_same_file(&before, &after));
        assert!(!file(31, 2, None).is_same_file(&before, &after));
        assert!(!file(10, 2, None).is_same_file(&before, &before));
    }
}
