//! Serves one stream of a mount.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use cap_std::fs::Dir;
use futures_util::future::OptionFuture;
use mesh_api::workload::EVENTS_DURATION;
use mesh_io::disk::FileOperation;
use mesh_io::net::Socket;
use mesh_io::tasks::or_pending;
use mesh_sftp::{HEARTBEAT, RawPacket};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{MissedTickBehavior, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::files::VolumeFiles;
use super::pod_worker::PodWorker;
use crate::log_target;
use crate::workload::{IdleEnd, REQUEST_TIMEOUT, beside, close};

/// The most requests that a thread executes at a time.
const BATCH_MAX: usize = 16;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The least duration of a late stream, so that a mount makes progress through a proxy that the agent is leaving.
const STREAM_DURATION_MIN: Duration = Duration::from_secs(1);

pub(in crate::workload) struct VolumeStream {
    pub(super) server: FileServer,
    pub(super) cut: CancellationToken,
}

/// Executes the requests of a stream.
pub(super) enum FileServer {
    /// The directory is opened for each stream, because deployments replace directories.
    Directory(Arc<Dir>, Arc<tokio::sync::Mutex<VolumeFiles>>),
    Pod(Arc<PodWorker>),
}

impl VolumeStream {
    /// Serves the stream. It ends in order only if each executed request has its response.
    pub(in crate::workload) async fn serve(
        self,
        mut socket: Box<dyn Socket>,
        mut forwarding: impl Future + Unpin,
        idle_end: &IdleEnd,
    ) {
        let work = async {
            let served = timeout(REQUEST_TIMEOUT, self.respond(&mut socket, idle_end));
            match beside(&mut forwarding, served)
                .await
                .unwrap_or_else(|elapsed| Err(elapsed.into()))
            {
                Ok(()) => close(socket, forwarding, REQUEST_TIMEOUT).await,
                Err(error) => {
                    tracing::debug!(target: log_target::WORKLOAD, %error, "a stream of a volume failed");
                }
            }
        };
        tokio::select! {
            biased;
            () = self.cut.cancelled() => {}
            () = work => {}
        }
    }

    async fn respond(&self, socket: &mut Box<dyn Socket>, idle_end: &IdleEnd) -> io::Result<()> {
        let mut end = pin!(timeout(EVENTS_DURATION, async {
            if idle_end.is_late {
                sleep(STREAM_DURATION_MIN).await;
            }
            idle_end.token.cancelled().await;
        }));
        let mut heartbeats = tokio::time::interval(HEARTBEAT_INTERVAL);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let worker = match &self.server {
            FileServer::Directory(..) => None,
            FileServer::Pod(worker) => Some(&**worker),
        };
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
                    // The next stream starts another worker.
                    () = or_pending(worker.map(PodWorker::ended)), if is_idle => return Ok(()),
                    _ = heartbeats.tick() => {
                        worker.inspect(|worker| worker.send_heartbeat());
                        send(socket, HEARTBEAT).await?;
                    }
                    responses = &mut responses, if !is_idle => break send(socket, &responses?).await?,
                    read = socket.read_buf(&mut input), if is_idle => match read? {
                        0 => {
                            OptionFuture::from(worker.map(PodWorker::release)).await;
                            return Ok(());
                        }
                        _ => break,
                    },
                }
            }
        }
    }

    /// Executes requests in order, because a session sends dependent ones without waiting.
    async fn execute(&self, batch: Vec<RawPacket>) -> io::Result<Vec<u8>> {
        let (root, mut files) = match &self.server {
            FileServer::Directory(root, files) => (root.clone(), files.clone().lock_owned().await),
            FileServer::Pod(worker) => return worker.execute(batch).await,
        };
        #[expect(
            clippy::disallowed_methods,
            reason = "a slow file system must not stop the shard"
        )]
        let responses = mesh_io::tasks::spawn_blocking(move || {
            let _operation = FileOperation::begin(files.directory());
            batch
                .iter()
                .map(|request| files.respond(&root, request))
                .collect::<Vec<_>>()
                .concat()
        });
        Ok(responses.await?)
    }
}

async fn send(socket: &mut Box<dyn Socket>, bytes: &[u8]) -> io::Result<()> {
    socket.write_all(bytes).await?;
    socket.flush().await
}
