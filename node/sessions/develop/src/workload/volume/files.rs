//! Executes SFTP requests. All calls block. cap-std resolves each path beneath the volume's directory, so neither `..`,
//! nor a link, nor a race leads outside.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cap_std::fs::{Dir, Metadata, MetadataExt as _, OpenOptions, OpenOptionsExt as _};
use mesh_config::VolumeConfig;
use mesh_sftp::{
    HANDLES_MAX, RENAME, RawPacket, SftpError, encode, exact_text, relative, stays_inside,
};
use nix::fcntl::OFlag;
use russh_sftp::extensions::{
    FSYNC, FsyncExtension, HARDLINK, HardlinkExtension, STATVFS, Statvfs,
};
use russh_sftp::protocol::{
    Attrs, Data, ExtendedReply, File as Entry, FileAttributes, Handle, Name, OpenFlags, Packet,
    SftpHandle, StatusCode, Version,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::attributes::{self, describe};
use super::effect::Effect;
use super::listing::Listing;
use super::mount_guard::MountGuard;
use super::open_paths::OpenPaths;
use super::owner::Owners;

/// The most bytes of a file in one response. sshfs accepts packets of 128 KiB.
const READ_BYTES_MAX: usize = 64 << 10;

enum OpenFile {
    Regular(File),
    /// `None` between two listings.
    Directory(Option<Listing>),
}

/// The open files of one mount.
pub(super) struct VolumeFiles {
    config: VolumeConfig,
    /// Whether a directory is listed again after its end. SFTP has no request for `rewinddir`.
    rewinds: bool,
    open: BTreeMap<SftpHandle, (OpenFile, [OwnedSemaphorePermit; 2])>,
    paths: OpenPaths,
    /// The limits of the agent and of the user.
    permits: [Arc<Semaphore>; 2],
    last_handle: u64,
    /// Set if new entries inherit their owners.
    pub(super) owners: Option<Owners>,
    pub(super) mounts: MountGuard,
}

impl VolumeFiles {
    /// `first_handle` is random, so that a handle from before a restart names no other file.
    pub(super) fn new(
        config: VolumeConfig,
        rewinds: bool,
        permits: [Arc<Semaphore>; 2],
        first_handle: u64,
    ) -> Self {
        Self {
            config,
            rewinds,
            open: BTreeMap::new(),
            paths: OpenPaths::default(),
            permits,
            last_handle: first_handle,
            owners: None,
            mounts: MountGuard::default(),
        }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.config.path
    }

    pub(super) fn has_open_files(&self) -> bool {
        !self.open.is_empty()
    }

    pub(super) fn respond(&mut self, root: &Dir, request: &RawPacket) -> Bytes {
        let mut owners = self.owners.take();
        let result = request.decode().and_then(|request| {
            let Some(effect) = Effect::of(&request) else {
                return self.execute(root, request);
            };
            self.mounts.check(root, &effect)?;
            match &mut owners {
                Some(owners) => owners.apply(root, &effect, || self.execute(root, request)),
                None => self.execute(root, request),
            }
        });
        self.owners = owners;
        result.map_or_else(|error| error.response(request.id), encode)
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "all other requests need the right to write"
    )]
    fn execute(&mut self, root: &Dir, request: Packet) -> Result<Packet, SftpError> {
        let id = request.get_request_id();
        let done = || Packet::error(id, StatusCode::Ok);
        let attributes = |attrs| Packet::Attrs(Attrs { id, attrs });
        Ok(match request {
            Packet::Init(_) => {
                let extensions = [(RENAME, "1"), (HARDLINK, "1"), (FSYNC, "1"), (STATVFS, "2")];
                Packet::Version(Version {
                    version: 3,
                    extensions: extensions
                        .map(|(name, version)| (name.to_owned(), version.to_owned()))
                        .into(),
                })
            }
            Packet::Open(open) if self.config.write || OpenFlags::READ.contains(open.pflags) => {
                let (path, mode) = (relative(&open.filename)?, attributes::mode(&open.attrs));
                self.add(id, path, || {
                    let file = open_file(root, path, open.pflags, mode)?;
                    // The handle of a directory would bypass the rules for its mode.
                    let is_file = file.metadata()?.is_file();
                    is_file
                        .then_some(OpenFile::Regular(file))
                        .ok_or(SftpError::DENIED)
                })?
            }
            Packet::OpenDir(open) => {
                let path = relative(&open.path)?;
                self.add(id, path, || {
                    Ok(OpenFile::Directory(Some(Listing::open(root, path)?)))
                })?
            }
            Packet::Close(close) => {
                self.open.remove(&close.handle);
                self.paths.close(&close.handle);
                done()
            }
            Packet::Read(range) => {
                let length = READ_BYTES_MAX.min(range.len as usize);
                let data = read(self.file(&range.handle)?, range.offset, length);
                let is_at_end = !data.as_ref().is_ok_and(|data| data.len() == length);
                self.paths.record_read(&range.handle, is_at_end);
                Packet::Data(Data { id, data: data? })
            }
            Packet::Stat(stat) => {
                let path = relative(&stat.path)?;
                attributes(describe(&root.metadata(path)?, Some(path)))
            }
            Packet::Lstat(stat) => {
                let path = relative(&stat.path)?;
                let mut found = describe(&root.symlink_metadata(path)?, Some(path));
                self.adjust_size(path, &mut found);
                attributes(found)
            }
            Packet::Fstat(stat) => attributes(describe(
                &Metadata::from_file(self.file(&stat.handle)?)?,
                None,
            )),
            Packet::ReadDir(list) => Packet::Name(Name {
                id,
                files: self.read_directory(root, &list.handle)?,
            }),
            Packet::ReadLink(link) => {
                let target = self.read_link(root, relative(&link.path)?)?;
                Packet::Name(Name {
                    id,
                    files: vec![Entry::dummy(exact_text(&target)?)],
                })
            }
            Packet::Extended(extended) if extended.request == STATVFS => {
                Packet::ExtendedReply(ExtendedReply {
                    id,
                    data: file_system(root).ok_or(SftpError::Io)?,
                })
            }
            Packet::Extended(extended) if extended.request == FSYNC => {
                let FsyncExtension { handle } = arguments(&extended.data)?;
                self.file(&handle)?.sync_all()?;
                done()
            }
            _ if !self.config.write => return Err(SftpError::DENIED),
            _ => self.change(root, request).map(|()| done())?,
        })
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "sessions send no other request"
    )]
    fn change(&mut self, root: &Dir, request: Packet) -> Result<(), SftpError> {
        match request {
            Packet::Write(write) => self
                .file(&write.handle)?
                .write_all_at(&write.data, write.offset)?,
            Packet::SetStat(new) => attributes::set_at(root, relative(&new.path)?, &new.attrs)?,
            Packet::FSetStat(new) => attributes::set(self.file(&new.handle)?, &new.attrs)?,
            Packet::Remove(old) => root.remove_file(relative(&old.filename)?)?,
            Packet::RmDir(old) => root.remove_dir(relative(&old.path)?)?,
            Packet::MkDir(new) => {
                attributes::create_directory(root, relative(&new.path)?, &new.attrs)?;
            }
            Packet::Symlink(new) => {
                // Sessions use the order of OpenSSH, which reverses that of the specification.
                let (target, link) = (Path::new(&new.linkpath), relative(&new.targetpath)?);
                if !stays_inside(link, target) {
                    return Err(SftpError::DENIED);
                }
                root.symlink(exact_text(target)?, link)?;
            }
            Packet::Extended(extended) if extended.request == RENAME => {
                let HardlinkExtension { oldpath, newpath } = arguments(&extended.data)?;
                let (old, new) = (relative(&oldpath)?, relative(&newpath)?);
                root.rename(old, root, new).map_err(SftpError::of_rename)?;
                self.paths.rename(old, new);
            }
            Packet::Extended(extended) if extended.request == HARDLINK => {
                let HardlinkExtension { oldpath, newpath } = arguments(&extended.data)?;
                let (old, new) = (relative(&oldpath)?, relative(&newpath)?);
                if is_link_of_git_clone(root, old, new) {
                    return Err(SftpError::DENIED);
                }
                root.hard_link(old, root, new)?;
            }
            _ => return Err(SftpError::Status(StatusCode::OpUnsupported)),
        }
        Ok(())
    }

    /// Opens a file if the limits permit it, and returns its handle.
    fn add(
        &mut self,
        id: u32,
        path: &Path,
        open: impl FnOnce() -> Result<OpenFile, SftpError>,
    ) -> Result<Packet, SftpError> {
        let permits = self.permits.clone().map(Semaphore::try_acquire_owned);
        let ([Ok(agent), Ok(user)], true) = (permits, self.open.len() < HANDLES_MAX) else {
            return Err(SftpError::Io);
        };
        self.last_handle = self.last_handle.wrapping_add(1);
        let handle = SftpHandle::from(format!("{:x}", self.last_handle));
        self.open.insert(handle.clone(), (open()?, [agent, user]));
        self.paths.add(handle.clone(), path);
        Ok(Packet::Handle(Handle { id, handle }))
    }

    fn file(&self, handle: &SftpHandle) -> Result<&File, SftpError> {
        match self.open.get(handle) {
            Some((OpenFile::Regular(file), _)) => Ok(file),
            _ => Err(SftpError::Io),
        }
    }

    /// Adjusts the size of a path to the file that is open there, which the workload may have replaced.
    fn adjust_size(&self, path: &Path, attributes: &mut FileAttributes) {
        if let Some(open) = self.paths.last_at(path)
            && let Ok(Ok(file)) = self.file(&open.handle).map(File::metadata)
        {
            attributes.size = attributes.size.map(|size| open.size(file.len(), size));
        }
    }

    fn read_directory(&mut self, root: &Dir, handle: &SftpHandle) -> Result<Vec<Entry>, SftpError> {
        let Some((OpenFile::Directory(current), _)) = self.open.get_mut(handle) else {
            return Err(SftpError::Io);
        };
        let mut listing = match current.take() {
            Some(listing) => listing,
            None => Listing::open(root, self.paths.path(handle).ok_or(SftpError::Io)?)?,
        };
        let part = listing.next_part();
        if part.is_ok() || !self.rewinds {
            *current = Some(listing);
        }
        let mut entries = part?;
        if let Some(directory) = self.paths.path(handle) {
            for entry in &mut entries {
                let path = directory.join(&entry.filename);
                self.adjust_size(path.strip_prefix(".").unwrap_or(&path), &mut entry.attrs);
            }
        }
        Ok(entries)
    }

    /// Returns the target of a link in a form that works wherever the volume is mounted.
    fn read_link(&self, root: &Dir, link: &Path) -> Result<PathBuf, SftpError> {
        let target = root.read_link_contents(link)?;
        if stays_inside(link, &target) {
            return Ok(target);
        }
        let below_top = [&self.config.mount, &self.config.path]
            .into_iter()
            .find_map(|top| target.strip_prefix(top).ok());
        let resolved = match below_top {
            Some(path) => path.to_owned(),
            None => root.canonicalize(link)?,
        };
        let mut relative = PathBuf::from(".");
        relative.extend(
            link.components()
                .skip(1)
                .map(|_| Component::ParentDir)
                .chain(resolved.components()),
        );
        stays_inside(link, &relative)
            .then_some(relative)
            .ok_or(SftpError::DENIED)
    }
}

impl Drop for VolumeFiles {
    /// Closing a file may block too.
    fn drop(&mut self) {
        let open = std::mem::take(&mut self.open);
        if let Ok(runtime) = tokio::runtime::Handle::try_current()
            && !open.is_empty()
        {
            runtime.spawn_blocking(move || drop(open));
        }
    }
}

pub(super) fn arguments<T: serde::de::DeserializeOwned>(data: &[u8]) -> Result<T, SftpError> {
    russh_sftp::de::from_bytes(&mut Bytes::copy_from_slice(data))
        .map_err(|_| SftpError::BAD_MESSAGE)
}

pub(super) fn open_file(
    root: &Dir,
    path: &Path,
    flags: OpenFlags,
    mode: Option<u32>,
) -> Result<File, SftpError> {
    let writes = !OpenFlags::READ.contains(flags);
    // A device leads outside the volume. A program keeps its set-uid bit when root writes to it.
    let is_permitted = |file: Metadata| {
        file.is_dir() || (file.is_file() && (!writes || file.mode() & 0o6000 == 0))
    };
    // Checked before too, because opening a pipe or a device has effects.
    let old = root.metadata(path).ok();
    let is_missing = old.is_none();
    if !old.is_none_or(is_permitted) {
        return Err(SftpError::DENIED);
    }
    let mut options = OpenOptions::new();
    options
        .read(flags.contains(OpenFlags::READ))
        .write(writes)
        .append(flags.contains(OpenFlags::APPEND))
        .create(flags.contains(OpenFlags::CREATE))
        .mode(mode.unwrap_or(0o666))
        .custom_flags((OFlag::O_NONBLOCK | OFlag::O_NOCTTY).bits());
    let is_exclusive = flags.contains(OpenFlags::EXCLUDE);
    // Only an exclusive creation shows that the file is not one that the workload has just created.
    let is_new = flags.contains(OpenFlags::CREATE) && (is_missing || is_exclusive);
    let file = match root.open_with(path, options.clone().create_new(is_new)) {
        Ok(file) if is_new => {
            let file = file.into_std();
            attributes::set_initial_mode(&file, mode);
            return Ok(file);
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists && !is_exclusive => {
            root.open_with(path, &options)?
        }
        other => other?,
    };
    if !is_permitted(file.metadata()?) {
        return Err(SftpError::DENIED);
    }
    if flags.contains(OpenFlags::TRUNCATE) {
        file.set_len(0)?;
    }
    Ok(file.into_std())
}

/// Returns whether `git clone` is linking a file of one repository into another. It then compares their inode numbers,
/// which differ in a mount with sshfs, and fails. If the link is refused, it copies the file.
fn is_link_of_git_clone(root: &Dir, old: &Path, new: &Path) -> bool {
    old.ancestors()
        .filter(|directory| directory.ends_with("objects"))
        .filter_map(Path::parent)
        .any(|repository| {
            old.strip_prefix(repository)
                .is_ok_and(|object| new.ends_with(object))
                && root.exists(repository.join("HEAD"))
        })
}

/// Reads less than `length` only at the end of the file, as sessions expect.
fn read(file: &File, offset: u64, length: usize) -> Result<Vec<u8>, SftpError> {
    let (mut data, mut filled) = (vec![0; length], 0);
    while filled < data.len() {
        match file.read_at(&mut data[filled..], offset.saturating_add(filled as u64))? {
            0 if filled == 0 => return Err(SftpError::EOF),
            0 => data.truncate(filled),
            count => filled += count,
        }
    }
    Ok(data)
}

#[allow(
    clippy::useless_conversion,
    reason = "the types depend on the platform"
)]
fn file_system(root: &Dir) -> Option<Vec<u8>> {
    let usage = nix::sys::statvfs::fstatvfs(root).ok()?;
    let response = Statvfs {
        block_size: usage.block_size().into(),
        fragment_size: usage.fragment_size().into(),
        blocks: usage.blocks().into(),
        blocks_free: usage.blocks_free().into(),
        blocks_avail: usage.blocks_available().into(),
        inodes: usage.files().into(),
        inodes_free: usage.files_free().into(),
        inodes_avail: usage.files_available().into(),
        name_max: usage.name_max().into(),
        fs_id: 0,
        flags: 0,
    };
    russh_sftp::ser::to_bytes(&response).ok().map(Vec::from)
}
