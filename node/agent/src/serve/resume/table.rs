//! The resumable streams of an agent by their ids, and the number of detached ones of each principal.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::http::executor::TrackedExecutor;
use mesh_io::throttle::Throttle;
use mesh_link::quic::TunnelStream;
use mesh_pool::connections::ProxyConnectionHandle;
use mesh_proto::principal::Principal;
use mesh_proto::resume::Violation;
use mesh_proto::wire::{Dial, ResumeId};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::LOG_TARGET;
use crate::serve::ServedDial;
use crate::serve::targets::Reached;

/// The least time between two warnings about the limit of detached streams.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How long a stream waits after the loss of its path if a request was refused before. An origin that only tried to
/// move makes another request then, which may be allowed.
const REFUSED_GRACE: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct ResumableStreams {
    by_id: Mutex<BTreeMap<ResumeId, Arc<StreamEntry>>>,
    detached: Mutex<BTreeMap<Principal, u32>>,
    limit_warnings: Mutex<Throttle>,
    pub(super) tasks: TrackedExecutor,
}

impl ResumableStreams {
    pub(crate) fn new(cut: CancellationToken) -> Self {
        Self {
            by_id: Mutex::default(),
            detached: Mutex::default(),
            limit_warnings: Mutex::new(Throttle::every(WARNING_INTERVAL)),
            tasks: TrackedExecutor::new(cut),
        }
    }

    /// Waits for the tasks of all streams.
    pub(crate) async fn join(&self) {
        self.tasks.join().await;
    }

    pub(super) fn insert(
        &self,
        id: ResumeId,
        dial: Arc<ServedDial>,
        peer: Reached,
    ) -> Arc<StreamEntry> {
        let entry = Arc::new(StreamEntry {
            id,
            dial,
            peer,
            next: Mutex::default(),
            arrived: Notify::new(),
            refusals: Notify::new(),
        });
        self.by_id.lock().insert(id, entry.clone());
        entry
    }

    /// Also ends a path that waits for the stream.
    pub(super) fn remove(&self, entry: &StreamEntry) {
        self.by_id.lock().remove(&entry.id);
        let ended = NextPath {
            attempt: u64::MAX,
            ..NextPath::default()
        };
        // Dropped after the lock is released.
        let _waiting = std::mem::replace(&mut *entry.next.lock(), ended);
    }

    /// Returns the stream, if it has the principal and the target of `dial`.
    pub(super) fn find(&self, id: ResumeId, dial: &Dial) -> Option<Arc<StreamEntry>> {
        let entry = self.by_id.lock().get(&id)?.clone();
        let first = &entry.dial.dial;
        (first.principal == dial.principal && first.target == dial.target).then_some(entry)
    }

    /// Counts a detached stream until the guard is dropped. Warns and returns `None` if the principal has `streams_max`.
    pub(super) fn detach<'a>(
        &'a self,
        principal: &'a Principal,
        streams_max: u32,
    ) -> Option<DetachedGuard<'a>> {
        let mut detached = self.detached.lock();
        let count = detached.entry(principal.clone()).or_default();
        if *count < streams_max {
            *count += 1;
            return Some(DetachedGuard {
                streams: self,
                principal,
            });
        }
        drop(detached);
        let due = self.limit_warnings.lock().record((), Instant::now());
        if let Some(suppressed) = due {
            tracing::warn!(
                target: LOG_TARGET, %principal, streams_max, suppressed,
                "reset a stream, because too many of its principal wait for a path; raise quic.streams_max"
            );
        }
        None
    }
}

pub(super) struct DetachedGuard<'a> {
    streams: &'a ResumableStreams,
    principal: &'a Principal,
}

impl Drop for DetachedGuard<'_> {
    fn drop(&mut self) {
        let mut detached = self.streams.detached.lock();
        match detached.get_mut(self.principal) {
            Some(count @ 2..) => *count -= 1,
            Some(_) | None => drop(detached.remove(self.principal)),
        }
    }
}

/// A request to resume that has passed all checks but that of its count, which only the stream's task can make.
#[derive(Debug)]
pub(super) struct NewPath {
    pub(super) tunnel: TunnelStream,
    pub(super) connection: Arc<ProxyConnectionHandle>,
    pub(super) attempt: u64,
    /// The origin's count.
    pub(super) received: u64,
    /// Receives the result of that check.
    pub(super) outcome: oneshot::Sender<Result<(), Violation>>,
}

/// What a stream's task shares with the requests to resume it.
#[derive(Debug)]
pub(super) struct StreamEntry {
    id: ResumeId,
    pub(super) dial: Arc<ServedDial>,
    /// The address of the target.
    pub(super) peer: Reached,
    next: Mutex<NextPath>,
    arrived: Notify,
    refusals: Notify,
}

#[derive(Debug, Default)]
struct NextPath {
    /// The highest one so far.
    attempt: u64,
    path: Option<Box<NewPath>>,
    /// An attempt that was refused for good, and until when the loss of the path therefore ends the stream.
    refused: Option<(u64, Instant)>,
}

impl StreamEntry {
    /// Returns whether `attempt` is higher than all before.
    pub(super) fn admit_attempt(&self, attempt: u64) -> bool {
        let mut next = self.next.lock();
        let is_higher = attempt > next.attempt;
        next.attempt = next.attempt.max(attempt);
        is_higher
    }

    /// Records that `attempt` was refused for good. This counts before `until`, unless that attempt or a later one is admitted.
    pub(super) fn refuse_attempt(&self, attempt: u64, until: Instant) {
        let mut next = self.next.lock();
        next.refused = next.refused.max(Some((attempt, until)));
        drop(next);
        self.refusals.notify_one();
    }

    /// Completes when a refusal ends a stream that has just lost its path.
    pub(super) async fn refused(&self) {
        if self.is_refused() {
            return tokio::time::sleep(REFUSED_GRACE).await;
        }
        while !self.is_refused() {
            self.refusals.notified().await;
        }
    }

    fn is_refused(&self) -> bool {
        let next = self.next.lock();
        next.refused
            .is_some_and(|(attempt, until)| attempt > next.attempt && Instant::now() < until)
    }

    /// Passes a path to the task, unless a higher attempt was admitted meanwhile.
    pub(super) fn offer_path(&self, path: NewPath) {
        let mut path = Some(Box::new(path));
        let mut next = self.next.lock();
        if path
            .as_ref()
            .is_some_and(|path| path.attempt == next.attempt)
        {
            std::mem::swap(&mut next.path, &mut path);
        }
        drop(next);
        self.arrived.notify_one();
    }

    /// Cancel safe.
    pub(super) async fn next_path(&self) -> Box<NewPath> {
        loop {
            if let Some(path) = self.next.lock().path.take() {
                return path;
            }
            self.arrived.notified().await;
        }
    }
}
