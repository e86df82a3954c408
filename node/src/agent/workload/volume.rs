//! Serves volumes. A mount keeps its open files while the session replaces one short stream with the next, so it neither
//! holds up the drain of a proxy nor ends with it.

mod attributes;
mod files;
mod listing;
mod open_paths;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Response};
use bytes::BytesMut;
use cap_std::fs::Dir;
use http::{HeaderMap, StatusCode, header};
use mesh_proto::name::ServiceName;
use mesh_proto::principal::Principal;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, MissedTickBehavior, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::files::VolumeFiles;
use super::{AgentContext, Developer, REQUEST_TIMEOUT, RequestError, beside, close};
use crate::api::sftp::{HEARTBEAT, RawPacket, UPGRADE};
use crate::api::workload::EVENTS_DURATION;
use crate::api::workload::WorkloadName;
use crate::config::VolumeConfig;
use crate::io::net::Socket;

/// The most mounts of an agent, and of one user. Each occupies at most one thread.
const MOUNTS_MAX: usize = 256;
const USER_MOUNTS_MAX: usize = 64;

/// The most open files and directories of an agent, and of one user.
const ALL_HANDLES_MAX: usize = 8192;
const USER_HANDLES_MAX: usize = 2048;

/// The most requests that a thread executes at a time.
const BATCH_MAX: usize = 16;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The least duration of a stream, so that a mount makes progress through a proxy that the agent is leaving.
const STREAM_DURATION_MIN: Duration = Duration::from_secs(1);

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
}

#[derive(PartialEq, Eq, Deserialize)]
pub(super) struct MountQuery {
    mount: u64,
    #[serde(default)]
    write: bool,
    /// Set by sessions that send no `READDIR` before the previous one has its response.
    #[serde(default)]
    rewind: bool,
}

#[derive(PartialEq, Eq)]
struct MountKey {
    user: Principal,
    workload: WorkloadName,
    volume: ServiceName,
    query: MountQuery,
}

impl MountKey {
    fn audit(&self, why: Option<&str>, message: &str) {
        tracing::info!(target: "audit", who = %self.user, action = %"volume", name = %self.volume, write = self.query.write, workload = %self.workload, why, "{message}");
    }

    /// Returns the volume if the current config permits this mount. Its `write` is that of the mount.
    fn authorize(&self, agent: &Arc<AgentContext>) -> Result<VolumeConfig, RequestError> {
        let Self {
            user,
            volume: name,
            query,
            ..
        } = self;
        let developer = Developer {
            agent: agent.clone(),
            user: user.clone(),
        };
        let agent = &agent.name;
        let found = developer
            .table(&self.workload)?
            .into_iter()
            .flat_map(|workload| workload.volumes)
            .find(|volume| volume.name == *name);
        match found {
            None => Err(RequestError(
                StatusCode::NOT_FOUND,
                format!(
                    "{agent} offers no volume \"{name}\" to {user}: check workload.volumes and workload.who at {agent}"
                ),
            )),
            Some(volume) if query.write && !volume.write => Err(RequestError(
                StatusCode::FORBIDDEN,
                format!(
                    "{agent} does not permit writing to the volume {name}: leave out --write, or set write = true in workload.volumes at {agent}"
                ),
            )),
            Some(volume) => Ok(VolumeConfig {
                write: query.write,
                ..volume
            }),
        }
    }
}

struct Mount {
    key: MountKey,
    config: VolumeConfig,
    files: Arc<tokio::sync::Mutex<VolumeFiles>>,
    /// Shared by all mounts of the user.
    user_handles: Arc<Semaphore>,
    /// Cuts the last stream.
    cut: CancellationToken,
    connected_at: Instant,
}

impl Mount {
    fn is_unused(&self) -> bool {
        Arc::strong_count(&self.files) == 1
    }

    fn end(&self, why: &str) {
        self.cut.cancel();
        self.key.audit(Some(why), "closed a volume");
    }
}

/// Ends the mounts that have expired or lost their rights.
pub(crate) async fn supervise_volumes(agent: Arc<AgentContext>) {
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
        workload,
        volume,
        query: query?.0,
    };
    let config = key
        .authorize(&developer.agent)
        .inspect_err(|RequestError(_, why)| key.audit(Some(why), "refused"))?;
    let (path, mut paths) = (config.path.clone(), developer.paths());
    let open_root = move || {
        paths
            .directory(&path)
            .map_err(|error| format!("{}: {error}", path.display()))
    };
    let root = developer.read_files(&config.path, open_root).await?;
    // The channel has room for the only request of this socket.
    let _ = upgraded.try_send(VolumeStream::new(&developer.agent, key, config, root)?);
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, UPGRADE)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// One stream of a mount.
pub(super) struct VolumeStream {
    /// Opened for each stream, because deployments replace directories.
    root: Arc<Dir>,
    files: Arc<tokio::sync::Mutex<VolumeFiles>>,
    cut: CancellationToken,
}

impl VolumeStream {
    fn new(
        agent: &AgentContext,
        key: MountKey,
        config: VolumeConfig,
        root: Dir,
    ) -> Result<Self, RequestError> {
        let mut mounts = agent.volumes.lock();
        let user_handles = match mounts.iter().find(|mount| mount.key.user == key.user) {
            Some(other) => other.user_handles.clone(),
            None => Arc::new(Semaphore::new(USER_HANDLES_MAX)),
        };
        let files = if let Some(index) = mounts
            .iter()
            .position(|mount| mount.key == key && mount.config == config)
        {
            let earlier = mounts.remove(index);
            // A delayed request of a lost stream must not follow those of this one.
            earlier.cut.cancel();
            earlier.files
        } else {
            make_room(&mut mounts, &key.user).ok_or_else(|| {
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
            let first_handle = u64::from_be_bytes(agent.random.bytes());
            Arc::new(tokio::sync::Mutex::new(VolumeFiles::new(
                config.clone(),
                key.query.rewind,
                [agent.volumes.handles.clone(), user_handles.clone()],
                first_handle,
            )))
        };
        let cut = CancellationToken::new();
        mounts.push(Mount {
            key,
            config,
            files: files.clone(),
            user_handles,
            cut: cut.clone(),
            connected_at: Instant::now(),
        });
        Ok(Self {
            root: Arc::new(root),
            files,
            cut,
        })
    }

    /// Serves the stream. It ends in order only if each executed request has its response.
    pub(super) async fn serve(
        self,
        mut socket: Box<dyn Socket>,
        mut forwarding: impl Future + Unpin,
        leaving: &CancellationToken,
    ) {
        let work = async {
            let served = timeout(REQUEST_TIMEOUT, self.respond(&mut socket, leaving));
            match beside(&mut forwarding, served)
                .await
                .unwrap_or_else(|elapsed| Err(elapsed.into()))
            {
                Ok(()) => close(socket, forwarding, REQUEST_TIMEOUT).await,
                Err(error) => tracing::debug!(%error, "a stream of a volume failed"),
            }
        };
        tokio::select! {
            biased;
            () = self.cut.cancelled() => {}
            () = work => {}
        }
    }

    async fn respond(
        &self,
        socket: &mut Box<dyn Socket>,
        leaving: &CancellationToken,
    ) -> io::Result<()> {
        let mut end = pin!(timeout(EVENTS_DURATION, async {
            sleep(STREAM_DURATION_MIN).await;
            leaving.cancelled().await;
        }));
        let mut heartbeats = tokio::time::interval(HEARTBEAT_INTERVAL);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut input = BytesMut::new();
        loop {
            let batch = std::iter::from_fn(|| RawPacket::split_from(&mut input).transpose())
                .take(BATCH_MAX)
                .collect::<io::Result<Vec<_>>>()?;
            let is_idle = batch.is_empty();
            let mut responses = pin!(self.execute(batch));
            loop {
                tokio::select! {
                    biased;
                    _ = &mut end, if is_idle => return Ok(()),
                    _ = heartbeats.tick() => send(socket, HEARTBEAT).await?,
                    responses = &mut responses, if !is_idle => break send(socket, &responses?).await?,
                    read = socket.read_buf(&mut input), if is_idle => match read? {
                        0 => return Ok(()),
                        _ => break,
                    },
                }
            }
        }
    }

    /// Executes requests in order, because sshfs sends dependent ones without waiting.
    async fn execute(&self, batch: Vec<RawPacket>) -> io::Result<Vec<u8>> {
        let mut files = self.files.clone().lock_owned().await;
        let root = self.root.clone();
        #[expect(
            clippy::disallowed_methods,
            reason = "a slow file system must not stop the shard"
        )]
        let responses = tokio::task::spawn_blocking(move || {
            batch
                .iter()
                .map(|request| files.respond(&root, request))
                .collect::<Vec<_>>()
                .concat()
        });
        Ok(responses.await?)
    }
}

/// At a limit, ends the oldest unused mount, whose session has probably ended. Returns `None` if there is none.
fn make_room(mounts: &mut Vec<Mount>, user: &Principal) -> Option<()> {
    let is_own = |mount: &Mount| mount.key.user == *user;
    let is_user_full = mounts.iter().filter(|mount| is_own(mount)).count() >= USER_MOUNTS_MAX;
    if is_user_full || mounts.len() >= MOUNTS_MAX {
        let index = mounts
            .iter()
            .position(|mount| mount.is_unused() && (is_own(mount) || !is_user_full))?;
        mounts.remove(index).end("replaced");
    }
    Some(())
}

async fn send(socket: &mut Box<dyn Socket>, bytes: &[u8]) -> io::Result<()> {
    socket.write_all(bytes).await?;
    socket.flush().await
}
