//! Translates the kernel's requests into the operations of [`FileSystem`], and holds the open files.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::asynchronous::{
    AsyncFilesystem, AttrResponse, DirEntList, DirEntListBuilder, EntryResponse, OpenResponse,
    ReadResponse, RequestContext, Result, StatfsResponse, WriteData,
};
use fuser::{
    AccessFlags, Errno, FileHandle, FileType, FopenFlags, Forget, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, Mode, OpenAccMode, OpenFlags, Owner, RenameFlags, SecurityContext,
    SetAttr, TimeOrNow, WriteFlags,
};
use mesh_sftp::exact_text;
use nix::libc;
use nix::unistd::{Gid, Uid};
use parking_lot::Mutex;
use russh_sftp::protocol::{self as sftp, Packet};

use super::attributes::Attributes;
use super::client::{RemoteFile, with_mode};
use super::file_system::FileSystem;
use super::inodes::DirectoryEntries;
use super::open_file::OpenFile;

/// The time for which the kernel caches names and attributes, in addition to the file system's own cache.
const KERNEL_CACHE_DURATION: Duration = Duration::from_millis(500);

/// The most bytes in one read or write of the kernel.
const REQUEST_BYTES_MAX: u32 = 1 << 20;

/// The number in the entries of a directory. They have no inode before a lookup, and programs skip the number 0.
const UNKNOWN_INODE: INodeNo = INodeNo(0xffff_ffff);

pub(super) struct FuseVolume {
    system: FileSystem,
    /// The owner that all files appear to have.
    owner: (Uid, Gid),
    files: Mutex<HashMap<FileHandle, Arc<OpenFile>>>,
    directories: Mutex<HashMap<FileHandle, OpenDirectory>>,
    last_handle: AtomicU64,
}

enum OpenDirectory {
    Unread(Option<RemoteFile>),
    Listed(DirectoryEntries),
}

impl FuseVolume {
    pub(super) fn new(system: FileSystem, owner: (Uid, Gid)) -> Self {
        Self {
            system,
            owner,
            files: Mutex::default(),
            directories: Mutex::default(),
            last_handle: AtomicU64::new(0),
        }
    }

    fn entry(&self, ino: INodeNo, attributes: &Attributes) -> EntryResponse {
        // fuser sends the node's number as the inode number too, so `stat` must request the attributes again. The
        // file system's own cache answers that.
        let duration = if attributes.file_number().is_some() {
            Duration::ZERO
        } else {
            KERNEL_CACHE_DURATION
        };
        let attributes = attributes.for_kernel(ino, self.owner);
        EntryResponse::new(duration, KERNEL_CACHE_DURATION, attributes, Generation(0))
    }

    async fn find(&self, parent: INodeNo, name: &str) -> Result<EntryResponse> {
        let (ino, attributes) = self.system.look_up(parent, name).await?;
        Ok(self.entry(ino, &attributes))
    }

    async fn describe(&self, ino: INodeNo) -> Result<AttrResponse> {
        let attributes = self.system.attributes(ino).await?;
        // The kernel does not know that a change through another hard link affects this node.
        let duration = if attributes.links > 1 {
            Duration::ZERO
        } else {
            KERNEL_CACHE_DURATION
        };
        let number = attributes.file_number().unwrap_or(ino);
        let attributes = attributes.for_kernel(number, self.owner);
        Ok(AttrResponse::new(duration, attributes))
    }

    fn next_handle(&self) -> FileHandle {
        FileHandle(self.last_handle.fetch_add(1, Ordering::Relaxed))
    }

    fn add_file(&self, file: OpenFile) -> OpenResponse {
        let handle = self.next_handle();
        self.files.lock().insert(handle, Arc::new(file));
        // Without `FOPEN_KEEP_CACHE`, the kernel drops the pages of an earlier version.
        OpenResponse::new(handle, FopenFlags::empty())
    }

    fn file(&self, handle: FileHandle) -> Result<Arc<OpenFile>> {
        self.files.lock().get(&handle).cloned().ok_or(Errno::EBADF)
    }
}

impl AsyncFilesystem for FuseVolume {
    async fn init(&self, config: &mut KernelConfig) -> io::Result<()> {
        let wanted = InitFlags::FUSE_ATOMIC_O_TRUNC
            | InitFlags::FUSE_AUTO_INVAL_DATA
            | InitFlags::FUSE_PARALLEL_DIROPS;
        config
            .add_capabilities(wanted & config.capabilities())
            .ok()
            .and(config.set_max_write(REQUEST_BYTES_MAX).ok())
            .map(drop)
            .ok_or_else(|| io::Error::other("the kernel rejects the settings of FUSE"))
    }

    async fn lookup(
        &self,
        context: &RequestContext,
        parent: INodeNo,
        name: &OsStr,
    ) -> Result<EntryResponse> {
        let found = self.find(parent, text(name)?).await;
        if found.is_err() {
            self.system.end_retry(context.pid());
        }
        found
    }

    async fn forget(&self, forgets: &[Forget]) {
        let mut inodes = self.system.inodes.lock();
        for forget in forgets {
            inodes.forget(forget.ino(), forget.nlookup());
        }
    }

    async fn getattr(
        &self,
        _: &RequestContext,
        ino: INodeNo,
        _: Option<FileHandle>,
    ) -> Result<AttrResponse> {
        self.describe(ino).await
    }

    async fn setattr(
        &self,
        _: &RequestContext,
        ino: INodeNo,
        changes: SetAttr,
        handle: Option<FileHandle>,
        _: bool,
    ) -> Result<AttrResponse> {
        let mut new = with_mode(changes.mode.map(|mode| mode.bits().into()));
        new.size = changes.size;
        // A change of the size sets the time by the agent's clock.
        if changes.size.is_none() {
            // SFTP sets both times or none.
            (new.atime, new.mtime) = match (changes.atime.map(seconds), changes.mtime.map(seconds))
            {
                (Some(accessed), None) => {
                    let old = self.system.attributes(ino).await?;
                    (Some(accessed), Some(old.modified))
                }
                (None, Some(modified)) => (Some(seconds(TimeOrNow::Now)), Some(modified)),
                both => both,
            };
        }
        if new.permissions.is_some() || new.size.is_some() || new.mtime.is_some() {
            let file = handle.and_then(|handle| Some(self.file(handle).ok()?.remote.clone()));
            self.system.set_attributes(ino, file, new).await?;
        }
        self.describe(ino).await
    }

    async fn access(&self, _: &RequestContext, ino: INodeNo, mask: AccessFlags) -> Result<()> {
        if mask.contains(AccessFlags::X_OK) {
            let file = self.system.attributes(ino).await?;
            if file.kind == FileType::RegularFile && file.permissions & 0o111 == 0 {
                return Err(Errno::EACCES);
            }
        }
        Ok(())
    }

    async fn readlink(&self, _: &RequestContext, ino: INodeNo) -> Result<PathBuf> {
        self.system.link_target(ino).await
    }

    async fn mknod(
        &self,
        _: &RequestContext,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        _: Mode,
        _: u32,
        _: Owner,
        _: &[SecurityContext<'_>],
    ) -> Result<EntryResponse> {
        if kind != FileType::RegularFile {
            return Err(Errno::EPERM);
        }
        let flags = sftp::OpenFlags::WRITE | sftp::OpenFlags::EXCLUDE;
        let creation = self
            .system
            .create(parent, text(name)?, flags, mode.bits().into());
        let (ino, attributes, _) = creation.await?;
        Ok(self.entry(ino, &attributes))
    }

    async fn mkdir(
        &self,
        _: &RequestContext,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
    ) -> Result<EntryResponse> {
        let name = text(name)?;
        let attrs = with_mode(Some(mode.bits().into()));
        let request = |id, path| Packet::MkDir(sftp::MkDir { id, path, attrs });
        self.system
            .change_entry(parent, name, Errno::EEXIST, request)
            .await?;
        self.find(parent, name).await
    }

    async fn symlink(
        &self,
        _: &RequestContext,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
    ) -> Result<EntryResponse> {
        let name = text(name)?;
        let target = text(target.as_os_str())?.to_owned();
        // In the order of OpenSSH, which reverses that of the specification.
        let request = |id, path| {
            Packet::Symlink(sftp::Symlink {
                id,
                linkpath: target,
                targetpath: path,
            })
        };
        self.system
            .change_entry(parent, name, Errno::EEXIST, request)
            .await?;
        self.find(parent, name).await
    }

    async fn link(
        &self,
        _: &RequestContext,
        ino: INodeNo,
        parent: INodeNo,
        name: &OsStr,
    ) -> Result<EntryResponse> {
        let name = text(name)?;
        self.system.link(ino, parent, name).await?;
        self.find(parent, name).await
    }

    async fn unlink(&self, _: &RequestContext, parent: INodeNo, name: &OsStr) -> Result<()> {
        let request = |id, filename| Packet::Remove(sftp::Remove { id, filename });
        self.system
            .change_entry(parent, text(name)?, Errno::EPERM, request)
            .await
    }

    async fn rmdir(&self, _: &RequestContext, parent: INodeNo, name: &OsStr) -> Result<()> {
        let request = |id, path| Packet::RmDir(sftp::RmDir { id, path });
        self.system
            .change_entry(parent, text(name)?, Errno::ENOTEMPTY, request)
            .await
    }

    async fn rename(
        &self,
        _: &RequestContext,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
    ) -> Result<()> {
        if !flags.is_empty() {
            return Err(Errno::EINVAL);
        }
        let old = (parent, text(name)?);
        let new = (new_parent, text(new_name)?);
        self.system.rename(old, new).await
    }

    async fn create(
        &self,
        context: &RequestContext,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        flags: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
    ) -> Result<(EntryResponse, OpenResponse)> {
        self.system.end_retry(context.pid());
        let creation =
            self.system
                .create(parent, text(name)?, sftp_flags(flags), mode.bits().into());
        let (ino, attributes, file) = creation.await?;
        Ok((self.entry(ino, &attributes), self.add_file(file)))
    }

    async fn open(
        &self,
        context: &RequestContext,
        ino: INodeNo,
        flags: OpenFlags,
        _: bool,
    ) -> Result<OpenResponse> {
        let opening = self.system.open(ino, sftp_flags(flags), context.pid());
        Ok(self.add_file(opening.await?))
    }

    async fn read(
        &self,
        _: &RequestContext,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
    ) -> Result<ReadResponse> {
        let (size, changes) = {
            let inodes = self.system.inodes.lock();
            let size = inodes.last_attributes(ino).map_or(0, |file| file.size);
            (size, inodes.changes(ino))
        };
        let file = self.file(handle)?;
        let data = file.read(offset, length, size, changes).await?;
        Ok(ReadResponse::new(data))
    }

    async fn write(
        &self,
        _: &RequestContext,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: WriteData,
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
    ) -> Result<u32> {
        let mut file = self.file(handle)?;
        // The kernel writes mapped pages through any open file, and a program can remove `O_APPEND`.
        if file.remote.appends && flags.0 & libc::O_APPEND == 0 {
            file = Arc::new(self.system.reopen_to_overwrite(ino).await?);
        }
        let result = file.write(offset, &data).await;
        self.system.inodes.lock().record_change(ino);
        result.map(|()| data.len() as u32)
    }

    /// Succeeds, because some kernels write mapped pages at `close` only if this is supported.
    async fn flush(
        &self,
        _: &RequestContext,
        _: INodeNo,
        _: FileHandle,
        _: LockOwner,
    ) -> Result<()> {
        Ok(())
    }

    async fn fsync(
        &self,
        _: &RequestContext,
        _: INodeNo,
        handle: FileHandle,
        _: bool,
    ) -> Result<()> {
        let response = self.file(handle)?.remote.sync();
        response.done(Errno::EIO).await
    }

    async fn release(
        &self,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
    ) -> Result<()> {
        self.files.lock().remove(&handle);
        Ok(())
    }

    async fn opendir(
        &self,
        _: &RequestContext,
        ino: INodeNo,
        _: OpenFlags,
    ) -> Result<OpenResponse> {
        let directory = OpenDirectory::Unread(self.system.open_directory(ino).await?);
        let handle = self.next_handle();
        self.directories.lock().insert(handle, directory);
        Ok(OpenResponse::new(handle, FopenFlags::empty()))
    }

    async fn readdir(
        &self,
        _: &RequestContext,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut list: DirEntListBuilder,
    ) -> Result<DirEntList> {
        let directory = self.directories.lock().remove(&handle);
        let entries = match directory {
            Some(OpenDirectory::Listed(entries)) if offset > 0 => entries,
            Some(OpenDirectory::Unread(opened)) => self.system.list(ino, opened).await?,
            Some(OpenDirectory::Listed(_)) | None => self.system.list(ino, None).await?,
        };
        let rest = usize::try_from(offset)
            .ok()
            .and_then(|offset| entries.get(offset..));
        for (index, (name, kind)) in rest.unwrap_or_default().iter().enumerate() {
            let next = offset + index as u64 + 1;
            if list.add(next, name, UNKNOWN_INODE, *kind).is_err() {
                break;
            }
        }
        self.directories
            .lock()
            .insert(handle, OpenDirectory::Listed(entries));
        Ok(list.build())
    }

    async fn releasedir(&self, _: INodeNo, handle: FileHandle, _: OpenFlags) -> Result<()> {
        self.directories.lock().remove(&handle);
        Ok(())
    }

    async fn statfs(&self, _: &RequestContext, _: INodeNo) -> Result<StatfsResponse> {
        let usage = self.system.client.usage().await?;
        let narrow = |value: u64| u32::try_from(value).map_err(|_| Errno::EIO);
        let mut response = StatfsResponse::default();
        response.blocks = usage.blocks;
        response.bfree = usage.blocks_free;
        response.bavail = usage.blocks_avail;
        response.files = usage.inodes;
        response.ffree = usage.inodes_free;
        response.bsize = narrow(usage.block_size)?;
        response.frsize = narrow(usage.fragment_size)?;
        response.namelen = narrow(usage.name_max)?;
        Ok(response)
    }
}

fn text(name: &OsStr) -> Result<&str> {
    exact_text(name.as_ref()).map_err(|_| Errno::EACCES)
}

fn sftp_flags(flags: OpenFlags) -> sftp::OpenFlags {
    let mut result = match flags.acc_mode() {
        OpenAccMode::O_RDONLY => sftp::OpenFlags::READ,
        OpenAccMode::O_WRONLY => sftp::OpenFlags::WRITE,
        OpenAccMode::O_RDWR => sftp::OpenFlags::READ | sftp::OpenFlags::WRITE,
    };
    result.set(sftp::OpenFlags::APPEND, flags.0 & libc::O_APPEND != 0);
    result.set(sftp::OpenFlags::TRUNCATE, flags.0 & libc::O_TRUNC != 0);
    result.set(sftp::OpenFlags::EXCLUDE, flags.0 & libc::O_EXCL != 0);
    result
}

/// Returns the seconds since 1970, limited to what SFTP can express.
fn seconds(time: TimeOrNow) -> u32 {
    #[expect(
        clippy::disallowed_methods,
        reason = "SFTP cannot request the agent's time"
    )]
    let time = match time {
        TimeOrNow::SpecificTime(time) => time,
        TimeOrNow::Now => SystemTime::now(),
    };
    let seconds = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u32::try_from(seconds.as_secs()).unwrap_or(u32::MAX)
}
