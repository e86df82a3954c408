//! Starts sshfs, and removes its mounts.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context as _, Result};
use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Pid, Uid, User};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use super::VolumeInfo;
use crate::isolation::{find_program, missing_program, sudo_user};
use crate::processes::{self, Launch};

const DEVICE: &str = "/dev/fuse";

/// `dcache_timeout`: by default, sshfs would hide the workload's changes for 20 s.
/// `attr_timeout`: the kernel would cut a replaced file to its previous size. It now queries the cache of sshfs, which
/// each `open` renews.
/// `sshfs_sync`: a failed write would be reported only by `close`, whose result most programs ignore.
/// `sync_readdir`: the agent could not distinguish a second listing of an open directory from requests sent in advance.
/// `renamexdev`: `mv` copies to another file system in the volume only after `EXDEV`.
const OPTIONS: &str = "passive,no_check_root,dcache_timeout=1,attr_timeout=0,sshfs_sync,\
    sync_readdir,workaround=renamexdev,subtype=mesh";

/// The paths of sshfs and fusermount3, found before the first mount, because `PATH` may lead into a volume.
static PROGRAMS: OnceLock<(Option<PathBuf>, Option<PathBuf>)> = OnceLock::new();

/// Returns what this host lacks for volumes, with the remedy.
pub(crate) fn problem() -> Option<String> {
    let missing = PROGRAMS
        .get()
        .map_or_else(|| missing_program("sshfs", "sshfs"), |_| None);
    missing.or_else(|| {
        let error = File::options().read(true).write(true).open(DEVICE).err()?;
        let command = if error.kind() == ErrorKind::PermissionDenied { "chmod 666 /dev/fuse" } else { "modprobe fuse" };
        Some(format!("cannot open {DEVICE}: run \"sudo {command}\", or give a container --device {DEVICE} --cap-add SYS_ADMIN"))
    })
}

/// Starts sshfs, with `join` in the namespaces of that process. Also returns the socket on which it speaks SFTP.
pub(super) fn spawn(
    volume: &VolumeInfo,
    source: &str,
    join: Option<u32>,
    replace: bool,
    log: &Path,
) -> Result<(Child, UnixStream)> {
    let (program, _) =
        PROGRAMS.get_or_init(|| (find_program("sshfs"), find_program("fusermount3")));
    let (near, far) = std::os::unix::net::UnixStream::pair()?;
    near.set_nonblocking(true)?;
    let child = processes::hidden_verb("launch-sshfs")?
        .arg(format!("--parent={}", Pid::this()))
        .args(join.map(|pid| format!("--join={pid}")))
        .args(replace.then_some("--replace"))
        .args(volume.write.then_some("--write"))
        .args(["--source", source, "--directory"])
        .arg(&volume.path)
        .arg(program.as_ref().context("sshfs is not installed")?)
        .current_dir("/")
        // Ctrl-C must reach only the command.
        .process_group(0)
        .stdin(OwnedFd::from(far.try_clone()?))
        .stdout(OwnedFd::from(far))
        .stderr(File::create(log)?)
        .spawn()
        .context("cannot start sshfs")?;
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
    let program = PROGRAMS
        .get()
        .map_or_else(|| find_program("fusermount3"), |(_, found)| found.clone())
        .ok_or_else(|| io::Error::other("fusermount3 is not installed"))?;
    let output = Command::new(program).arg("-uz").arg(path).output().await?;
    if is_mounted(source)? {
        return Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim(),
        ));
    }
    Ok(())
}

/// Arguments of the hidden verb `launch-sshfs`.
#[derive(Debug, clap::Args)]
pub struct LaunchSshfs {
    #[arg(long)]
    source: String,
    #[arg(long)]
    directory: PathBuf,
    #[arg(long)]
    write: bool,
    /// First remove the uppermost mount at the directory.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    launch: Launch,
}

impl LaunchSshfs {
    /// Replaces this process, which must have one thread, with sshfs.
    pub fn exec(&self) -> Result<Infallible> {
        let mut command = std::process::Command::new(&self.launch.program);
        command.args(["-f", "-o", &self.options()?, ":/"]);
        self.launch.prepare()?;
        // With this signal, sshfs unmounts after the session was killed.
        nix::sys::prctl::set_pdeathsig(Signal::SIGTERM)?;
        let device = self
            .launch
            .join
            .map(|_| self.mount())
            .transpose()
            .context("cannot mount")?;
        match &device {
            Some(device) => command.arg(format!("/dev/fd/{}", device.as_raw_fd())),
            None => command.arg(&self.directory),
        };
        Err(command.exec()).context("cannot run sshfs")
    }

    fn options(&self) -> Result<String> {
        let (mut uid, mut gid) = (Uid::effective(), Gid::effective());
        let mut options = format!(
            "{OPTIONS},fsname={},{}",
            self.source,
            if self.write { "rw" } else { "ro" }
        );
        if let Some(user) = sudo_user().filter(|_| self.launch.join.is_none()) {
            uid = Uid::from_raw(user);
            gid = User::from_uid(uid)?.map_or(gid, |user| user.gid);
            options += ",allow_other,default_permissions";
        }
        // The relay checks links for all versions of sshfs. The check of newer ones rejects each `..`.
        let help = std::process::Command::new(&self.launch.program)
            .arg("--help")
            .output()
            .context("cannot run sshfs")?;
        if String::from_utf8_lossy(&help.stdout).contains("no_contain_symlinks") {
            options += ",no_contain_symlinks";
        }
        Ok(format!("{options},uid={uid},gid={gid}"))
    }

    /// Mounts in the namespaces, so that sshfs needs no capability. It inherits the returned device.
    fn mount(&self) -> nix::Result<OwnedFd> {
        if self.replace {
            umount2(&self.directory, MntFlags::MNT_DETACH)?;
        }
        let device = nix::fcntl::open(DEVICE, OFlag::O_RDWR, nix::sys::stat::Mode::empty())?;
        let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        flags.set(MsFlags::MS_RDONLY, !self.write);
        let options = format!(
            "fd={},rootmode=40000,user_id={},group_id={}",
            device.as_raw_fd(),
            Uid::effective(),
            Gid::effective()
        );
        mount(
            Some(self.source.as_str()),
            &self.directory,
            Some("fuse.mesh"),
            flags,
            Some(options.as_str()),
        )?;
        Ok(device)
    }
}
