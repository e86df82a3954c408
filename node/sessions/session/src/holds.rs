//! A hold keeps a session running. It is the open connection of one `exec`, which also carries the session's messages.
//!
//! The session writes one [`HoldEvent`] per line, in JSON. The holder writes nothing, and releases its hold by
//! ending its direction, which the kernel also does when it is killed.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use mesh_io::tasks::Tasks;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::control::{self, SessionState};

/// The name of the socket in the session's directory, which other versions use too.
const NAME: &str = "leases";

/// The most holds of a session; further clients wait.
const HOLDS_MAX: usize = 1024;

/// The most events that wait for a holder. One that reads too slowly loses the oldest.
const EVENTS_MAX: usize = 64;

/// The time in which holders can receive the last events.
const FINISH_GRACE: Duration = Duration::from_secs(1);

const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

#[derive(Serialize, Deserialize)]
pub enum HoldEvent {
    /// The first event of each hold.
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
    /// The last event of a released hold, if the session continues.
    Released,
    /// The response to a release, if the session does not continue.
    Ending,
    /// The session has undone its changes, except for these files.
    Ended(Vec<PathBuf>),
    /// The last event of a session.
    Exited(Option<SessionFailure>),
}

#[derive(Serialize, Deserialize)]
pub struct SessionFailure {
    pub message: String,
    pub is_usage: bool,
}

/// Sends events to all holders, without waiting.
#[derive(Clone)]
pub struct HoldSender(broadcast::Sender<Arc<HoldEvent>>);

impl HoldSender {
    pub fn send(&self, event: HoldEvent) {
        // Fails if there is no holder.
        let _ = self.0.send(Arc::new(event));
    }
}

/// The session's side of its holds.
pub struct Holds {
    table: HoldTable,
    finished: CancellationToken,
    tasks: Tasks,
}

impl Holds {
    /// Without a `first` hold, the session does not depend on holds. With one, it ends with its last.
    pub fn new(first: Option<UnixStream>) -> Self {
        let table = HoldTable {
            events: HoldSender(broadcast::Sender::new(EVENTS_MAX)),
            count: watch::Sender::new(HoldCount {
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

    pub fn sender(&self) -> HoldSender {
        self.table.events.clone()
    }

    /// Grants holds through a socket in the session's directory.
    pub fn listen(&mut self, directory: &Path) -> Result<()> {
        let listener =
            control::listen(directory, NAME).context("cannot create the socket of the session")?;
        let (table, finished) = (self.table.clone(), self.finished.clone());
        self.tasks.spawn(async move {
            let mut holders = Tasks::new("lease");
            loop {
                tokio::select! {
                    () = finished.cancelled() => break,
                    accepted = listener.accept(), if holders.len() < HOLDS_MAX => match accepted {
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

    /// Completes when the last hold was released. No further one is granted then.
    pub fn all_released(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut count = self.table.count.subscribe();
        async move {
            let _ = count.wait_for(|count| count.held == 0).await;
        }
    }

    /// Grants no further hold, and makes the holders wait for [`Self::finish`].
    pub fn begin_end(&self) {
        self.table.count.send_modify(|count| count.is_ending = true);
    }

    pub async fn finish(mut self, failure: Option<SessionFailure>) {
        self.begin_end();
        self.table.events.send(HoldEvent::Exited(failure));
        self.finished.cancel();
        self.tasks.shutdown(FINISH_GRACE).await;
    }
}

/// The holder's side of a hold.
pub struct Hold(Lines<BufReader<UnixStream>>);

/// The response to a request for a hold.
pub enum HoldResponse {
    Granted(Hold),
    Ending,
}

impl Hold {
    pub fn new(stream: UnixStream) -> Self {
        Self(BufReader::new(stream).lines())
    }

    pub async fn request(directory: &Path) -> Result<HoldResponse> {
        control::in_time(directory, async {
            let Ok(stream) = control::connect(directory, NAME).await else {
                return HoldResponse::Ending;
            };
            let mut hold = Self::new(stream);
            match hold.next().await {
                Some(_) => HoldResponse::Granted(hold),
                None => HoldResponse::Ending,
            }
        })
        .await
    }

    /// Returns `None` when the session has closed the connection. Cancel safe.
    pub async fn next(&mut self) -> Option<HoldEvent> {
        loop {
            // A later version may send other events.
            if let Ok(event) = serde_json::from_slice(self.0.next_line().await.ok()??.as_bytes()) {
                return Some(event);
            }
        }
    }

    pub async fn release(&mut self) {
        // After an error, `next` reports the end.
        let _ = self.0.get_mut().get_mut().shutdown().await;
    }
}

struct HoldCount {
    /// A session that does not depend on holds has one itself.
    held: usize,
    is_ending: bool,
}

#[derive(Clone)]
struct HoldTable {
    events: HoldSender,
    count: watch::Sender<HoldCount>,
}

impl HoldTable {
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

    async fn serve(self, mut stream: UnixStream, mut events: broadcast::Receiver<Arc<HoldEvent>>) {
        let mut is_held = true;
        let mut event = Arc::new(HoldEvent::Granted);
        while write(&mut stream, &event).await.is_ok()
            && !matches!(*event, HoldEvent::Released | HoldEvent::Exited(_))
        {
            event = tokio::select! {
                // The holder first gets the messages that its command has caused.
                biased;
                received = events.recv() => match received {
                    Ok(event) => event,
                    Err(RecvError::Lagged(count)) => Arc::new(HoldEvent::Warning(format!(
                        "this terminal has missed {count} messages of the session"
                    ))),
                    Err(RecvError::Closed) => break,
                },
                _ = stream.read_u8(), if is_held => {
                    is_held = false;
                    Arc::new(if self.release() { HoldEvent::Ending } else { HoldEvent::Released })
                }
            };
        }
        if is_held {
            self.release();
        }
    }
}

async fn write(stream: &mut UnixStream, event: &HoldEvent) -> io::Result<()> {
    let mut line = serde_json::to_vec(event)?;
    line.push(b'\n');
    stream.write_all(&line).await
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn granted(directory: &Path) -> Hold {
        match Hold::request(directory).await.unwrap() {
            HoldResponse::Granted(hold) => hold,
            HoldResponse::Ending => panic!("no hold"),
        }
    }

    #[tokio::test]
    async fn last_release_ends_the_session() {
        let directory = tempfile::tempdir().unwrap();
        let request = async || Hold::request(directory.path()).await.unwrap();
        assert!(matches!(request().await, HoldResponse::Ending));
        let (first, served) = UnixStream::pair().unwrap();
        let mut holds = Holds::new(Some(served));
        holds.listen(directory.path()).unwrap();
        let mut last = granted(directory.path()).await;
        let mut first = Hold::new(first);
        first.release().await;
        assert!(matches!(first.next().await, Some(HoldEvent::Granted)));
        assert!(matches!(first.next().await, Some(HoldEvent::Released)));
        last.release().await;
        assert!(matches!(last.next().await, Some(HoldEvent::Ending)));
        holds.all_released().await;
        assert!(matches!(request().await, HoldResponse::Ending));
        holds.finish(None).await;
        assert!(matches!(last.next().await, Some(HoldEvent::Exited(None))));
    }

    #[tokio::test]
    async fn holder_that_does_not_read_blocks_no_other() {
        let directory = tempfile::tempdir().unwrap();
        let mut holds = Holds::new(None);
        holds.listen(directory.path()).unwrap();
        let _stopped = granted(directory.path()).await;
        let mut reader = granted(directory.path()).await;
        for _ in 0..EVENTS_MAX * 4 {
            holds.sender().send(HoldEvent::Warning("x".repeat(8192)));
            assert!(matches!(reader.next().await, Some(HoldEvent::Warning(_))));
        }
        holds.finish(None).await;
        assert!(matches!(reader.next().await, Some(HoldEvent::Exited(None))));
    }
}
