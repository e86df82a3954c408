//! The leases of a session: each `exec` holds an open connection, over which it receives the session's messages.
//!
//! The session writes one [`LeaseEvent`] per line, in JSON. The holder writes nothing, and releases its lease by
//! ending its direction, which the kernel also does when it is killed.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::control::{self, SessionState};
use crate::io::tasks::Tasks;

/// The name of the socket in the session's directory.
const NAME: &str = "leases";

/// The most leases of a session; further clients wait.
const LEASES_MAX: usize = 1024;

/// The most events that wait for a holder. One that reads too slowly loses the oldest.
const EVENTS_MAX: usize = 64;

/// The time in which holders can receive the last events.
const FINISH_GRACE: Duration = Duration::from_secs(1);

const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

#[derive(Serialize, Deserialize)]
pub(crate) enum LeaseEvent {
    /// The first event of each lease.
    Granted,
    /// The session has started, with this directory.
    Started(OsString),
    Changed(Box<SessionState>),
    Warning(String),
    /// A notice about the connection to a proxy.
    Connection {
        text: String,
        object: Value,
        is_success: bool,
    },
    /// The last event of a released lease, if the session continues.
    Released,
    /// The response to a release, if the session does not continue.
    Ending,
    /// The session has undone its changes, except for these files.
    Ended(Vec<PathBuf>),
    /// The last event of a session.
    Exited(Option<SessionFailure>),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SessionFailure {
    pub(crate) message: String,
    pub(crate) is_usage: bool,
}

/// Sends events to all holders, without waiting.
#[derive(Clone)]
pub(crate) struct LeaseSender(broadcast::Sender<Arc<LeaseEvent>>);

impl LeaseSender {
    pub(crate) fn send(&self, event: LeaseEvent) {
        // Fails if there is no holder.
        let _ = self.0.send(Arc::new(event));
    }
}

/// The session's side of its leases.
pub(crate) struct Leases {
    table: LeaseTable,
    finished: CancellationToken,
    tasks: Tasks,
}

impl Leases {
    /// Without a `first` lease, the session does not depend on leases. With one, it ends with its last.
    pub(crate) fn new(first: Option<UnixStream>) -> Self {
        let table = LeaseTable {
            events: LeaseSender(broadcast::Sender::new(EVENTS_MAX)),
            count: watch::Sender::new(LeaseCount {
                held: usize::from(first.is_none()),
                is_ending: false,
            }),
        };
        let mut tasks = Tasks::new("leases");
        if let Some(stream) = first {
            table.grant(stream, &mut tasks);
        }
        Self {
            table,
            finished: CancellationToken::new(),
            tasks,
        }
    }

    pub(crate) fn sender(&self) -> LeaseSender {
        self.table.events.clone()
    }

    /// Grants leases through a socket in the session's directory.
    pub(crate) fn listen(&mut self, directory: &Path) -> Result<()> {
        let listener =
            control::listen(directory, NAME).context("cannot create the socket of the session")?;
        let (table, finished) = (self.table.clone(), self.finished.clone());
        self.tasks.spawn(async move {
            let mut holders = Tasks::new("lease");
            loop {
                tokio::select! {
                    () = finished.cancelled() => break,
                    accepted = listener.accept(), if holders.len() < LEASES_MAX => match accepted {
                        Ok((stream, _)) => table.grant(stream, &mut holders),
                        Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                    },
                    () = holders.reap() => {}
                }
            }
            holders.shutdown(FINISH_GRACE).await;
        });
        Ok(())
    }

    /// Completes when the last lease was released. No further one is granted then.
    pub(crate) fn all_released(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut count = self.table.count.subscribe();
        async move {
            let _ = count.wait_for(|count| count.held == 0).await;
        }
    }

    /// Grants no further lease, and makes the holders wait for [`Self::finish`].
    pub(crate) fn begin_end(&self) {
        self.table.count.send_modify(|count| count.is_ending = true);
    }

    pub(crate) async fn finish(mut self, failure: Option<SessionFailure>) {
        self.begin_end();
        self.table.events.send(LeaseEvent::Exited(failure));
        self.finished.cancel();
        self.tasks.shutdown(FINISH_GRACE).await;
    }
}

/// The holder's side of a lease.
pub(crate) struct Lease(Lines<BufReader<UnixStream>>);

/// The response to a request for a lease.
pub(crate) enum LeaseResponse {
    Granted(Lease),
    Ending,
    /// The session is of an earlier version.
    Unsupported,
}

impl Lease {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self(BufReader::new(stream).lines())
    }

    pub(crate) async fn request(directory: &Path) -> Result<LeaseResponse> {
        control::in_time(directory, async {
            let mut lease = match control::connect(directory, NAME).await {
                Ok(stream) => Self::new(stream),
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    return LeaseResponse::Unsupported;
                }
                Err(_) => return LeaseResponse::Ending,
            };
            match lease.next().await {
                Some(_) => LeaseResponse::Granted(lease),
                None => LeaseResponse::Ending,
            }
        })
        .await
    }

    /// Returns `None` when the session has closed the connection. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<LeaseEvent> {
        loop {
            // A later version may send other events.
            if let Ok(event) = serde_json::from_str(&self.0.next_line().await.ok()??) {
                return Some(event);
            }
        }
    }

    pub(crate) async fn release(&mut self) {
        // After an error, `next` reports the end.
        let _ = self.0.get_mut().get_mut().shutdown().await;
    }
}

struct LeaseCount {
    /// A session that does not depend on leases holds one itself.
    held: usize,
    is_ending: bool,
}

#[derive(Clone)]
struct LeaseTable {
    events: LeaseSender,
    count: watch::Sender<LeaseCount>,
}

impl LeaseTable {
    /// Closes the connection if the session is ending.
    fn grant(&self, stream: UnixStream, tasks: &mut Tasks) {
        let is_granted = self.count.send_if_modified(|count| {
            count.held += usize::from(!count.is_ending);
            !count.is_ending
        });
        if is_granted {
            tasks.spawn(self.clone().serve(stream, self.events.0.subscribe()));
        }
    }

    /// Returns whether the session is ending.
    fn release(&self) -> bool {
        self.count.send_modify(|count| {
            count.held -= 1;
            count.is_ending |= count.held == 0;
        });
        self.count.borrow().is_ending
    }

    async fn serve(self, mut stream: UnixStream, mut events: broadcast::Receiver<Arc<LeaseEvent>>) {
        let mut is_held = true;
        let mut event = Arc::new(LeaseEvent::Granted);
        while write(&mut stream, &event).await.is_ok()
            && !matches!(*event, LeaseEvent::Released | LeaseEvent::Exited(_))
        {
            event = tokio::select! {
                // The holder first gets the messages that its command has caused.
                biased;
                received = events.recv() => match received {
                    Ok(event) => event,
                    Err(RecvError::Lagged(count)) => Arc::new(LeaseEvent::Warning(format!(
                        "this terminal has missed {count} messages of the session"
                    ))),
                    Err(RecvError::Closed) => break,
                },
                _ = stream.read_u8(), if is_held => {
                    is_held = false;
                    Arc::new(if self.release() { LeaseEvent::Ending } else { LeaseEvent::Released })
                }
            };
        }
        if is_held {
            self.release();
        }
    }
}

async fn write(stream: &mut UnixStream, event: &LeaseEvent) -> io::Result<()> {
    let mut line = serde_json::to_vec(event)?;
    line.push(b'\n');
    stream.write_all(&line).await
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn granted(directory: &Path) -> Lease {
        match Lease::request(directory).await.unwrap() {
            LeaseResponse::Granted(lease) => lease,
            LeaseResponse::Ending | LeaseResponse::Unsupported => panic!("no lease"),
        }
    }

    #[tokio::test]
    async fn last_release_ends_the_session() {
        let directory = tempfile::tempdir().unwrap();
        let request = async || Lease::request(directory.path()).await.unwrap();
        assert!(matches!(request().await, LeaseResponse::Unsupported));
        let (first, served) = UnixStream::pair().unwrap();
        let mut leases = Leases::new(Some(served));
        leases.listen(directory.path()).unwrap();
        let mut last = granted(directory.path()).await;
        let mut first = Lease::new(first);
        first.release().await;
        assert!(matches!(first.next().await, Some(LeaseEvent::Granted)));
        assert!(matches!(first.next().await, Some(LeaseEvent::Released)));
        last.release().await;
        assert!(matches!(last.next().await, Some(LeaseEvent::Ending)));
        leases.all_released().await;
        assert!(matches!(request().await, LeaseResponse::Ending));
        leases.finish(None).await;
        assert!(matches!(last.next().await, Some(LeaseEvent::Exited(None))));
    }

    #[tokio::test]
    async fn holder_that_does_not_read_blocks_no_other() {
        let directory = tempfile::tempdir().unwrap();
        let mut leases = Leases::new(None);
        leases.listen(directory.path()).unwrap();
        let _stopped = granted(directory.path()).await;
        let mut reader = granted(directory.path()).await;
        for _ in 0..EVENTS_MAX * 4 {
            leases.sender().send(LeaseEvent::Warning("x".repeat(8192)));
            assert!(matches!(reader.next().await, Some(LeaseEvent::Warning(_))));
        }
        leases.finish(None).await;
        assert!(matches!(
            reader.next().await,
            Some(LeaseEvent::Exited(None))
        ));
    }
}
