//! Runs one mount: its server, and its connection to the agent.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use mesh_quic::random::Random;
use mesh_sftp::UPGRADE;
use tokio::process::Child;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::relay::SftpRelay;
use super::server::{self, is_mounted, unmount};
use super::{START_TIMEOUT, VolumeContext, VolumeInfo};
use crate::api::ApiFailure;
use crate::intercept::WorkloadStream;

/// The time in which programs can close their files in an unmounted volume.
const CLOSE_GRACE: Duration = Duration::from_secs(2);

/// A mount at the agent, which holds the open files of one local mount.
pub(super) struct RemoteMount {
    uri: String,
    connection: WorkloadStream,
}

impl RemoteMount {
    pub(super) async fn open(
        context: &VolumeContext,
        volume: &VolumeInfo,
    ) -> Result<Self, ApiFailure> {
        let id = u64::from_be_bytes(Random::system().bytes());
        let uri = format!(
            "/v1/workloads/{}/volumes/{}?mount={id}&write={}",
            context.workload, volume.name, volume.write
        );
        let (connection, _) = WorkloadStream::upgrade(&context.api, &uri, UPGRADE).await?;
        Ok(Self { uri, connection })
    }
}

/// The settings of a mount on this host.
pub(super) struct MountPoint {
    pub(super) context: Arc<VolumeContext>,
    pub(super) volume: VolumeInfo,
    /// Its name in the table of mounts.
    pub(super) source: String,
    /// The process in whose namespaces it is.
    pub(super) join: Option<u32>,
    pub(super) log: PathBuf,
}

/// The process that serves a mount.
pub(super) struct MountServer {
    child: Child,
    relay: SftpRelay,
}

impl MountPoint {
    pub(super) async fn start(&self) -> Result<MountServer> {
        let (child, socket) = server::spawn(&self.volume, &self.source, self.join, &self.log)?;
        let mut relay = SftpRelay::new(socket);
        if !matches!(timeout(START_TIMEOUT, relay.receive()).await, Ok(Ok(()))) {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            let why = log.lines().last().unwrap_or("its process does not respond");
            bail!(
                "cannot mount {}: {}",
                self.volume.path.display(),
                why.trim_start_matches("error: ")
            );
        }
        Ok(MountServer { child, relay })
    }

    /// Serves the mount until `stop`, and removes it.
    ///
    /// The mount of a killed process rejects all operations. It stays, because writes to the directory below it would
    /// succeed without reaching the volume.
    pub(super) async fn run(
        self,
        server: MountServer,
        mut remote: RemoteMount,
        stop: CancellationToken,
    ) {
        let VolumeInfo { name, path, .. } = &self.volume;
        let has_exited = self.serve(server, &mut remote, &stop).await;
        let remove = async {
            if has_exited && self.join.is_none() && is_mounted(&self.source).unwrap_or(true) {
                self.context.warn(format!(
                    "volume {name}: its process has exited, so it rejects all operations: end the \
                     programs that use it, run `mesh session mount {name} {path:?} --stop`, and \
                     mount it again"
                ));
                stop.cancelled().await;
            } else if has_exited {
                self.context.warn(format!(
                    "volume {name} is no longer mounted: its process has exited"
                ));
            }
            if let Err(error) = unmount(path, &self.source).await {
                self.context
                    .warn(format!("cannot unmount {path:?}: {error}"));
            }
            stop.cancel();
        };
        tokio::join!(remove, remote.connection.close());
    }

    /// Relays for the process, and kills it. Returns whether it had exited before `stop`.
    async fn serve(
        &self,
        mut server: MountServer,
        remote: &mut RemoteMount,
        stop: &CancellationToken,
    ) -> bool {
        let (context, VolumeInfo { name, path, .. }) = (&self.context, &self.volume);
        let mut relaying = Box::pin(server.relay.run(
            context,
            name,
            &remote.uri,
            &mut remote.connection,
        ));
        let served = async {
            tokio::select! {
                _ = &mut relaying => {}
                () = self.load_top() => drop((&mut relaying).await),
            }
        };
        let has_ended = stop.run_until_cancelled(served).await.is_some();
        if !has_ended && self.join.is_none() {
            // Programs outside the session may still have open files. The process exits when they have closed them.
            let closed = futures_util::future::join(unmount(path, &self.source), &mut relaying);
            if timeout(CLOSE_GRACE, closed).await.is_err() {
                context.warn(format!("volume {name} was unmounted while in use"));
            }
        }
        drop(relaying);
        // Fails if it has exited.
        let _ = server.child.kill().await;
        has_ended
    }

    /// Makes the kernel fetch the owner of the mount's top. In the namespaces, it permits no new entry there until then.
    async fn load_top(&self) {
        if let Some(pid) = self.join {
            let mut path = std::ffi::OsString::from(format!("/proc/{pid}/root"));
            path.push(&self.volume.path);
            // On another thread. If it fails, the first listing has the same effect.
            let _ = tokio::fs::metadata(path).await;
        }
    }
}
