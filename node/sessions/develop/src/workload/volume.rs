//! Serves volumes. A mount keeps its open files while the session replaces one short stream with the next, so it neither
//! holds up the drain of a proxy nor ends with it.

mod attributes;
mod effect;
mod files;
mod listing;
mod mount_guard;
pub(super) mod offer;
mod open_paths;
mod owner;
mod pod_worker;
mod rights;
mod stream;
#[cfg(test)]
mod tests;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Response};
use cap_std::fs::Dir;
use http::{HeaderMap, StatusCode, header};
use mesh_api::workload::WorkloadName;
use mesh_config::VolumeConfig;
use mesh_proto::name::ServiceName;
use mesh_proto::principal::Principal;
use mesh_sftp::UPGRADE;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::files::VolumeFiles;
use self::pod_worker::PodWorker;
use self::rights::{MountConfig, MountKey, MountQuery};
use self::stream::FileServer;
pub(super) use self::stream::VolumeStream;
pub use self::worker::serve_pod_volume;
use super::{Developer, RequestError};
use crate::DevelopContext;

/// The most mounts of an agent, and of one user. Each occupies at most one thread.
const MOUNTS_MAX: usize = 256;
const USER_MOUNTS_MAX: usize = 64;

/// The most open files and directories of an agent, and of one user.
const ALL_HANDLES_MAX: usize = 8192;
const USER_HANDLES_MAX: usize = 2048;

/// How long a mount is kept after the start of its last stream, and the interval of that check.
const RETENTION: Duration = Duration::from_secs(120);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The mounts of an agent's volumes.
pub(crate) struct VolumeMounts {
    /// In the order of their last streams.
    mounts: Mutex<Vec<Mount>>,
    added: Notify,
    handles: Arc<Semaphore>,
}

impl Default for VolumeMounts {
    fn default() -> Self {
        Self {
            mounts: Mutex::default(),
            added: Notify::new(),
            handles: Arc::new(Semaphore::new(ALL_HANDLES_MAX)),
        }
    }
}

impl std::fmt::Debug for VolumeMounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VolumeMounts").finish_non_exhaustive()
    }
}

impl VolumeMounts {
    fn lock(&self) -> MutexGuard<'_, Vec<Mount>> {
        self.mounts.lock()
    }

    /// Returns the last worker of a mount. The mount does not expire while its session tries to resume it, so that it
    /// stays tied to its storage.
    fn last_worker(&self, key: &MountKey, config: &MountConfig) -> Option<Arc<PodWorker>> {
        let mut mounts = self.lock();
        let mount = mounts.iter_mut().find(|mount| mount.is(key, config))?;
        mount.connected_at = Instant::now();
        match &mount.files {
            OpenFiles::Local(_) => None,
            OpenFiles::Pod(worker) => Some(worker.clone()),
        }
    }
}

struct Mount {
    key: MountKey,
    config: MountConfig,
    files: OpenFiles,
    /// Shared by all mounts of the user.
    user_handles: Arc<Semaphore>,
    /// Cuts the last stream.
    cut: CancellationToken,
    connected_at: Instant,
}

/// The holder of a mount's open files.
enum OpenFiles {
    Local(Arc<tokio::sync::Mutex<VolumeFiles>>),
    Pod(Arc<PodWorker>),
}

/// A volume that was opened for a stream.
enum OpenVolume {
    Directory(Dir, VolumeConfig),
    Pod(Arc<PodWorker>),
}

impl Mount {
    fn is(&self, key: &MountKey, config: &MountConfig) -> bool {
        self.key == *key && self.config == *config
    }

    fn is_unused(&self) -> bool {
        match &self.files {
            OpenFiles::Local(files) => Arc::strong_count(files) == 1,
            OpenFiles::Pod(worker) => Arc::strong_count(worker) == 1,
        }
    }

    fn end(&self, why: &str) {
        self.cut.cancel();
        self.key.audit(Some(why), "closed a volume");
    }
}

/// Ends the mounts that have expired or lost their rights.
pub(crate) async fn supervise_volumes(agent: Arc<DevelopContext>) {
    let volumes = &agent.volumes;
    let mut config = agent.config.changes();
    loop {
        volumes.lock().retain(|mount| {
            if mount.key.authorize(&agent).ok().as_ref() != Some(&mount.config) {
                mount.end("config");
            } else if mount.is_unused() && mount.connected_at.elapsed() > RETENTION {
                mount.end("expired");
            }
            !mount.cut.is_cancelled()
        });
        let has_mounts = !volumes.lock().is_empty();
        tokio::select! {
            biased;
            () = volumes.added.notified() => {}
            () = config.changed(), if has_mounts => {}
            () = sleep(EXPIRY_INTERVAL), if has_mounts => {}
        }
    }
}

/// Accepts a stream of a mount, and sends it to the owner of the socket.
pub(super) async fn open(
    State(developer): State<Developer>,
    Extension(upgraded): Extension<mpsc::Sender<VolumeStream>>,
    Path((workload, volume)): Path<(WorkloadName, ServiceName)>,
    headers: HeaderMap,
    query: Result<Query<MountQuery>, QueryRejection>,
) -> Result<Response, RequestError> {
    if headers
        .get(header::UPGRADE)
        .is_none_or(|protocol| protocol != UPGRADE)
    {
        return Err(RequestError(
            StatusCode::BAD_REQUEST,
            format!("a volume needs the header `Upgrade: {UPGRADE}`"),
        ));
    }
    let key = MountKey {
        user: developer.user.clone(),
        workload: developer.resolved(workload),
        volume,
        query: query?.0,
    };
    let audit = |RequestError(_, why): &RequestError| key.audit(Some(why), "refused");
    let config = key.authorize(&developer.agent).inspect_err(audit)?;
    let volume = match &config {
        MountConfig::Directory(volume) => {
            let (path, mut paths) = (volume.path.clone(), developer.paths());
            let open_root = move || {
                paths
                    .directory(&path)
                    .map(Dir::from_std_file)
                    .map_err(|error| format!("{}: {error}", path.display()))
            };
            let root = developer.read_files(&volume.path, open_root).await?;
            OpenVolume::Directory(root, volume.clone())
        }
        MountConfig::Pod { .. } => {
            let earlier = developer.agent.volumes.last_worker(&key, &config);
            let worker = PodWorker::resume(&developer, &key, earlier).await;
            OpenVolume::Pod(worker.inspect_err(|error| {
                if error.0.is_client_error() {
                    audit(error);
                }
            })?)
        }
    };
    // The channel has room for the only request of this socket.
    let _ = upgraded.try_send(add_stream(&developer.agent, key, config, volume)?);
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, UPGRADE)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Continues the mount of `key`, or adds it.
fn add_stream(
    agent: &DevelopContext,
    key: MountKey,
    config: MountConfig,
    volume: OpenVolume,
) -> Result<VolumeStream, RequestError> {
    let mut mounts = agent.volumes.lock();
    let user_handles = match mounts
        .iter()
        .find(|mount| mount.key.user.principal == key.user.principal)
    {
        Some(other) => other.user_handles.clone(),
        None => Arc::new(Semaphore::new(USER_HANDLES_MAX)),
    };
    let earlier = if let Some(index) = mounts.iter().position(|mount| mount.is(&key, &config)) {
        let earlier = mounts.remove(index);
        // A delayed request of a lost stream must not follow those of this one.
        earlier.cut.cancel();
        Some(earlier.files)
    } else {
        make_room(&mut mounts, &key.user.principal).ok_or_else(|| {
            RequestError(
                StatusCode::TOO_MANY_REQUESTS,
                format!(
                    "{} has too many mounted volumes: end some sessions",
                    agent.name
                ),
            )
        })?;
        key.audit(None, "opened a volume");
        agent.volumes.added.notify_one();
        None
    };
    let (files, server) = match volume {
        OpenVolume::Pod(worker) => (OpenFiles::Pod(worker.clone()), FileServer::Pod(worker)),
        OpenVolume::Directory(root, config) => {
            let files = match earlier {
                Some(OpenFiles::Local(files)) => files,
                Some(OpenFiles::Pod(_)) | None => {
                    Arc::new(tokio::sync::Mutex::new(VolumeFiles::new(
                        config,
                        key.query.rewind,
                        [agent.volumes.handles.clone(), user_handles.clone()],
                        u64::from_be_bytes(agent.random.bytes()),
                    )))
                }
            };
            let server = FileServer::Directory(Arc::new(root), files.clone());
            (OpenFiles::Local(files), server)
        }
    };
    let cut = CancellationToken::new();
    mounts.push(Mount {
        key,
        config,
        files,
        user_handles,
        cut: cut.clone(),
        connected_at: Instant::now(),
    });
    Ok(VolumeStream { server, cut })
}

/// At a limit, ends the oldest unused mount, whose session has probably ended. Returns `None` if there is none.
fn make_room(mounts: &mut Vec<Mount>, user: &Principal) -> Option<()> {
    let is_own = |mount: &Mount| mount.key.user.principal == *user;
    let is_user_full = mounts.iter().filter(|mount| is_own(mount)).count() >= USER_MOUNTS_MAX;
    if is_user_full || mounts.len() >= MOUNTS_MAX {
        let index = mounts
            .iter()
            .position(|mount| mount.is_unused() && (is_own(mount) || !is_user_full))?;
        mounts.remove(index).end("replaced");
    }
    Some(())
}
