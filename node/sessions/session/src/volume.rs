//! The mounted volumes of a session.
//!
//! For each mount, a child process implements the file system, and turns the kernel's requests into SFTP. The session
//! relays that to the agent, over one connection after another.
//!
//! The session's process must never access a path in one of them: its only thread would wait for itself.

mod attributes;
mod client;
mod file_system;
mod fuse;
mod inodes;
mod mount;
mod open_file;
mod relay;
mod server;
mod walk;

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mesh_api::workload::{VOLUMES_MAX, WorkloadName, WorkloadVolume};
use mesh_io::tasks::Tasks;
use mesh_proto::name::ServiceName;
use mesh_quic::random::Random;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::mount::{MountPoint, RemoteMount};
pub use self::server::ServeVolume;
pub(crate) use self::server::problem;
pub(super) use self::server::unmount;
use super::api::WorkloadApi;
use super::files;
use super::isolation::Mode;
use super::namespace::Namespaces;
use super::undo_journal::{Change, SessionDir};

/// The most mounts of a session.
const MOUNTS_MAX: usize = 2 * VOLUMES_MAX;

/// The longest wait for the agent, and for the mount.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest wait until a mount has ended.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A mount of a volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VolumeInfo {
    pub name: ServiceName,
    /// Absolute, and without links.
    pub path: PathBuf,
    pub write: bool,
    /// Whether the mount is outside the session's namespaces.
    pub outside: bool,
}

/// The parts of a session that its volumes use.
pub(super) struct VolumeContext {
    pub(super) api: WorkloadApi,
    pub(super) workload: WorkloadName,
    /// Whether the session was started with `--write`.
    pub(super) write: bool,
    pub(super) moved: Arc<Notify>,
    pub(super) warnings: mpsc::Sender<String>,
}

impl VolumeContext {
    fn warn(&self, text: String) {
        // Fails if many warnings wait.
        let _ = self.warnings.try_send(text);
    }
}

struct LocalMount {
    info: VolumeInfo,
    /// Also cancelled when the mount has ended by itself.
    stop: CancellationToken,
    task: Tasks,
}

pub(super) struct SessionVolumes {
    context: Arc<VolumeContext>,
    mounts: Vec<LocalMount>,
    /// The volumes that do not appear at the workload's paths, each with the reason.
    pub(super) withheld: BTreeMap<String, String>,
}

impl SessionVolumes {
    pub(super) fn new(context: VolumeContext) -> Self {
        Self {
            context: Arc::new(context),
            mounts: Vec::new(),
            withheld: BTreeMap::new(),
        }
    }

    /// Returns the mounts at the workload's own paths. Call it before files are created, which may lie in a volume.
    pub(super) fn plan(&mut self, volumes: &[WorkloadVolume], mode: Mode) -> Vec<VolumeInfo> {
        let mut planned = Vec::new();
        for WorkloadVolume { name, mount, write } in volumes.iter().take(VOLUMES_MAX) {
            match place(mount, mode) {
                Ok(path) => planned.push(VolumeInfo {
                    name: name.clone(),
                    path,
                    write: *write && self.context.write,
                    outside: mode != Mode::Namespace,
                }),
                Err(why) => {
                    self.withheld.insert(
                        name.to_string(),
                        format!(
                            "{}: {why}; use `mesh session mount {name} DIR`",
                            mount.display()
                        ),
                    );
                }
            }
        }
        planned
    }

    /// A failure only withholds its volume, because the developer may not need it.
    pub(super) async fn start(
        &mut self,
        planned: Vec<VolumeInfo>,
        directory: &SessionDir,
        mut namespaces: Option<&mut Namespaces>,
    ) {
        for volume in planned {
            let name = volume.name.to_string();
            if let Err(error) =
                Box::pin(self.mount(volume, directory, namespaces.as_deref_mut())).await
            {
                self.withheld.insert(name, format!("{error:#}"));
            }
        }
    }

    /// Mounts a volume on a directory that the developer has chosen.
    pub(super) async fn add(&mut self, volume: VolumeInfo, directory: &SessionDir) -> Result<()> {
        let path = &volume.path;
        self.ensure_not_mounted(path)?;
        match fs::read_dir(path) {
            Ok(mut entries) => ensure!(
                entries.next().is_none(),
                "{} is not empty: choose a new or an empty directory",
                path.display()
            ),
            Err(error) => ensure!(
                error.kind() == ErrorKind::NotFound,
                "cannot mount on {}: {error}",
                path.display()
            ),
        }
        Box::pin(self.mount(volume, directory, None)).await
    }

    /// Fails if `path` is in a mount outside the namespaces.
    pub(super) fn ensure_not_mounted(&self, path: &Path) -> Result<()> {
        match self
            .list()
            .iter()
            .find(|volume| volume.outside && path.starts_with(&volume.path))
        {
            Some(volume) => bail!(
                "{} is in the mounted volume {}: choose another place",
                path.display(),
                volume.name
            ),
            None => Ok(()),
        }
    }

    pub(super) fn list(&self) -> Vec<VolumeInfo> {
        self.mounts
            .iter()
            .filter(|mount| !mount.stop.is_cancelled())
            .map(|mount| mount.info.clone())
            .collect()
    }

    /// Ends the selected mounts.
    pub(super) async fn stop(&mut self, selects: impl Fn(&VolumeInfo) -> bool) {
        let stopped = self.mounts.extract_if(.., |mount| {
            mount.stop.is_cancelled() || selects(&mount.info)
        });
        futures_util::future::join_all(stopped.map(|mut mount| async move {
            mount.stop.cancel();
            mount.task.shutdown(STOP_TIMEOUT).await;
        }))
        .await;
    }

    async fn mount(
        &mut self,
        info: VolumeInfo,
        directory: &SessionDir,
        mut namespaces: Option<&mut Namespaces>,
    ) -> Result<()> {
        self.stop(|_| false).await;
        ensure!(
            self.mounts.len() < MOUNTS_MAX,
            "a session has at most {MOUNTS_MAX} mounts: end one with --stop"
        );
        self.ensure_not_mounted(&info.path)?;
        if let Some(problem) = problem() {
            bail!(problem);
        }
        let context = self.context.clone();
        let (name, path) = (&info.name, info.path.clone());
        let remote = timeout(START_TIMEOUT, RemoteMount::open(&context, &info))
            .await
            .with_context(|| format!("{} does not respond", context.api.agent))??;
        let source = format!(
            "mesh-{name}-{:08x}",
            u32::from_be_bytes(Random::system().bytes())
        );
        let join = match &mut namespaces {
            Some(namespaces) => {
                namespaces.add_directory(&path).await?;
                Some(namespaces.init_pid().context("namespace-init has exited")?)
            }
            None => {
                create_directory(&path, directory)?;
                directory.record(&Change::Mount {
                    path: path.clone(),
                    source: source.clone(),
                })?;
                None
            }
        };
        let point = MountPoint {
            context,
            volume: info.clone(),
            source,
            join,
            log: directory.path.join("volume.log"),
        };
        let server = point.start().await?;
        let stop = CancellationToken::new();
        let mut mount = LocalMount {
            info,
            stop: stop.clone(),
            task: Tasks::new("volume"),
        };
        mount.task.spawn(Box::pin(point.run(server, remote, stop)));
        self.mounts.push(mount);
        match namespaces {
            // Commands must not start before the kernel has fetched the owner of the mount's top.
            Some(namespaces) => namespaces.add_directory(&path).await,
            None => Ok(()),
        }
    }
}

/// Applies the rules for files, except that a volume may cover an empty directory in which programs do not write.
fn place(path: &Path, mode: Mode) -> Result<PathBuf, String> {
    if ![Mode::Namespace, Mode::Container].contains(&mode) {
        return Err("is not created on the host".into());
    }
    if !fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) {
        return files::place(path, mode);
    }
    let mut resolved = files::place(&path.join("entry"), Mode::Namespace)?;
    resolved.pop();
    Ok(resolved)
}

pub(super) fn create_directory(path: &Path, session: &SessionDir) -> Result<()> {
    let missing: Vec<_> = path
        .ancestors()
        .take_while(|directory| directory.symlink_metadata().is_err())
        .collect();
    for directory in missing.into_iter().rev() {
        session.record(&Change::Directory(directory.into()))?;
        fs::create_dir(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }
    Ok(())
}
