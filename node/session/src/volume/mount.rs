//! Runs one mount: its sshfs, and its connection to the agent.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use mesh_config::api::sftp::UPGRADE;
use mesh_proto::backoff::Backoff;
use mesh_quic::random::Random;
use tokio::process::Child;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::relay::{BACKOFF_FIRST, BACKOFF_MAX, REFUSED_BACKOFF_MAX, SftpRelay};
use super::sshfs::{self, is_mounted, unmount};
use super::{START_TIMEOUT, VolumeContext, VolumeInfo};
use crate::api::ApiFailure;
use crate::intercept::WorkloadStream;

/// The time in which programs can close their files in an unmounted volume.
const CLOSE_GRACE: Duration = Duration::from_secs(2);

/// A mount at the agent, which holds the open files of one sshfs.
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
            "/v1/workloads/{}/volumes/{}?mount={id}&write={}&rewind=true",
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

/// A running sshfs. It is killed before its socket closes, which would make its reads look complete.
pub(super) struct Sshfs {
    child: Child,
    relay: SftpRelay,
}

/// The reason for which an sshfs no longer runs.
enum Ending {
    Stopped,
    Exited,
    FailedRead,
}

impl MountPoint {
    /// With `replace`, it first removes the uppermost mount in the namespaces.
    pub(super) async fn start(&self, replace: bool) -> Result<Sshfs> {
        let (child, socket) =
            sshfs::spawn(&self.volume, &self.source, self.join, replace, &self.log)?;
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

    /// Serves the mount until `stop`, and removes it.
    ///
    /// The mount of a killed sshfs rejects all operations. It stays, because writes to the directory below it would
    /// succeed without reaching the volume. In the namespaces, a new mount covers it; fusermount3 refuses to do that.
    pub(super) async fn run(
        self,
        mut sshfs: Sshfs,
        mut remote: RemoteMount,
        stop: CancellationToken,
    ) {
        let VolumeInfo { name, path, .. } = &self.volume;
        let mut is_covered = false;
        let failure = loop {
            match self.serve(sshfs, &mut remote, &stop).await {
                Ending::Stopped => break None,
                Ending::Exited => break Some("sshfs has exited".to_owned()),
                Ending::FailedRead if self.join.is_none() => break Some("a read failed".into()),
                Ending::FailedRead => {}
            }
            self.context.warn(format!(
                "volume {name}: a read failed, so all its open files and working directories are now invalid; mounting it again"
            ));
            let Some(next) = stop.run_until_cancelled(Box::pin(self.reopen())).await else {
                break None;
            };
            remote = next;
            sshfs = match self.start(is_covered).await {
                Ok(sshfs) => sshfs,
                Err(error) => break Some(format!("{error:#}")),
            };
            is_covered = true;
        };
        let remove = async {
            match failure {
                Some(why) if self.join.is_none() && is_mounted(&self.source).unwrap_or(true) => {
                    self.context.warn(format!(
                        "volume {name}: {why}, so it rejects all operations: end the programs \
                         that use it, run `mesh session mount {name} {path:?} --stop`, and mount \
                         it again"
                    ));
                    stop.cancelled().await;
                }
                Some(why) => self
                    .context
                    .warn(format!("volume {name} is no longer mounted: {why}")),
                None => {}
            }
            if let Err(error) = unmount(path, &self.source).await {
                self.context
                    .warn(format!("cannot unmount {path:?}: {error}"));
            }
            stop.cancel();
        };
        tokio::join!(remove, remote.connection.close());
    }

    /// Relays for one sshfs, and kills it.
    async fn serve(
        &self,
        mut sshfs: Sshfs,
        remote: &mut RemoteMount,
        stop: &CancellationToken,
    ) -> Ending {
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
        match (has_ended, sshfs.relay.has_failed_read()) {
            (false, _) => Ending::Stopped,
            (true, false) => Ending::Exited,
            (true, true) => Ending::FailedRead,
        }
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
