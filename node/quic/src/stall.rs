//! Limits the memory that all stalled streams of a node use together.
//!
//! QUIC's windows limit each stream and each connection. A node with many connections needs one more limit, because
//! enough stalled readers would fill its memory. A receiving half is *holding* from its start, or from a read that
//! returned data, until a read that finds none. A holding half that was not read for a while is stalled, and quinn
//! keeps at most one stream window for it. If all stalled halves could exceed the node's budget, the longest-stalled
//! ones are reset.
//!
//! As long as the open streams together cannot exceed the budget, nothing is checked.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use mesh_proto::close::ResetCode;
use prometheus::IntCounter;
use tokio::sync::Notify;

use super::driver::RecvStream;

/// Interval between checks of the streams, while they could exceed the budget.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The former name of [`CHECK_INTERVAL`].
#[deprecated(note = "renamed to `CHECK_INTERVAL`")]
pub const LOOK_INTERVAL: Duration = CHECK_INTERVAL;

/// Number of checks without a read after which a holding half counts as stalled.
const STALLED_CHECKS: u64 = 2;

/// The receiving half of a stream, shared by its reader and the budget.
#[derive(Debug)]
pub(super) struct RecvSlot {
    stream: Mutex<RecvStream>,
    /// The number of the last check before data was read, or [`WAITING`] while there is none to read.
    held_since: AtomicU64,
    cut: AtomicBool,
    cut_notice: Notify,
    id: u64,
    budget: Arc<StallBudget>,
}

const WAITING: u64 = u64::MAX;

impl RecvSlot {
    /// Locks the stream. Hold the lock for one poll, never across an await.
    pub(super) fn stream(&self) -> MutexGuard<'_, RecvStream> {
        self.stream.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn mark_holding(&self) {
        self.held_since.store(
            self.budget.checks.load(Ordering::Relaxed),
            Ordering::Relaxed,
        );
    }

    pub(super) fn mark_waiting(&self) {
        self.held_since.store(WAITING, Ordering::Relaxed);
    }

    pub(super) fn is_cut(&self) -> bool {
        self.cut.load(Ordering::Acquire)
    }

    /// Completes when the budget has reset this half.
    pub(super) async fn cut(&self) {
        loop {
            let notified = self.cut_notice.notified();
            if self.is_cut() {
                return;
            }
            notified.await;
        }
    }

    fn cut_now(&self) {
        self.cut.store(true, Ordering::Release);
        // Frees the data that quinn holds for the stream, and returns its window to the connection. Fails if the
        // stream has ended meanwhile.
        let _ = self.stream().stop(ResetCode::StalledTooLong.code().into());
        self.cut_notice.notify_waiters();
    }
}

impl Drop for RecvSlot {
    fn drop(&mut self) {
        self.budget.remove(self.id);
    }
}

/// The memory budget of a node for stalled streams.
#[derive(Debug)]
pub struct StallBudget {
    stream_window_bytes: u64,
    buffer_bytes_max: u64,
    checks: AtomicU64,
    slots: Mutex<Slots>,
    wake: Notify,
    cut: IntCounter,
}

#[derive(Debug, Default)]
struct Slots {
    next_id: u64,
    by_id: BTreeMap<u64, Weak<RecvSlot>>,
}

impl StallBudget {
    /// Creates a budget of `buffer_bytes_max` for streams that hold at most `stream_window_bytes` each. `cut` counts
    /// the streams that it resets.
    #[must_use]
    pub fn new(stream_window_bytes: u32, buffer_bytes_max: u64, cut: IntCounter) -> Arc<Self> {
        Arc::new(Self {
            stream_window_bytes: stream_window_bytes.into(),
            buffer_bytes_max,
            checks: AtomicU64::new(0),
            slots: Mutex::default(),
            wake: Notify::new(),
            cut,
        })
    }

    pub(super) fn watch(self: &Arc<Self>, stream: RecvStream) -> Arc<RecvSlot> {
        let mut slots = self.slots();
        let id = slots.next_id;
        slots.next_id += 1;
        let slot = Arc::new(RecvSlot {
            stream: Mutex::new(stream),
            // Holding until a read finds no data, because a half that is never read holds its window too.
            held_since: AtomicU64::new(self.checks.load(Ordering::Relaxed)),
            cut: AtomicBool::new(false),
            cut_notice: Notify::new(),
            id,
            budget: self.clone(),
        });
        slots.by_id.insert(id, Arc::downgrade(&slot));
        if self.could_exceed(slots.by_id.len()) {
            self.wake.notify_one();
        }
        slot
    }

    fn remove(&self, id: u64) {
        self.slots().by_id.remove(&id);
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn could_exceed(&self, streams: usize) -> bool {
        (streams as u64).saturating_mul(self.stream_window_bytes) > self.buffer_bytes_max
    }

    /// Enforces the budget while it is polled. Sleeps while the budget cannot be exceeded.
    pub async fn enforce(self: Arc<Self>) {
        loop {
            if !self.could_exceed(self.slots().by_id.len()) {
                self.wake.notified().await;
                continue;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.check();
        }
    }

    /// The former name of [`Self::enforce`].
    #[deprecated(note = "renamed to `enforce`")]
    pub async fn keep(self: Arc<Self>) {
        self.enforce().await;
    }

    fn check(&self) {
        let now = self.checks.fetch_add(1, Ordering::Relaxed) + 1;
        // Collected before any is dropped, because dropping the last reference to a slot takes the lock.
        let open: Vec<Arc<RecvSlot>> = self
            .slots()
            .by_id
            .values()
            .filter_map(Weak::upgrade)
            .collect();
        let mut stalled: Vec<(u64, Arc<RecvSlot>)> = open
            .into_iter()
            .filter_map(|slot| {
                let since = slot.held_since.load(Ordering::Relaxed);
                let is_stalled =
                    since != WAITING && now - since.min(now) >= STALLED_CHECKS && !slot.is_cut();
                is_stalled.then_some((since, slot))
            })
            .collect();
        let allowed = usize::try_from(self.buffer_bytes_max / self.stream_window_bytes.max(1))
            .unwrap_or(usize::MAX);
        let Some(excess) = stalled
            .len()
            .checked_sub(allowed)
            .filter(|excess| *excess > 0)
        else {
            return;
        };
        stalled.sort_by_key(|(since, slot)| (*since, slot.id));
        for (_, slot) in &stalled[..excess] {
            slot.cut_now();
        }
        self.cut.inc_by(excess as u64);
        tracing::warn!(
            target: "node::quic::stall",
            cut = excess,
            stalled = stalled.len(),
            buffer_bytes_max = self.buffer_bytes_max,
            "stalled readers held more than quic.buffer_bytes_max; the longest-stalled \
             streams were reset: raise the limit, or find the readers in the access log"
        );
    }
}
