//! The operations of a mounted volume. [`Inodes`] describes how it keeps the versions of a file apart.
//!
//! All operations run on one thread, and responses arrive in order. An operation that records its response at once
//! therefore cannot overwrite the effect of a later one.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fuser::asynchronous::Result;
use fuser::{Errno, FileType, INodeNo, Notifier};
use mesh_sftp::RENAME;
use parking_lot::Mutex;
use russh_sftp::extensions::{HARDLINK, HardlinkExtension};
use russh_sftp::protocol::{self as sftp, FileAttributes, OpenFlags, Packet};
use tokio::sync::watch;
use tokio::time::Instant;

use super::attributes::Attributes;
use super::client::{RemoteFile, SftpClient};
use super::inodes::{DirectoryEntries, Inodes};
use super::open_file::OpenFile;

/// The longest time from `ESTALE` to the kernel's second attempt to open a file.
const RETRY_MAX: Duration = Duration::from_secs(10);

pub(super) struct FileSystem {
    pub(super) client: Arc<SftpClient>,
    pub(super) inodes: Mutex<Inodes>,
    /// Set before the first operation.
    pub(super) kernel: Arc<OnceLock<Notifier>>,
    /// Whether a rename is unanswered. Paths are unknown meanwhile.
    is_renaming: watch::Sender<bool>,
    /// The threads whose `open` has received `ESTALE`.
    retrying: Mutex<HashMap<u32, Instant>>,
}

impl FileSystem {
    pub(super) fn new(client: Arc<SftpClient>) -> Self {
        Self {
            client,
            inodes: Mutex::new(Inodes::new()),
            kernel: Arc::default(),
            is_renaming: watch::Sender::new(false),
            retrying: Mutex::default(),
        }
    }

    pub(super) async fn look_up(
        &self,
        parent: INodeNo,
        name: &str,
    ) -> Result<(INodeNo, Attributes)> {
        let bound = |inodes: &Inodes| {
            let ino = inodes.child(parent, name)?;
            Some((ino, inodes.version(ino)?))
        };
        loop {
            let cached = self.inodes.lock().look_up(parent, name);
            if let Some(entry) = cached {
                self.inodes.lock().record_hit(parent);
                return Ok(entry);
            }
            if self.inodes.lock().start_repeated_listing(parent) {
                // After a failure, the entries are examined one by one.
                let _ = self.list(parent, None).await;
                self.inodes.lock().end_repeated_listing(parent);
                continue;
            }
            let started = Instant::now();
            let path = self.path_in(parent, name).await?;
            let open = bound(&self.inodes.lock());
            let found = match &open {
                Some((ino, version)) => {
                    let (found, is_same) = compare(version, || self.examine(&path)).await?;
                    if !is_same {
                        self.inodes.lock().detach(*ino);
                    }
                    found
                }
                None => self.examine(&path).await.inspect_err(|error| {
                    if *error == Errno::ENOENT {
                        self.inodes.lock().record_missing(parent, name);
                    }
                })?,
            };
            let mut inodes = self.inodes.lock();
            if open.is_none() {
                inodes.record_miss(parent, started);
            }
            // Otherwise a program has opened the file meanwhile, possibly another version.
            let compared = open.map(|(ino, _)| ino);
            if bound(&inodes).is_none_or(|(ino, _)| Some(ino) == compared) {
                return Ok((inodes.enter(parent, name, found), found));
            }
        }
    }

    pub(super) async fn attributes(&self, ino: INodeNo) -> Result<Attributes> {
        loop {
            if let Some(attributes) = self.inodes.lock().attributes(ino) {
                return Ok(attributes);
            }
            let version = self.inodes.lock().version(ino);
            let found = match &version {
                Some(version) => version.stat().attributes().await?,
                None => self.examine(&self.path(ino).await?).await?,
            };
            let mut inodes = self.inodes.lock();
            // Otherwise a program has opened the file meanwhile, possibly another version.
            if version.is_some() || inodes.version(ino).is_none() {
                return inodes.set_attributes(ino, found).map(|()| found);
            }
        }
    }

    /// `file` is the open file through which the program makes the change, if the kernel knows it.
    pub(super) async fn set_attributes(
        &self,
        ino: INodeNo,
        file: Option<Arc<RemoteFile>>,
        attrs: FileAttributes,
    ) -> Result<()> {
        let response = match file {
            Some(file) => file.set(attrs),
            None => match self.path(ino).await {
                Ok(path) => self
                    .client
                    .send(|id| Packet::SetStat(sftp::SetStat { id, path, attrs })),
                Err(error) => self.inodes.lock().version(ino).ok_or(error)?.set(attrs),
            },
        };
        let result = response.done(Errno::EPERM).await;
        self.inodes.lock().record_change(ino);
        result
    }

    pub(super) async fn link_target(&self, ino: INodeNo) -> Result<PathBuf> {
        if let Some(target) = self.inodes.lock().link_target(ino) {
            return Ok(target);
        }
        let path = self.path(ino).await?;
        let response = self
            .client
            .send(|id| Packet::ReadLink(sftp::ReadLink { id, path }));
        let target = response.link_target().await?;
        self.inodes.lock().set_link_target(ino, target.clone());
        Ok(target)
    }

    /// Opens the file of an inode for the thread `pid`.
    ///
    /// If the inode no longer fits its path, this fails with `ESTALE`. The kernel then resolves the path again without
    /// its cache, and makes one more attempt.
    pub(super) async fn open(&self, ino: INodeNo, flags: OpenFlags, pid: u32) -> Result<OpenFile> {
        let is_retry = self.end_retry(pid);
        let is_last_read = is_retry && OpenFlags::READ.contains(flags);
        let mut bound = None;
        let opening = self.open_current(ino, flags, is_last_read, &mut bound);
        let error = match opening.await {
            Err(error) if [Errno::ESTALE, Errno::ENOENT].contains(&error) => error,
            other => return other,
        };
        if !is_retry {
            self.inodes.lock().expire_all();
            let mut retrying = self.retrying.lock();
            retrying.retain(|_, since| since.elapsed() < RETRY_MAX);
            retrying.insert(pid, Instant::now());
            return Err(Errno::ESTALE);
        }
        // The file was replaced again during this call, or the program has named the inode through `/proc/self/fd`.
        bound
            .filter(|version| is_last_read && version.is_readable)
            .map(|version| OpenFile::new(version.clone(), version))
            .ok_or(error)
    }

    /// Opens the version of an open inode again, for writes at their offsets.
    pub(super) async fn reopen_to_overwrite(&self, ino: INodeNo) -> Result<OpenFile> {
        self.open_current(ino, OpenFlags::WRITE, false, &mut None)
            .await
    }

    /// Returns whether the thread was in its second attempt to open a file.
    pub(super) fn end_retry(&self, pid: u32) -> bool {
        let since = self.retrying.lock().remove(&pid);
        since.is_some_and(|since| since.elapsed() < RETRY_MAX)
    }

    /// Opens the version at the inode's path, and fails with `ESTALE` if the inode is bound to another one.
    ///
    /// `bound` receives the inode's version, which then stays open even if all programs close it meanwhile.
    async fn open_current(
        &self,
        ino: INodeNo,
        flags: OpenFlags,
        may_be_detached: bool,
        bound: &mut Option<Arc<RemoteFile>>,
    ) -> Result<OpenFile> {
        let path = self.path(ino).await;
        *bound = self.inodes.lock().version(ino);
        let path = match path {
            Err(_) if may_be_detached && bound.is_none() => self.inodes.lock().last_path(ino)?,
            other => other?,
        };
        let before = bound.as_ref().map(|version| version.stat());
        let (file, mut found) = self.client.open(&path, flags, None).await?;
        let mut is_compared = match before {
            Some(before) => {
                let before = before.attributes().await;
                before.is_ok_and(|before| found.is_same_file(&before, &before))
            }
            None => false,
        };
        if bound.is_none() {
            *bound = self.inodes.lock().version(ino);
        }
        if let Some(version) = bound.as_ref()
            && !is_compared
        {
            (found, is_compared) = compare(version, || file.stat().attributes()).await?;
            if !is_compared {
                self.inodes.lock().detach(ino);
                return Err(Errno::ESTALE);
            }
        }

        let mut inodes = self.inodes.lock();
        if flags.contains(OpenFlags::TRUNCATE) {
            inodes.record_change(ino);
        }
        let is_known = inodes
            .last_attributes(ino)
            .is_some_and(|last| (last.size, last.modified) == (found.size, found.modified));
        inodes.set_attributes(ino, found)?;
        // The kernel would end reads at the size that it has cached. This also discards responses that it has not yet
        // applied, which may describe an earlier version.
        if let Some(kernel) = self.kernel.get().filter(|_| bound.is_none() || !is_known) {
            kernel.inval_inode(ino, -1, 0).map_err(|_| Errno::EIO)?;
        }
        let file = Arc::new(file);
        Ok(match bound.take() {
            // Readers share one handle, so they get one version even if the agent cannot distinguish two.
            Some(version) if version.is_readable && OpenFlags::READ.contains(flags) => {
                OpenFile::new(version.clone(), version)
            }
            Some(version) => OpenFile::new(file, version),
            None => {
                inodes.bind(ino, &file);
                OpenFile::new(file.clone(), file)
            }
        })
    }

    pub(super) async fn create(
        &self,
        parent: INodeNo,
        name: &str,
        flags: OpenFlags,
        mode: u32,
    ) -> Result<(INodeNo, Attributes, OpenFile)> {
        let path = self.path_in(parent, name).await?;
        let flags = flags | OpenFlags::CREATE;
        let opened = self.client.open(&path, flags, Some(mode)).await;
        let mut inodes = self.inodes.lock();
        inodes.record_entry_change(parent, name);
        let (file, found) = opened.map_err(|error| {
            let exists = error == Errno::EPERM && flags.contains(OpenFlags::EXCLUDE);
            if exists { Errno::EEXIST } else { error }
        })?;
        inodes.remove(parent, name);
        let ino = inodes.enter(parent, name, found);
        let file = Arc::new(file);
        inodes.bind(ino, &file);
        Ok((ino, found, OpenFile::new(file.clone(), file)))
    }

    /// Adds or removes a name with the request that `build` returns for an id and the path. `failure` is the meaning
    /// of the status `FAILURE`.
    pub(super) async fn change_entry(
        &self,
        parent: INodeNo,
        name: &str,
        failure: Errno,
        build: impl FnOnce(u32, String) -> Packet,
    ) -> Result<()> {
        let path = self.path_in(parent, name).await?;
        let response = self.client.send(|id| build(id, path));
        let result = response.done(failure).await;
        let mut inodes = self.inodes.lock();
        inodes.record_entry_change(parent, name);
        if result.is_ok() {
            inodes.remove(parent, name);
        }
        result
    }

    pub(super) async fn link(&self, ino: INodeNo, parent: INodeNo, name: &str) -> Result<()> {
        let newpath = self.path_in(parent, name).await?;
        let oldpath = self.inodes.lock().path(ino)?;
        let response = self
            .client
            .extension(HARDLINK, &HardlinkExtension { oldpath, newpath });
        let result = response.done(Errno::EPERM).await;
        let mut inodes = self.inodes.lock();
        inodes.record_entry_change(parent, name);
        // The file's number of links has changed.
        inodes.record_change(ino);
        if let Some(kernel) = self.kernel.get() {
            kernel.inval_inode(ino, -1, 0).map_err(|_| Errno::EIO)?;
        }
        result
    }

    /// Each place is a directory and a name.
    pub(super) async fn rename(&self, old: (INodeNo, &str), new: (INodeNo, &str)) -> Result<()> {
        let oldpath = self.path_in(old.0, old.1).await?;
        let newpath = self.inodes.lock().path_in(new.0, new.1)?;
        let response = self
            .client
            .extension(RENAME, &HardlinkExtension { oldpath, newpath });
        self.is_renaming.send_replace(true);
        // `mv` copies to another file system in the volume only after `EXDEV`.
        let result = response.done(Errno::EXDEV).await;
        let mut inodes = self.inodes.lock();
        for (parent, name) in [old, new] {
            inodes.record_entry_change(parent, name);
        }
        if result.is_ok() {
            inodes.rename(old, new);
        }
        self.is_renaming.send_replace(false);
        result
    }

    /// Returns `None` if the entries are cached.
    pub(super) async fn open_directory(&self, ino: INodeNo) -> Result<Option<RemoteFile>> {
        if self.inodes.lock().entries(ino).is_some() {
            return Ok(None);
        }
        let path = self.path(ino).await?;
        self.client.open_directory(path).await.map(Some)
    }

    /// `opened` is a handle of the directory that has not been read.
    pub(super) async fn list(
        &self,
        ino: INodeNo,
        opened: Option<RemoteFile>,
    ) -> Result<DirectoryEntries> {
        if let Some(entries) = self.inodes.lock().entries(ino) {
            return Ok(entries);
        }
        let changes = self.inodes.lock().changes(ino);
        let directory = match opened {
            Some(directory) => directory,
            None => self.client.open_directory(self.path(ino).await?).await?,
        };
        let started = Instant::now();
        let mut listed = match directory.list().await {
            // The position of a listing is unknown after a lost connection, so it begins again.
            Err(error) if error == Errno::EIO => {
                let directory = self.client.open_directory(self.path(ino).await?).await?;
                directory.list().await?
            }
            other => other?,
        };
        // Programs append these names to paths, which must stay in the volume.
        listed.retain(|(name, _)| !name.is_empty() && !name.contains(['/', '\0']));
        let kind =
            |found: &Option<Attributes>| found.map_or(FileType::RegularFile, |file| file.kind);
        let entries: DirectoryEntries = listed
            .iter()
            .map(|(name, found)| (name.clone(), kind(found)))
            .collect();
        let mut inodes = self.inodes.lock();
        inodes.record_listing_time(ino, started.elapsed());
        if inodes.changes(ino) == changes {
            let attributes = listed
                .into_iter()
                .filter_map(|(name, found)| Some((name, found?)));
            inodes.set_listing(ino, entries.clone(), attributes.collect(), started);
        }
        Ok(entries)
    }

    /// Requests the attributes of a path, without following a link.
    fn examine(&self, path: &str) -> impl Future<Output = Result<Attributes>> + use<> {
        let entry = self.client.lstat(path);
        // `LSTAT` may report the size of an open file that the workload has replaced.
        let name = path.rsplit('/').next();
        let is_open = self
            .inodes
            .lock()
            .open_names()
            .any(|open| Some(open) == name);
        let file = is_open.then(|| self.client.stat(path));
        async move {
            let entry = entry.attributes().await?;
            match file {
                Some(file) if entry.kind == FileType::RegularFile => file.attributes().await,
                Some(_) | None => Ok(entry),
            }
        }
    }

    /// The path is valid until the caller waits again.
    async fn path(&self, ino: INodeNo) -> Result<String> {
        self.renames_ended().await;
        self.inodes.lock().path(ino)
    }

    /// The path is valid until the caller waits again.
    async fn path_in(&self, parent: INodeNo, name: &str) -> Result<String> {
        self.renames_ended().await;
        self.inodes.lock().path_in(parent, name)
    }

    async fn renames_ended(&self) {
        let mut changes = self.is_renaming.subscribe();
        while *changes.borrow_and_update() {
            // Cannot fail, because `self` has the sender.
            let _ = changes.changed().await;
        }
    }
}

/// Returns the attributes that `request` yields, and whether they are those of `version`.
async fn compare<F: Future<Output = Result<Attributes>>>(
    version: &RemoteFile,
    request: impl FnOnce() -> F,
) -> Result<(Attributes, bool)> {
    let before = version.stat();
    let found = request();
    let after = version.stat();
    let before = before.attributes().await;
    let found = found.await?;
    let after = after.attributes().await;
    // A handle from before a restart of the agent has no attributes, and its version cannot be read.
    let is_same = before.is_ok_and(|before| found.is_same_file(&before, &after.unwrap_or(before)));
    Ok((found, is_same))
}

#[cfg(test)]
mod tests;
