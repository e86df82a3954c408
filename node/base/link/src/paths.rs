//! Opens the paths of an agent's config, which may lead through a volume that developers write. They can put any link
//! there, by moving it, so a link in such a volume is followed only within it. All other links are the operator's.
//!
//! Each step starts from the open directory of the previous one, so a concurrent change cannot bypass the check.

mod mounts;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub use mesh_io::disk::run_blocking;
use mesh_io::net::{Network, Socket};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstatat, lstat};

/// The most links in one path, as in Linux.
const LINKS_MAX: usize = 40;

/// The most directories above a link.
const DEPTH_MAX: usize = 256;

/// Opens a file without the right to read it, where the system can.
#[cfg(target_os = "linux")]
const LOCATE: OFlag = OFlag::O_PATH;
#[cfg(not(target_os = "linux"))]
const LOCATE: OFlag = OFlag::O_RDONLY;

/// The device and inode of a directory.
type DirectoryId = (u64, u64);

/// Resolves paths for one request. Its methods block: see [`run_blocking`].
pub struct PathResolver {
    /// The paths of the writable volumes of all workloads.
    volumes: BTreeSet<PathBuf>,
    /// The directories below which developers can write, with their paths. Found at the first link.
    writable: Option<Vec<(DirectoryId, PathBuf)>>,
}

/// A Unix socket that a dial can reach.
struct SocketPath {
    /// Valid as long as this value exists.
    path: PathBuf,
    _socket: Option<File>,
}

/// The end of a path.
struct Resolved {
    /// From the root, or from the target of a kernel link, to the directory that contains the entry. Each has its path
    /// without links.
    directories: Vec<(File, PathBuf)>,
    entry: Entry,
}

struct Entry {
    name: OsString,
    metadata: FileStat,
    /// A link of `/proc`, such as `/proc/1/root`, whose text is not its target.
    is_kernel_link: bool,
}

/// Connects to a Unix socket, which the developers of `writable_volumes` must not be able to redirect.
pub(crate) async fn connect(
    network: &dyn Network,
    writable_volumes: BTreeSet<PathBuf>,
    path: &Path,
) -> io::Result<Box<dyn Socket>> {
    if writable_volumes.is_empty() {
        return network.connect_unix(path).await;
    }
    let (mut paths, owned) = (PathResolver::new(writable_volumes), path.to_owned());
    let socket = run_blocking(path, move || paths.socket(&owned)).await??;
    network.connect_unix(&socket.path).await
}

impl PathResolver {
    pub fn new(writable_volumes: BTreeSet<PathBuf>) -> Self {
        Self {
            volumes: writable_volumes,
            writable: None,
        }
    }

    /// Opens a directory as the start of relative paths.
    pub fn directory(&mut self, path: &Path) -> io::Result<File> {
        self.resolve(path)?.open(LOCATE | OFlag::O_DIRECTORY)
    }

    /// Opens a regular file for reading. Returns `None` for anything else.
    pub fn file(&mut self, path: &Path) -> io::Result<Option<File>> {
        let resolved = self.resolve(path)?;
        // Checked before too, because opening a pipe or a device has effects.
        if file_type(&resolved.entry.metadata) != SFlag::S_IFREG && !resolved.entry.is_kernel_link {
            return Ok(None);
        }
        let file = resolved.open(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY)?;
        Ok(file.metadata()?.is_file().then_some(file))
    }

    /// Returns a path to the socket that developers cannot redirect.
    fn socket(&mut self, path: &Path) -> io::Result<SocketPath> {
        use std::os::fd::AsRawFd as _;
        let mut resolved = self.resolve(path)?;
        // This needs no access to the volumes, one of which may hang.
        if cfg!(target_os = "linux") && Path::new("/proc/self/fd").exists() {
            // If a link has just replaced the socket, this opens the link itself, which accepts no connection.
            let socket = resolved.open(LOCATE)?;
            return Ok(SocketPath {
                path: format!("/proc/self/fd/{}", socket.as_raw_fd()).into(),
                _socket: Some(socket),
            });
        }
        if self.innermost_volume(&mut resolved.directories)?.is_some() {
            return Err(io::Error::new(
                ErrorKind::PermissionDenied,
                "the socket is in a writable volume: move it elsewhere",
            ));
        }
        Ok(SocketPath {
            path: path.into(),
            _socket: None,
        })
    }

    fn resolve(&mut self, path: &Path) -> io::Result<Resolved> {
        let mut directories = vec![root()?];
        let mut names = reversed_names(&std::path::absolute(path)?);
        // After a link of developers: the index of the directory that the rest of the path must not leave, and the link.
        let mut confinement: Option<(usize, PathBuf)> = None;
        let mut links = 0;
        loop {
            let name = names.pop().unwrap_or_else(|| ".".into());
            let depth = directories.len() - 1;
            if name == ".." {
                match &confinement {
                    Some((top, link)) if *top == depth => return Err(leaves_volume(link)),
                    _ if depth > 0 || add_parent(&mut directories)? => drop(directories.pop()),
                    _ => {}
                }
                continue;
            }
            let (directory, place) = &directories[depth];
            let mut place = place.join(&name);
            let metadata = fstatat(directory, name.as_os_str(), AtFlags::AT_SYMLINK_NOFOLLOW)?;
            let is_link = file_type(&metadata) == SFlag::S_IFLNK;
            let is_kernel_link = is_link && is_in_proc(&metadata);
            if is_kernel_link && let Some((_, link)) = &confinement {
                return Err(leaves_volume(link));
            }
            if !is_link || is_kernel_link {
                let entry = Entry {
                    name,
                    metadata,
                    is_kernel_link,
                };
                if names.is_empty() {
                    return Ok(Resolved { directories, entry });
                }
                let next = entry.open(directory, LOCATE | OFlag::O_DIRECTORY)?;
                if is_kernel_link {
                    let target = readlinkat(directory, entry.name.as_os_str())?;
                    place.pop();
                    place.push(target);
                    directories.clear();
                }
                directories.push((next, place));
                continue;
            }
            links += 1;
            if links > LINKS_MAX {
                return Err(Errno::ELOOP.into());
            }
            let mut target = PathBuf::from(readlinkat(directory, name.as_os_str())?);
            if let Some((top, volume)) = self.innermost_volume(&mut directories)? {
                if target.is_absolute() {
                    target = [&directories[top].1, &volume]
                        .into_iter()
                        .find_map(|top| target.strip_prefix(top).ok())
                        .ok_or_else(|| leaves_volume(&place))?
                        .into();
                    directories.truncate(top + 1);
                }
                confinement = Some((top, place));
            } else if let Some((_, link)) = &confinement {
                // The volume has moved meanwhile.
                return Err(leaves_volume(link));
            } else if target.is_absolute() {
                directories = vec![root()?];
            }
            names.extend(reversed_names(&target));
        }
    }

    /// Returns the index and the configured path of the last writable volume among `directories`. An outer volume may
    /// have other developers. First extends `directories` up to the root.
    fn innermost_volume(
        &mut self,
        directories: &mut Vec<(File, PathBuf)>,
    ) -> io::Result<Option<(usize, PathBuf)>> {
        if self.volumes.is_empty() {
            return Ok(None);
        }
        while add_parent(directories)? {}
        if self.writable.is_none() {
            self.writable = Some(find_writable(&self.volumes)?);
        }
        for (index, (directory, _)) in directories.iter().enumerate().rev() {
            let id = directory_id(directory)?;
            let mut writable = self.writable.iter().flatten();
            if let Some((_, path)) = writable.find(|(other, _)| *other == id) {
                return Ok(Some((index, path.clone())));
            }
        }
        Ok(None)
    }
}

impl Resolved {
    fn open(&self, flags: OFlag) -> io::Result<File> {
        let (directory, _) = self.directories.last().ok_or(ErrorKind::NotFound)?;
        self.entry.open(directory, flags)
    }
}

impl Entry {
    fn open(&self, directory: &File, mut flags: OFlag) -> io::Result<File> {
        flags.set(OFlag::O_NOFOLLOW, !self.is_kernel_link);
        let flags = flags | OFlag::O_CLOEXEC;
        Ok(openat(directory, self.name.as_os_str(), flags, Mode::empty())?.into())
    }
}

fn root() -> io::Result<(File, PathBuf)> {
    let root = nix::fcntl::open("/", LOCATE | OFlag::O_CLOEXEC, Mode::empty())?;
    Ok((root.into(), "/".into()))
}

/// Inserts the parent of the first directory. Returns `false` if that is a root.
fn add_parent(directories: &mut Vec<(File, PathBuf)>) -> io::Result<bool> {
    if directories.len() > DEPTH_MAX {
        return Err(Errno::ENAMETOOLONG.into());
    }
    let (first, place) = directories.first().ok_or(ErrorKind::NotFound)?;
    let parent = openat(first, "..", LOCATE | OFlag::O_CLOEXEC, Mode::empty())?;
    let parent = File::from(parent);
    // A directory that is mounted on its own child has the id of its parent too.
    if place.parent().is_none() && directory_id(&parent)? == directory_id(first)? {
        return Ok(false);
    }
    let place = place.parent().unwrap_or(place).to_owned();
    directories.insert(0, (parent, place));
    Ok(true)
}

fn directory_id(directory: &File) -> io::Result<DirectoryId> {
    let metadata = directory.metadata()?;
    Ok((metadata.dev(), metadata.ino()))
}

/// Returns the volumes, and the other places at which their content is mounted.
fn find_writable(volumes: &BTreeSet<PathBuf>) -> io::Result<Vec<(DirectoryId, PathBuf)>> {
    let mut paths = volumes.clone();
    let table = mounts::MountTable::read()?;
    for volume in volumes.iter().filter_map(|path| path.canonicalize().ok()) {
        paths.extend(table.other_places(&volume));
    }
    // Developers cannot write to a directory that the agent cannot find.
    let with_id = |path: PathBuf| {
        let metadata = fs::metadata(&path).ok()?;
        Some(((metadata.dev(), metadata.ino()), path))
    };
    Ok(paths.into_iter().filter_map(with_id).collect())
}

fn reversed_names(path: &Path) -> Vec<OsString> {
    let names = path.iter().filter(|name| *name != "/" && *name != ".");
    names.rev().map(OsStr::to_owned).collect()
}

fn file_type(metadata: &FileStat) -> SFlag {
    SFlag::from_bits_truncate(metadata.st_mode) & SFlag::S_IFMT
}

fn is_in_proc(link: &FileStat) -> bool {
    lstat("/proc/self")
        .is_ok_and(|own| file_type(&own) == SFlag::S_IFLNK && own.st_dev == link.st_dev)
}

fn leaves_volume(link: &Path) -> io::Error {
    io::Error::new(
        ErrorKind::PermissionDenied,
        format!(
            "the link {link:?} leads out of a writable volume: remove it, or name its target in the config"
        ),
    )
}
