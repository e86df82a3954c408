//! The process that serves the kernel's requests for one mount, and the removal of mounts.
//!
//! It is not the session's process, because only a process with one thread can join the session's namespaces.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::OnceLock;

use anyhow::{Context as _, Result, bail};
use caps::CapSet;
use fuser::asynchronous::AsyncAdapter;
use fuser::{MountOption, SessionACL};
use nix::mount::{MntFlags, umount2};
use nix::unistd::{Gid, Pid, Uid, User};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::runtime::Handle;

use super::VolumeInfo;
use super::client::SftpClient;
use super::file_system::FileSystem;
use super::fuse::FuseVolume;
use crate::isolation::{find_program, missing_program, sudo_user};
use crate::processes::{self, Parent};

const DEVICE: &str = "/dev/fuse";

/// The path of fusermount3, found before the first mount, because `PATH` may lead into a volume.
static FUSERMOUNT: OnceLock<Option<PathBuf>> = OnceLock::new();

fn fusermount() -> Option<&'static Path> {
    FUSERMOUNT
        .get_or_init(|| find_program("fusermount3"))
        .as_deref()
}

/// Returns what this host lacks for volumes, with the remedy.
pub(crate) fn problem() -> Option<String> {
    let error = File::options().read(true).write(true).open(DEVICE).err()?;
    let command = if error.kind() == ErrorKind::PermissionDenied {
        "chmod 666 /dev/fuse"
    } else {
        "modprobe fuse"
    };
    Some(format!(
        "cannot open {DEVICE}: run \"sudo {command}\", or give a container --device {DEVICE} --cap-add SYS_ADMIN"
    ))
}

/// Starts the process, with `join` in the namespaces of that process. Also returns the socket on which it speaks SFTP.
pub(super) fn spawn(
    volume: &VolumeInfo,
    source: &str,
    join: Option<u32>,
    log: &Path,
) -> Result<(Child, UnixStream)> {
    fusermount();
    let (near, far) = std::os::unix::net::UnixStream::pair()?;
    near.set_nonblocking(true)?;
    let child = processes::hidden_verb("serve-volume")?
        .arg(format!("--parent={}", Pid::this()))
        .args(join.map(|pid| format!("--join={pid}")))
        .args(volume.write.then_some("--write"))
        .args(["--source", source, "--directory"])
        .arg(&volume.path)
        .current_dir("/")
        // Ctrl-C must reach only the command.
        .process_group(0)
        .stdin(OwnedFd::from(far))
        .stdout(Stdio::null())
        .stderr(File::create(log)?)
        .spawn()
        .context("cannot start the file system")?;
    Ok((child, UnixStream::from_std(near)?))
}

/// Returns whether a mount with this source exists outside the namespaces.
pub(super) fn is_mounted(source: &str) -> io::Result<bool> {
    let start = format!("{source} ");
    Ok(fs::read("/proc/self/mounts")?
        .split(|byte| *byte == b'\n')
        .any(|line| line.starts_with(start.as_bytes())))
}

/// Removes the mount with this source from `path`, if it exists outside the namespaces.
pub(crate) async fn unmount(path: &Path, source: &str) -> io::Result<()> {
    if !is_mounted(source)?
        || umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).is_ok()
    {
        return Ok(());
    }
    let program = fusermount().ok_or_else(|| io::Error::other("fusermount3 is not installed"))?;
    let output = Command::new(program).arg("-uz").arg(path).output().await?;
    if is_mounted(source)? {
        return Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim(),
        ));
    }
    Ok(())
}

/// Arguments of the hidden verb `serve-volume`.
#[derive(Debug, clap::Args)]
pub struct ServeVolume {
    #[arg(long)]
    source: String,
    #[arg(long)]
    directory: PathBuf,
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    parent: Parent,
}

impl ServeVolume {
    /// Prepares this process, which must have one thread.
    pub fn prepare(&self) -> Result<()> {
        self.parent.attach()?;
        // The process outlives a killed session until it has removed its mount.
        Ok(nix::sys::prctl::set_pdeathsig(None)?)
    }

    /// Serves the mount until it is removed, or the session has ended. The runtime must have one thread.
    pub async fn run(&self) -> Result<()> {
        let is_outside = self.parent.join.is_none();
        // A search after the mount could wait for this thread.
        if is_outside
            && fusermount().is_none()
            && !Uid::effective().is_root()
            && let Some(problem) = missing_program("fusermount3", "fuse3")
        {
            bail!(problem);
        }
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        let socket = UnixStream::from_std(socket)?;

        let client = SftpClient::new();
        let system = FileSystem::new(client.clone());
        let kernel = system.kernel.clone();
        let (config, owner) = self.settings()?;
        let volume = AsyncAdapter::with_runtime(FuseVolume::new(system, owner), Handle::current());
        let session = fuser::Session::new(volume, &self.directory, &config)?;
        kernel.get_or_init(|| session.notifier());
        if !is_outside {
            // Joining the namespaces has given this process all capabilities there, which only the mount needed.
            caps::clear(None, CapSet::Permitted)?;
        }

        #[expect(
            clippy::disallowed_methods,
            reason = "fuser blocks while it waits for the kernel"
        )]
        let served = mesh_io::tasks::spawn_blocking(move || session.run());
        tokio::select! {
            biased;
            _ = client.run(socket) => {}
            result = served => return Ok(result??),
        }
        if is_outside {
            unmount(&self.directory, &self.source).await?;
        }
        Ok(())
    }

    /// Returns the options of the mount, and the owner that its files appear to have.
    fn settings(&self) -> Result<(fuser::Config, (Uid, Gid))> {
        let mut config = fuser::Config::default();
        config.mount_options = vec![
            MountOption::FSName(self.source.clone()),
            MountOption::Subtype("mesh".into()),
            if self.write {
                MountOption::RW
            } else {
                MountOption::RO
            },
        ];
        let Some(user) = sudo_user().filter(|_| self.parent.join.is_none()) else {
            return Ok((config, (Uid::effective(), Gid::effective())));
        };
        config.acl = SessionACL::All;
        config.mount_options.push(MountOption::DefaultPermissions);
        let uid = Uid::from_raw(user);
        let gid = User::from_uid(uid)?.map_or(Gid::effective(), |user| user.gid);
        Ok((config, (uid, gid)))
    }
}
