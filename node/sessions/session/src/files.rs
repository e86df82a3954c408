//! Decides where the files of a workload may appear. They never cover a path of the developer's machine.

use std::fs::Permissions;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use mesh_api::kube::SERVICE_ACCOUNT;
use mesh_api::workload::is_file_path;
use mesh_files::atomic::{self, Durability, FileAccess};
use nix::unistd::{AccessFlags, Uid, access};

use super::isolation::Mode;

/// Directories of the system's programs and of the kernel.
const PROTECTED: &[&str] = &[
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib32",
    "/lib64",
    "/dev",
    "/proc",
    "/sys",
    "/etc/profile.d",
];

/// The working directory of many images. The system has nothing there.
const APPLICATION: &str = "/usr/src/app";

/// Starts of the paths at which a file makes the developer's tools run commands.
const TOOL_CONFIGS: &[&str] = &[
    "/etc/apt/",
    "/etc/bash",
    "/etc/cron.",
    "/etc/crontab",
    "/etc/fish/",
    "/etc/gitconfig",
    "/etc/pam.d/",
    "/etc/ssh/",
    "/etc/sudoers",
    "/etc/vim",
    "/etc/zsh",
];

/// Like [`place`], but stricter: anyone who can edit a manifest chooses the path and the mode.
pub(super) fn place_of_pod(path: &Path, mode: Mode) -> Result<PathBuf, String> {
    let resolved = place(path, mode)?;
    let text = format!("{}/", resolved.display());
    if TOOL_CONFIGS.iter().any(|start| text.starts_with(start)) {
        return Err("configures the tools of this machine".into());
    }
    // The project of a container is usually on the host's disk, where hooks run and secrets get committed.
    let is_project = |directory: &&Path| mode != Mode::Namespace && directory.join(".git").exists();
    if let Some(project) = resolved.ancestors().find(is_project) {
        return Err(format!("is in the Git repository {}", project.display()));
    }
    if resolved.iter().any(|part| part == ".git") {
        return Err("configures Git".into());
    }
    Ok(resolved)
}

/// Returns `path` with its links resolved, or the reason why the file is withheld.
pub(super) fn place(path: &Path, mode: Mode) -> Result<PathBuf, String> {
    if mode == Mode::Host {
        return Err("--names creates no files on this machine".into());
    }
    if !is_file_path(path) {
        return Err("is not an absolute path".into());
    }
    match path.symlink_metadata() {
        Ok(_) => return Err("exists on this machine".into()),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error.to_string()),
    }
    let ancestor = existing_ancestor(path);
    let directory = ancestor
        .canonicalize()
        .map_err(|error| format!("{}: {error}", ancestor.display()))?;
    let resolved = directory.join(path.strip_prefix(ancestor).unwrap_or(path));
    let home = std::env::home_dir()
        .map(|home| home.canonicalize().unwrap_or(home))
        .filter(|home| home != "/");
    if let Some(protected) = PROTECTED
        .iter()
        .filter(|_| !resolved.starts_with(APPLICATION))
        .map(PathBuf::from)
        .chain(home)
        .find(|dir| resolved.starts_with(dir))
    {
        return Err(format!("is below {}", protected.display()));
    }
    if resolved.to_string_lossy().starts_with("/etc/ld.so") {
        return Err("configures the dynamic linker".into());
    }
    // In a namespace, the directory that receives a file accepts no other new entries.
    if mode == Mode::Namespace && is_for_writing(&directory) {
        return Err(format!("your programs write to {}", directory.display()));
    }
    // Almost every pod has these files. They replace only the link, so that `/run` keeps following the host.
    if mode == Mode::Namespace
        && ancestor == Path::new("/var/run")
        && path.starts_with(SERVICE_ACCOUNT)
    {
        return Ok(path.into());
    }
    Ok(resolved)
}

/// Returns the longest start of `path` that exists.
pub(super) fn existing_ancestor(path: &Path) -> &Path {
    path.ancestors()
        .find(|ancestor| ancestor.symlink_metadata().is_ok())
        .unwrap_or(Path::new("/"))
}

/// Creates a file and its directories. Fails if the file exists, unless it `replaces` one, which is atomic.
pub(super) fn write(path: &Path, content: &[u8], mode: u32, replaces: bool) -> io::Result<()> {
    std::fs::create_dir_all(path.parent().unwrap_or(path))?;
    if replaces {
        return atomic::write(path, content, FileAccess::Mode(mode), Durability::Unsynced);
    }
    let mut file = std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(content)?;
    file.set_permissions(Permissions::from_mode(mode))
}

/// Creates or replaces a file of the session itself in one step, with the mode 0600.
pub(super) fn replace_private(path: &Path, text: &str) -> io::Result<()> {
    atomic::write(
        path,
        text.as_bytes(),
        FileAccess::Private,
        Durability::Unsynced,
    )
}

fn is_for_writing(directory: &Path) -> bool {
    if Uid::effective().is_root() {
        directory
            .metadata()
            .is_ok_and(|metadata| metadata.mode() & 0o002 != 0)
    } else {
        access(directory, AccessFlags::W_OK).is_ok()
    }
}
