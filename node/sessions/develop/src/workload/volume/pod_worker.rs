//! The agent's end of a [worker](super::worker), which holds the open files of one mount in a pod.

use std::collections::BTreeSet;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::{Either, select, try_join};
use http::StatusCode;
use mesh_io::net::Socket;
use mesh_io::tasks::Tasks;
use mesh_sftp::{HANDLES_MAX, HEARTBEAT, RawPacket};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::rights::MountKey;
use super::worker::WorkerSettings;
use super::{Developer, RETENTION, RequestError, offer};
use crate::kubernetes::{Exec, FilesError, exec_files};
use crate::log_target;
use crate::remedy::Remedy;

/// The longest start. Sessions wait 10 s, and would report no reason.
const START_TIMEOUT: Duration = Duration::from_secs(8);

/// The longest wait for the responses to a batch, as in sessions. The pod's node may be lost.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a worker without open files outlasts the last stream, in seconds. Its session was probably killed.
const IDLE_SECONDS: u32 = 10;

enum WorkerJob {
    /// Requests, and the receiver of their responses. Without requests, it is a heartbeat.
    Execute(Vec<RawPacket>, oneshot::Sender<Vec<u8>>),
    /// Ends a worker without open files. The sender is dropped afterwards.
    Release(oneshot::Sender<()>),
}

/// Dropping it ends the worker.
pub(super) struct PodWorker {
    /// Identifies the data. A successor must serve the same.
    storage: String,
    jobs: mpsc::Sender<WorkerJob>,
    /// Completes each exchange, also if its stream is cut meanwhile.
    _task: Tasks,
}

impl PodWorker {
    /// Returns the mount's `earlier` worker if that still runs, or else a new one.
    pub(super) async fn resume(
        developer: &Developer,
        key: &MountKey,
        earlier: Option<Arc<Self>>,
    ) -> Result<Arc<Self>, RequestError> {
        let pinned = match earlier {
            Some(worker) if !worker.jobs.is_closed() => return Ok(worker),
            ended => ended.map(|worker| worker.storage.clone()),
        };
        let started = timeout(START_TIMEOUT, Box::pin(Self::start(developer, key, pinned))).await;
        let worker = started.map_err(|_| {
            unavailable(format!(
                "the mesh's container in the pod has not started yet: try again with `mesh session mount {} DIR`, or see `kubectl describe pod`",
                key.volume
            ))
        })??;
        Ok(Arc::new(worker))
    }

    /// Returns the responses.
    pub(super) async fn execute(&self, requests: Vec<RawPacket>) -> io::Result<Vec<u8>> {
        let (sender, responses) = oneshot::channel();
        // A failure drops the sender.
        let _ = self.jobs.send(WorkerJob::Execute(requests, sender)).await;
        responses.await.map_err(io::Error::other)
    }

    pub(super) fn send_heartbeat(&self) {
        // Fails if requests wait, which have the same effect.
        let _ = self
            .jobs
            .try_send(WorkerJob::Execute(Vec::new(), oneshot::channel().0));
    }

    /// Ends the worker unless it has open files, so that a series of short sessions does not fill the pod's memory.
    pub(super) async fn release(&self) {
        let (sender, done) = oneshot::channel();
        // Both fail if it has ended.
        let _ = self.jobs.send(WorkerJob::Release(sender)).await;
        let _ = done.await;
    }

    pub(super) async fn ended(&self) {
        self.jobs.closed().await;
    }

    async fn start(
        developer: &Developer,
        key: &MountKey,
        pinned: Option<String>,
    ) -> Result<Self, RequestError> {
        let agent = &developer.agent;
        let (table, discovered) = developer.discover(&key.workload.to_string(), false).await?;
        let offered = offer::pod_volumes(&agent.config().sessions, &table, &discovered.pod).volumes;
        let volume = offered.into_iter().find(|it| it.name == key.volume);
        let (volume, namespace) =
            (volume.zip(discovered.namespace.as_ref())).ok_or_else(|| key.not_found(agent))?;
        if let Some(why) = volume.read_only.filter(|_| key.query.write) {
            let message = format!("the volume {} is read-only, because {why}", key.volume);
            return Err(RequestError(StatusCode::FORBIDDEN, message));
        }
        let pod = volume
            .pod
            .as_ref()
            .map_err(|why| unavailable(why.clone()))?;
        let mut storage = pod.storage.clone();
        if volume.sub_path.file_name().is_some() {
            storage = format!("{:?} in {storage}", volume.sub_path);
        }
        check_pin(pinned.as_deref(), &storage)?;
        let exec = exec_files(&agent.kubernetes, namespace, pod, key.query.write).await;
        let exec = exec.map_err(|error| match error {
            FilesError::Unavailable(why) => unavailable(why),
            FilesError::Refused(why) => RequestError(StatusCode::FORBIDDEN, why),
        })?;
        let settings = WorkerSettings {
            volume: volume.volume.parse().map_err(|_| key.not_found(agent))?,
            sub_path: volume.sub_path.clone(),
            mount_points: volume.mount_points.clone(),
            mount: volume.mount.clone(),
            write: key.query.write,
            rewind: key.query.rewind,
            first_handle: u64::from_be_bytes(agent.random.bytes()),
            idle_seconds: IDLE_SECONDS,
            busy_seconds: RETENTION.as_secs().try_into().unwrap_or(u32::MAX),
        };
        let attached = Self::attach(exec, &settings, storage).await;
        attached.map_err(|why| {
            let why = why.trim_start_matches("error: ");
            unavailable(format!("in the pod {}: {why}", pod.name))
        })
    }

    async fn attach(
        exec: Exec,
        settings: &WorkerSettings,
        storage: String,
    ) -> Result<Self, String> {
        let Exec { mut socket, relay } = exec;
        let greet = async {
            let line = serde_json::to_string(settings)? + "\n";
            socket.write_all(line.as_bytes()).await?;
            socket.read_u32().await
        };
        let relay = match select(pin!(greet), relay).await {
            Either::Left((Ok(0), relay)) => relay,
            Either::Left((Ok(_), _)) => {
                return Err(format!(
                    "unexpected output: check {}",
                    Remedy::TapImage.name()
                ));
            }
            Either::Left((Err(_), relay)) => return Err(relay.await),
            Either::Right((why, _)) => return Err(why),
        };
        let (jobs, queue) = mpsc::channel(1);
        let mut task = Tasks::new("worker of a volume");
        task.spawn(async move {
            let why = tokio::select! {
                biased;
                why = relay => why,
                Err(error) = forward(socket, queue) => error.to_string(),
            };
            tracing::debug!(target: log_target::WORKLOAD, why, "the worker of a volume has ended");
        });
        Ok(Self {
            storage,
            jobs,
            _task: task,
        })
    }
}

fn unavailable(why: String) -> RequestError {
    RequestError(StatusCode::SERVICE_UNAVAILABLE, why)
}

fn check_pin(pinned: Option<&str>, storage: &str) -> Result<(), RequestError> {
    match pinned {
        Some(pinned) if pinned != storage => Err(RequestError(
            StatusCode::CONFLICT,
            format!(
                "the mount has {pinned}, but the workload now has {storage}: start a new session"
            ),
        )),
        _ => Ok(()),
    }
}

async fn forward(
    mut socket: Box<dyn Socket>,
    mut queue: mpsc::Receiver<WorkerJob>,
) -> io::Result<()> {
    let mut handles = BTreeSet::new();
    while let Some(job) = queue.recv().await {
        match job {
            WorkerJob::Execute(requests, receiver) => {
                let exchanged = exchange(&mut socket, &requests, &mut handles);
                // Fails if the stream was cut.
                let _ = receiver.send(timeout(RESPONSE_TIMEOUT, exchanged).await??);
            }
            WorkerJob::Release(_done) if handles.is_empty() => {
                queue.close();
                break;
            }
            WorkerJob::Release(_) => {}
        }
    }
    Ok(())
}

/// Reads while it writes, because the worker blocks when its output is full.
async fn exchange(
    socket: &mut Box<dyn Socket>,
    requests: &[RawPacket],
    handles: &mut BTreeSet<Vec<u8>>,
) -> io::Result<Vec<u8>> {
    let (mut reader, mut writer) = tokio::io::split(socket);
    let send = async {
        if requests.is_empty() {
            writer.write_all(HEARTBEAT).await?;
        }
        for request in requests {
            writer.write_all(&request.bytes).await?;
        }
        writer.flush().await
    };
    let receive = async {
        let (mut input, mut responses) = (BytesMut::new(), Vec::new());
        for request in requests {
            let response = loop {
                if let Some(response) = RawPacket::split_from(&mut input)? {
                    break response;
                }
                if reader.read_buf(&mut input).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            };
            if let Some(handle) = request.closed_handle() {
                handles.remove(handle);
            } else if handles.len() < HANDLES_MAX {
                handles.extend(response.opened_handle().map(Vec::from));
            }
            responses.extend_from_slice(&response.bytes);
        }
        Ok(responses)
    };
    Ok(try_join(send, receive).await?.1)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use mesh_io::net::pipe;
    use mesh_sftp::{SftpError, encode};
    use russh_sftp::protocol::{Close, Handle, Packet};

    use super::*;

    #[test]
    fn a_mount_never_moves_to_other_storage() {
        for (pinned, is_accepted) in [(None, true), (Some("db-0"), true), (Some("db-1"), false)] {
            assert_eq!(check_pin(pinned, "db-0").is_ok(), is_accepted, "{pinned:?}");
        }
    }

    #[tokio::test]
    async fn only_a_worker_without_open_files_is_released() {
        let worker = echoing_worker();
        let (id, handle) = (1, || "a".into());
        for (packet, is_released) in [
            (
                Packet::Handle(Handle {
                    id,
                    handle: handle(),
                }),
                false,
            ),
            (
                Packet::Close(Close {
                    id,
                    handle: "b".into(),
                }),
                false,
            ),
            (
                Packet::Close(Close {
                    id,
                    handle: handle(),
                }),
                true,
            ),
        ] {
            let bytes = encode(packet);
            worker.execute(vec![RawPacket { id, bytes }]).await.unwrap();
            worker.release().await;
            assert_eq!(worker.jobs.is_closed(), is_released);
        }
    }

    #[tokio::test]
    async fn the_response_for_a_cut_stream_does_not_reach_the_next() {
        let worker = echoing_worker();
        // More bytes than the pipe holds.
        let batch = |id| {
            let bytes = SftpError::Io.response(id);
            Vec::from_iter(std::iter::repeat_n(bytes, 10_000).map(|bytes| RawPacket { id, bytes }))
        };
        assert!(worker.execute(batch(1)).now_or_never().is_none());
        let responses = worker.execute(batch(2)).await.unwrap();
        assert_eq!(responses, SftpError::Io.response(2).repeat(10_000));
    }

    /// Returns each request as its response.
    fn echoing_worker() -> PodWorker {
        let (socket, far) = pipe::pair();
        let (jobs, queue) = mpsc::channel(1);
        let mut task = Tasks::new("test");
        task.spawn(forward(socket, queue).map(drop));
        task.spawn(async {
            let (mut reader, mut writer) = tokio::io::split(far);
            let _ = tokio::io::copy(&mut reader, &mut writer).await;
        });
        PodWorker {
            storage: String::new(),
            jobs,
            _task: task,
        }
    }
}
