//! `mesh tap files`: serves one mount in a pod, on standard input and output. It has one thread and no runtime, because
//! its memory counts against the pod's limit.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use bytes::BytesMut;
use cap_std::fs::Dir;
use mesh_config::VolumeConfig;
use mesh_proto::name::ServiceName;
use mesh_sftp::{HANDLES_MAX, HEARTBEAT, RawPacket};
use nix::unistd::{alarm, geteuid};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::files::VolumeFiles;
use super::mount_guard::MountGuard;
use super::owner::Owners;
use crate::kubernetes::MountPoints;

/// The longest first line, and the most bytes of one read.
const INPUT_BYTES_MAX: usize = 64 << 10;

/// The longest wait for the first line, in seconds.
const START_SECONDS: u32 = 30;

/// The first line of the input, in JSON. The command has no arguments, because an admission policy pins it.
#[derive(Serialize, Deserialize)]
pub(super) struct WorkerSettings {
    /// A directory in the working directory.
    pub(super) volume: ServiceName,
    pub(super) sub_path: PathBuf,
    pub(super) mount_points: MountPoints,
    /// The path at which the application sees it.
    pub(super) mount: PathBuf,
    pub(super) write: bool,
    pub(super) rewind: bool,
    pub(super) first_handle: u64,
    /// The silence that ends the worker while it has no open file.
    pub(super) idle_seconds: u32,
    /// The same with open files, and the longest time for one request.
    pub(super) busy_seconds: u32,
}

/// Sends a heartbeat once the volume is open, and then responds to SFTP requests until the input ends. After a silence,
/// `SIGALRM` ends the process, also if its output or its file system is stuck.
pub fn serve_pod_volume() -> Result<()> {
    alarm::set(START_SECONDS);
    let mut input = BufReader::with_capacity(INPUT_BYTES_MAX, io::stdin().lock());
    // `Stdout` would write at each line end.
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut line = Vec::new();
    (input.by_ref().take(INPUT_BYTES_MAX as u64)).read_until(b'\n', &mut line)?;
    let settings: WorkerSettings = serde_json::from_slice(&line).context(
        "the first line is not that of an agent: give the agent and its containers the same image",
    )?;
    let (volume, root) = open_root(&settings)?;
    let mounts = MountGuard::new(&volume, &settings.mount_points, settings.write)?;
    let config = VolumeConfig {
        name: settings.volume,
        path: settings.mount.clone(),
        mount: settings.mount,
        write: settings.write,
    };
    let permits = [HANDLES_MAX; 2].map(Semaphore::new).map(Arc::new);
    let mut files = VolumeFiles::new(config, settings.rewind, permits, settings.first_handle);
    files.mounts = mounts;
    files.owners = (settings.write && geteuid().is_root()).then(Owners::default);
    output.write_all(HEARTBEAT)?;
    let mut requests = BytesMut::new();
    loop {
        while let Some(request) = RawPacket::split_from(&mut requests)? {
            alarm::set(settings.busy_seconds.max(1));
            output.write_all(&files.respond(&root, &request))?;
        }
        let seconds = if files.has_open_files() {
            settings.busy_seconds
        } else {
            settings.idle_seconds
        };
        alarm::set(seconds.max(1));
        let received = input.fill_buf()?;
        if received.is_empty() {
            return Ok(());
        }
        requests.extend_from_slice(received);
        let length = received.len();
        input.consume(length);
    }
}

/// Returns the volume and its `subPath`, which therefore cannot lead to another volume.
fn open_root(settings: &WorkerSettings) -> Result<(Dir, Dir)> {
    let (name, part) = (settings.volume.as_str(), &settings.sub_path);
    let volume = Dir::open_ambient_dir(".", cap_std::ambient_authority())
        .and_then(|volumes| volumes.open_dir(name))
        .with_context(|| format!("cannot open the volume {name}"))?;
    let root = volume.open_dir(Path::new(".").join(part));
    // The directory may be open only as a path, which needs no permission.
    let root = root.and_then(|root| root.entries().map(|_| root));
    root.map(|root| (volume, root)).map_err(|error| {
        if error.kind() == ErrorKind::NotADirectory {
            return anyhow!(
                "the subPath {part:?} is a file, and sessions mount only directories: mount its directory in the pod"
            );
        }
        let (path, user) = (Path::new(name).join(part), geteuid());
        anyhow!("cannot open {path:?} as the user {user}: {error}")
    })
}
