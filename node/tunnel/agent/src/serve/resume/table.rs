//! The table in which a request to resume finds its stream.
//!
//! A resumable stream runs in a task of its own (`stream.rs`). When its *path*, the chain of QUIC streams to the user's
//! process, must be replaced, that process (the *origin*) sends a request to resume on a new path. The request arrives
//! in another task, and usually on another connection. The parent module looks up the stream's [`StreamEntry`] here,
//! and leaves the new path in it for the stream's task.
//!
//! Requests can overtake each other, so the origin numbers them. That number is the *attempt*, and the highest one
//! wins.
//!
//! A stream without a path is *detached*. It still holds its buffers and its connection to the target, so the table
//! limits the number of detached streams of each *principal*, the identity that has opened them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::http::executor::TrackedExecutor;
use mesh_io::throttle::Throttle;
use mesh_link::quic::TunnelStream;
use mesh_pool::connections::ProxyConnectionHandle;
use mesh_proto::principal::Principal;
use mesh_proto::resume::Violation;
use mesh_proto::wire::{Dial, IdPrefix, ResumeId};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::chosen_ids::ChosenIds;
use crate::log_target;
use crate::serve::ServedDial;
use crate::serve::revocation::Reached;

/// The least time between two warnings about the limit of detached streams.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How long a stream waits after the loss of its path, if a request to resume was refused while that path still worked.
/// That request may only have been a move to a better path, and the origin's next one may be allowed.
const REFUSED_GRACE: Duration = Duration::from_secs(3);

/// All resumable streams of an agent.
///
/// A stream is in the table from [`Self::insert`], just before its task starts, until that task calls [`Self::remove`].
#[derive(Debug)]
pub(crate) struct ResumableStreams {
    ids: Mutex<Ids>,
    /// The number of [`DetachedGuard`]s of each principal.
    detached: Mutex<BTreeMap<Principal, u32>>,
    limit_warnings: Mutex<Throttle>,
    /// Runs the tasks of the streams.
    pub(super) tasks: TrackedExecutor,
}

/// One lock covers both, so that no request finds an id in neither while its stream delivers bytes.
#[derive(Debug)]
struct Ids {
    open: BTreeMap<ResumeId, Arc<StreamEntry>>,
    chosen: ChosenIds,
}

impl ResumableStreams {
    /// Creates an empty table. Cancelling `cut` ends the tasks of all its streams. `id_prefix` must be random.
    pub(crate) fn new(cut: CancellationToken, id_prefix: IdPrefix) -> Self {
        Self {
            ids: Mutex::new(Ids {
                open: BTreeMap::new(),
                chosen: ChosenIds::new(id_prefix),
            }),
            detached: Mutex::default(),
            limit_warnings: Mutex::new(Throttle::every(WARNING_INTERVAL)),
            tasks: TrackedExecutor::new(cut),
        }
    }

    /// Waits for the tasks of all streams.
    pub(crate) async fn join(&self) {
        self.tasks.join().await;
    }

    /// Returns the prefix of the ids that origins may choose.
    pub(super) fn id_prefix(&self) -> IdPrefix {
        self.ids.lock().chosen.prefix()
    }

    /// Adds the stream that `dial` has opened, and returns its entry. It gets the id that the origin has `chosen` if
    /// that is free, and otherwise the `random` one.
    pub(super) fn insert(
        &self,
        chosen: Option<ResumeId>,
        random: ResumeId,
        dial: Arc<ServedDial>,
        peer: Reached,
    ) -> Arc<StreamEntry> {
        let mut ids = self.ids.lock();
        let id = chosen
            .filter(|id| ids.chosen.is_free(*id) && !ids.open.contains_key(id))
            .unwrap_or(random);
        let entry = Arc::new(StreamEntry {
            id,
            dial,
            peer,
            requests: Mutex::default(),
            arrived: Notify::new(),
            refusals: Notify::new(),
        });
        ids.open.insert(id, entry.clone());
        entry
    }

    /// Removes a stream, and drops a new path that its task has not taken yet. It may be called more than once.
    ///
    /// A request that has already found the entry fails too, because the entry then has the highest possible attempt.
    ///
    /// With `keeps_id`, no other stream gets its id: see [`ChosenIds::record_delivery`].
    pub(super) fn remove(&self, entry: &StreamEntry, keeps_id: bool) {
        let mut ids = self.ids.lock();
        // A late copy of the dial can have taken a chosen id since the first call.
        if let Entry::Occupied(open) = ids.open.entry(entry.id)
            && std::ptr::eq(Arc::as_ptr(open.get()), entry)
        {
            open.remove();
            if keeps_id {
                ids.chosen.record_delivery(entry.id);
            }
        }
        drop(ids);

        let ended = Requests {
            attempt: u64::MAX,
            ..Requests::default()
        };
        // Dropped after the lock is released.
        let _untaken_path = std::mem::replace(&mut *entry.requests.lock(), ended);
    }

    /// Returns the stream, if it has the principal and the target of `dial`.
    pub(super) fn find(&self, id: ResumeId, dial: &Dial) -> Option<Arc<StreamEntry>> {
        let entry = self.ids.lock().open.get(&id)?.clone();
        let first = &entry.dial.dial;
        (first.principal == dial.principal && first.target == dial.target).then_some(entry)
    }

    /// Returns whether no byte was delivered under an id that an origin has chosen. If so, none will be.
    pub(super) fn withdraw(&self, id: ResumeId) -> bool {
        let mut ids = self.ids.lock();
        !ids.open.contains_key(&id) && ids.chosen.withdraw(id)
    }

    /// Counts a detached stream until the guard is dropped.
    ///
    /// Logs a warning and returns `None` if the principal already has `streams_max` detached streams.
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
                target: log_target::AGENT, %principal, streams_max, suppressed,
                "reset a stream, because too many of its principal wait for a path; raise quic.streams_max"
            );
        }
        None
    }
}

/// Counts one stream as detached while it exists.
pub(super) struct DetachedGuard<'a> {
    streams: &'a ResumableStreams,
    principal: &'a Principal,
}

impl Drop for DetachedGuard<'_> {
    fn drop(&mut self) {
        let mut detached = self.streams.detached.lock();
        debug_assert!(
            detached.get(self.principal).is_some_and(|count| *count > 0),
            "each guard is counted"
        );
        match detached.get_mut(self.principal) {
            Some(count @ 2..) => *count -= 1,
            Some(_) | None => drop(detached.remove(self.principal)),
        }
    }
}

/// The path of a request to resume, on its way to the stream's task.
///
/// The request has passed all checks but one: only that task can check whether `received` is a possible count.
#[derive(Debug)]
pub(super) struct NewPath {
    pub(super) tunnel: TunnelStream,
    pub(super) connection: Arc<ProxyConnectionHandle>,
    pub(super) attempt: u64,
    /// The number of bytes that the origin has received. The agent sends the later ones again.
    pub(super) received: u64,
    /// Receives the result of the check of `received`.
    pub(super) outcome: oneshot::Sender<Result<(), Violation>>,
}

/// What a stream's task shares with the requests to resume it.
///
/// A request calls [`Self::admit_attempt`] and then [`Self::offer_path`], or [`Self::refuse_attempt`] if it was refused
/// permanently. The stream's task waits in [`Self::next_path`], and while it is detached also in [`Self::refused`].
#[derive(Debug)]
pub(super) struct StreamEntry {
    pub(super) id: ResumeId,
    /// The dial that opened the stream.
    pub(super) dial: Arc<ServedDial>,
    /// What the stream is connected to. Each request to resume checks that this is still allowed.
    pub(super) peer: Reached,
    requests: Mutex<Requests>,
    /// Wakes [`Self::next_path`].
    arrived: Notify,
    /// Wakes [`Self::refused`].
    refusals: Notify,
}

/// The state of the requests to resume one stream.
#[derive(Debug, Default)]
struct Requests {
    /// The highest attempt that was admitted: 0 before the first one, and `u64::MAX` after the stream has ended.
    attempt: u64,
    /// A new path that the stream's task has not taken yet.
    path: Option<Box<NewPath>>,
    /// The highest attempt that was refused permanently, and when that refusal expires. Until then, the stream ends if
    /// it has no path.
    refused: Option<(u64, Instant)>,
}

impl StreamEntry {
    /// Records `attempt`, and returns whether it is higher than all that were admitted before.
    pub(super) fn admit_attempt(&self, attempt: u64) -> bool {
        let mut requests = self.requests.lock();
        let is_higher = attempt > requests.attempt;
        requests.attempt = requests.attempt.max(attempt);
        is_higher
    }

    /// Records that `attempt` was refused permanently. The refusal counts until the time `until`, unless that attempt
    /// or a later one is admitted.
    pub(super) fn refuse_attempt(&self, attempt: u64, until: Instant) {
        let mut requests = self.requests.lock();
        requests.refused = requests.refused.max(Some((attempt, until)));
        drop(requests);
        self.refusals.notify_one();
    }

    /// Completes when a stream that has just lost its path should end because of a refusal.
    ///
    /// If a refusal is already recorded, it completes after [`REFUSED_GRACE`]. Otherwise it completes as soon as one
    /// arrives.
    pub(super) async fn refused(&self) {
        if self.is_refused() {
            return tokio::time::sleep(REFUSED_GRACE).await;
        }
        while !self.is_refused() {
            self.refusals.notified().await;
        }
    }

    /// Returns whether a refusal counts: it has not expired, and neither its attempt nor a later one was admitted.
    fn is_refused(&self) -> bool {
        let requests = self.requests.lock();
        requests
            .refused
            .is_some_and(|(attempt, until)| attempt > requests.attempt && Instant::now() < until)
    }

    /// Passes a path to the task, unless a higher attempt was admitted meanwhile.
    pub(super) fn offer_path(&self, path: NewPath) {
        let attempt = path.attempt;
        let mut path = Some(Box::new(path));
        let mut requests = self.requests.lock();
        debug_assert!(
            attempt <= requests.attempt,
            "a path is offered only after its attempt was admitted"
        );
        if attempt == requests.attempt {
            // The path that this replaces is dropped after the lock is released.
            std::mem::swap(&mut requests.path, &mut path);
        }
        drop(requests);
        self.arrived.notify_one();
    }

    /// Waits for a path from [`Self::offer_path`], and takes it. Cancel safe.
    pub(super) async fn next_path(&self) -> Box<NewPath> {
        loop {
            if let Some(path) = self.requests.lock().path.take() {
                return path;
            }
            self.arrived.notified().await;
        }
    }
}
