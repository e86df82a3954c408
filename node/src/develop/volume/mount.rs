//! Runs one mount: its sshfs, and its connection to the agent.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use mesh_proto::backoff::Backoff;
use tokio::process::Child;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::relay::{BACKOFF_FIRST, BACKOFF_MAX, REFUSED_BACKOFF_MAX, SftpRelay};
use super::sshfs::{self, unmount};
use super::{START_TIMEOUT, VolumeContext, VolumeInfo};
use crate::develop::api::ApiFailure;
use crate::develop::intercept::AgentConnection;
use crate::random::Random;
use crate::sftp::UPGRADE;

/// The time in which programs can close their files in an unmounted volume.
const CLOSE_GRACE: Duration = Duration::from_secs(2);

/// A mount at the agent, which holds the open files of one sshfs.
pub(super) struct RemoteMount {
    uri: String,
    connection: AgentConnection,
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
        let (connection, _) = AgentConnection::upgrade(&context.api, &uri, UPGRADE).await?;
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

/// A running sshfs. It is killed before its socket closes, which would make its reads look complete.
pub(super) struct Sshfs {
    child: Child,
    relay: SftpRelay,
}

impl MountPoint {
    pub(super) async fn start(&self) -> Result<Sshfs> {
        let (child, socket) = sshfs::spawn(&self.volume, &self.source, self.join, &self.log)?;
        let mut relay = SftpRelay::new(socket);
        if !matches!(timeout(START_TIMEOUT, relay.receive()).await, Ok(Ok(()))) {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            bail!(
                "sshfs cannot mount {}: {}",
                self.volume.path.display(),
                log.lines().last().unwrap_or("it does not respond")
            );
        }
        Ok(Sshfs { child, relay })
    }

    /// Serves the mount until `stop`, and removes it. After a failed read, it mounts the volume again.
    pub(super) async fn run(
        self,
        mut sshfs: Sshfs,
        mut remote: RemoteMount,
        stop: CancellationToken,
    ) {
        let VolumeInfo { name, path, .. } = &self.volume;
        while self.serve(sshfs, &mut remote, &stop).await {
            self.context.warn(format!(
                "volume {name}: a read failed, so all its open files and working directories are now invalid; mounting it again"
            ));
            // Until then, the dead mount rejects all operations, and hides the directory below it.
            let Some(next) = stop.run_until_cancelled(Box::pin(self.reopen())).await else {
                break;
            };
            remote = next;
            // If this fails, so does the start.
            let _ = unmount(path, &self.source).await;
            sshfs = match self.start().await {
                Ok(sshfs) => sshfs,
                Err(error) => {
                    self.context
                        .warn(format!("volume {name} is no longer mounted: {error:#}"));
                    break;
                }
            };
        }
        if let Err(error) = unmount(path, &self.source).await {
            self.context
                .warn(format!("cannot unmount {path:?}: {error}"));
        }
        stop.cancel();
        remote.connection.close().await;
    }

    /// Relays for one sshfs, and kills it. Returns whether a read has failed.
    async fn serve(
        &self,
        mut sshfs: Sshfs,
        remote: &mut RemoteMount,
        stop: &CancellationToken,
    ) -> bool {
        let (context, VolumeInfo { name, path, .. }) = (&self.context, &self.volume);
        let mut relaying = Box::pin(sshfs.relay.run(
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
            // Programs outside the session may still have open files. sshfs exits when they have closed them.
            let closed = futures_util::future::join(unmount(path, &self.source), &mut relaying);
            if timeout(CLOSE_GRACE, closed).await.is_err() {
                context.warn(format!("volume {name} was unmounted while in use"));
            }
        }
        drop(relaying);
        // Fails if it has exited.
        let _ = sshfs.child.kill().await;
        let has_failed_read = sshfs.relay.has_failed_read();
        if has_ended && !has_failed_read {
            context.warn(format!(
                "volume {name} is no longer mounted: sshfs has exited"
            ));
        }
        has_ended && has_failed_read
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

    async fn reopen(&self) -> RemoteMount {
        let mut failures = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
        let mut refusals = Backoff::new(BACKOFF_FIRST, REFUSED_BACKOFF_MAX);
        loop {
            let pause = match RemoteMount::open(&self.context, &self.volume).await {
                Ok(remote) => return remote,
                Err(ApiFailure::Temporary(_)) => failures.next_delay(),
                Err(ApiFailure::Final(why)) => {
                    self.context
                        .warn(format!("volume {} is unavailable: {why}", self.volume.name));
                    refusals.next_delay()
                }
            };
            sleep(pause).await;
        }
    }
}
