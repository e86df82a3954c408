//! The mounts of a session. They exist only in its mount namespace.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mesh_api::workload::sha256;
use mesh_io::dns;
use nix::fcntl::{OFlag, openat};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::Mode;

use crate::{files, hosts};

/// Changes the flags of one mount.
const REMOUNT: MsFlags = MsFlags::MS_REMOUNT.union(MsFlags::MS_BIND);

/// Keeps the session's mounts from the host. The host's later mounts still appear.
pub(super) fn stop_propagation() -> io::Result<()> {
    set_flags(Path::new("/"), MsFlags::MS_SLAVE | MsFlags::MS_REC)
}

/// A file of the host that the session *covers*: it mounts its own version, the *cover*, over the file's path.
///
/// The cover derives from the host's file, which can change during the session. The owner therefore calls
/// [`Self::update`] again and again. Each call finds the host's file as [`Original`] describes, rewrites the cover, and
/// mounts it unless the path still shows it.
pub(super) struct CoveredFile {
    path: PathBuf,
    /// Where the cover is stored, in the session's directory.
    cover: PathBuf,
    /// The host's directory. It is opened early, because [`FileMounts`] may replace it later.
    parent: Option<File>,
    /// The host's file as of the last update. `None` if it cannot be opened, like a socket.
    original: Option<File>,
}

/// Where an update finds the host's version of a [`CoveredFile`].
enum Original {
    /// The host's directory shows it. Either no cover is mounted, because this is the first update or the host has
    /// replaced the file, or the cover is mounted in the session's replacement of that directory.
    InHostDirectory(File),
    /// It cannot be opened through the host's directory, but no cover hides the path.
    AtPath,
    /// The cover hides it. The file of the previous update still shows what the host writes in place.
    Hidden,
}

impl CoveredFile {
    pub(super) fn new(path: &Path, directory: &Path) -> Self {
        Self {
            path: path.into(),
            cover: directory.join(sha256(path.as_os_str().as_encoded_bytes())),
            parent: path.parent().and_then(|parent| File::open(parent).ok()),
            original: None,
        }
    }

    /// Covers the file if it exists. `convert` derives the content from the host's.
    pub(super) fn update(&mut self, convert: impl FnOnce(&[u8]) -> Vec<u8>) -> Result<()> {
        let Ok(visible) = self.path.metadata() else {
            return Ok(());
        };
        self.cover_existing(&visible, convert)
            .with_context(|| format!("cannot mount the session's {}", self.path.display()))
    }

    /// `visible` describes the file that the session currently sees at the path.
    fn cover_existing(
        &mut self,
        visible: &Metadata,
        convert: impl FnOnce(&[u8]) -> Vec<u8>,
    ) -> io::Result<()> {
        let cover = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o644)
            .open(&self.cover)?;
        let cover_metadata = cover.metadata()?;
        let is_mounted = is_same_file(visible, &cover_metadata);

        match self.find_original(&cover_metadata, is_mounted) {
            Original::InHostDirectory(file) => self.original = Some(file),
            Original::AtPath => self.original = File::open(&self.path).ok(),
            Original::Hidden => {}
        }
        let content = convert(&self.read_original()?);
        if fs::read(&self.cover)? != content {
            // In place, because a mount does not follow a rename.
            hosts::overwrite(&cover, &content)?;
        }

        if !is_mounted {
            attach(&self.cover, &self.path, MsFlags::MS_BIND)?;
        }
        Ok(())
    }

    fn find_original(&self, cover: &Metadata, is_mounted: bool) -> Original {
        let is_cover = |file: &File| {
            file.metadata()
                .is_ok_and(|found| is_same_file(&found, cover))
        };
        match self.open_in_host_directory() {
            Some(file) if !is_cover(&file) => Original::InHostDirectory(file),
            Some(_) | None if is_mounted => Original::Hidden,
            Some(_) | None => Original::AtPath,
        }
    }

    fn open_in_host_directory(&self) -> Option<File> {
        let opened = openat(
            self.parent.as_ref()?,
            self.path.file_name()?,
            OFlag::O_CLOEXEC,
            Mode::empty(),
        );
        opened.ok().map(File::from)
    }

    /// A file that cannot be opened counts as empty.
    fn read_original(&mut self) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        if let Some(file) = &mut self.original {
            file.rewind()?;
            file.read_to_end(&mut content)?;
        }
        Ok(content)
    }
}

fn is_same_file(one: &Metadata, other: &Metadata) -> bool {
    one.dev() == other.dev() && one.ino() == other.ino()
}

/// Adds files to directories that the user cannot write to.
///
/// Such a directory is replaced by one in memory, into which all of its entries are mounted. An overlay would not work
/// for `/`, nor for any other directory with mounts below it.
pub(super) struct FileMounts {
    /// Where a replacement is assembled.
    staging: PathBuf,
    /// The replaced directories, by their new device.
    replaced: BTreeMap<u64, PathBuf>,
    /// The links that have become directories, with their former targets.
    expanded_links: Vec<(PathBuf, PathBuf)>,
    /// The directory in memory that holds all `emptyDir` volumes.
    scratch: PathBuf,
    /// Set once `scratch` is mounted.
    scratch_device: Option<u64>,
    /// Set by [`Self::seal`], once commands may run. No further directory is replaced then.
    is_sealed: bool,
}

impl FileMounts {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            staging: directory.join("staging"),
            replaced: BTreeMap::new(),
            scratch: directory.join("scratch"),
            scratch_device: None,
            expanded_links: Vec::new(),
            is_sealed: false,
        }
    }

    /// Runs `change` while the directory of the file `path` is a writable replacement.
    pub(super) fn change(
        &mut self,
        path: &Path,
        change: impl FnOnce() -> io::Result<()>,
    ) -> Result<()> {
        let parent = path.parent().unwrap_or(path);
        if !self.is_sealed {
            self.replace_ancestor(parent)?;
            return Ok(change()?);
        }
        // Running commands would not see a new replacement if their working directory is in it.
        let device = files::existing_ancestor(parent).metadata()?.dev();
        if self.scratch_device == Some(device) {
            return Ok(change()?);
        }
        let directory = self
            .replaced
            .get(&device)
            .context("is new: restart the session")?;
        set_flags(directory, REMOUNT)?;
        let changed = change();
        set_flags(directory, REMOUNT | MsFlags::MS_RDONLY)?;
        Ok(changed?)
    }

    pub(super) fn add_directory(&mut self, path: &Path) -> Result<()> {
        if !path.is_dir() {
            self.replace_ancestor(path)?;
        }
        Ok(fs::create_dir_all(path)?)
    }

    /// Creates `path` unless it exists, and mounts the directory `source` of the scratch space on it.
    pub(super) fn add_empty_dir(&mut self, path: &Path, source: &Path) -> Result<()> {
        if self.scratch_device.is_none() {
            mount_memory(&self.scratch)?;
            self.scratch_device = Some(self.scratch.metadata()?.dev());
        }
        let source = self.scratch.join(source);
        fs::create_dir_all(&source)?;
        if path.exists() {
            ensure!(!self.is_sealed, "is new: restart the session");
        } else {
            self.change(path, || fs::create_dir_all(path))?;
        }
        Ok(attach(&source, path, MsFlags::MS_BIND)?)
    }

    fn replace_ancestor(&mut self, path: &Path) -> Result<()> {
        let directory = files::existing_ancestor(path);
        let device = directory.metadata()?.dev();
        if self.replaced.contains_key(&device) || self.scratch_device == Some(device) {
            return Ok(());
        }
        if let Some(parent) = directory.parent().filter(|_| directory.is_symlink()) {
            self.replace_ancestor(parent)?;
            self.expanded_links
                .push((directory.into(), directory.canonicalize()?));
            fs::remove_file(directory)?;
            return Ok(fs::create_dir(directory)?);
        }
        self.replace(directory)
            .with_context(|| format!("cannot mount the session's {}", directory.display()))?;
        self.replaced
            .insert(directory.metadata()?.dev(), directory.into());
        Ok(())
    }

    /// Makes the replacements read-only, because new entries would be lost with the session.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.is_sealed, true) {
            return Ok(());
        }
        // The entries are linked this late, because the session may have added files to a link's target too.
        for (directory, target) in &self.expanded_links {
            link_entries(target, directory)?;
        }
        self.replaced
            .values()
            .try_for_each(|directory| set_flags(directory, REMOUNT | MsFlags::MS_RDONLY))
    }

    fn replace(&self, directory: &Path) -> io::Result<()> {
        let staging = &self.staging;
        mount_memory(staging)?;
        // One of the entries may contain the staging directory.
        set_flags(staging, MsFlags::MS_UNBINDABLE)?;
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            match mirror(&entry, &staging.join(entry.file_name())) {
                // The host has removed the entry meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                other => other?,
            }
        }
        set_flags(staging, MsFlags::MS_PRIVATE)?;
        if directory != Path::new("/") {
            return attach(staging, directory, MsFlags::MS_MOVE);
        }
        // See pivot_root(2), "pivot_root(".", ".")".
        std::env::set_current_dir(staging)?;
        nix::unistd::pivot_root(".", ".")?;
        umount2(".", MntFlags::MNT_DETACH)?;
        std::env::set_current_dir("/")
    }
}

/// Adds links to the entries of `source`, and merges directories that exist in both.
fn link_entries(source: &Path, directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let link = directory.join(entry.file_name());
        if !link.exists() {
            symlink(entry.path(), link)?;
        } else if link.is_dir() && entry.path().is_dir() {
            link_entries(&entry.path(), &link)?;
        }
    }
    Ok(())
}

fn mount_memory(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    Ok(mount(
        Some("mesh"),
        path,
        Some("tmpfs"),
        MsFlags::empty(),
        Some("mode=755"),
    )?)
}

fn mirror(entry: &fs::DirEntry, target: &Path) -> io::Result<()> {
    let kind = entry.file_type()?;
    if kind.is_symlink() {
        return symlink(fs::read_link(entry.path())?, target);
    }
    // These two are copied, because the session covers them later. The kernel refuses to cover a mounted file once the
    // host has replaced it.
    if kind.is_file()
        && [hosts::PATH, dns::CONFIG_PATH]
            .iter()
            .any(|path| entry.path() == Path::new(path))
    {
        return fs::copy(entry.path(), target).map(drop);
    }
    if kind.is_dir() {
        fs::create_dir(target)?;
    } else {
        fs::write(target, "")?;
    }
    attach(&entry.path(), target, MsFlags::MS_BIND | MsFlags::MS_REC)
}

fn attach(source: &Path, target: &Path, flags: MsFlags) -> io::Result<()> {
    Ok(mount(
        Some(source),
        target,
        None::<&str>,
        flags,
        None::<&str>,
    )?)
}

fn set_flags(target: &Path, flags: MsFlags) -> io::Result<()> {
    Ok(mount(
        None::<&str>,
        target,
        None::<&str>,
        flags,
        None::<&str>,
    )?)
}
