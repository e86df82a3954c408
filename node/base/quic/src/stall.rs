//! Limits the memory that all stalled streams of a node use together.
//!
//! QUIC's window limits each stream, and that of a connection is so large that slow readers do not block other
//! streams. A node therefore needs one more limit, because enough slow readers would fill its memory. A receiving
//! half is *holding* from its start, or from a read that returned data, until a read that finds none. A holding half
//! that makes little progress for a while is stalled, and quinn keeps at most one stream window for it and for each of
//! its lanes. If all stalled halves could exceed the node's budget, some are reset: the longest-stalled of the client
//! that has the most. The same happens if stalled halves take too many of the streams that their connection may have.
//!
//! The bytes that a resumable stream keeps ([`KeptBytes`]) count in the same way while it makes little progress.
//!
//! As long as the open streams together cannot exceed a limit, nothing is checked.

mod kept;
mod victims;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use mesh_proto::close::ResetCode;
use prometheus::IntCounter;
use tokio::sync::Notify;
use tokio::time::Instant;

pub use self::kept::KeptBytes;
use self::kept::KeptSlot;
use super::driver::{LaneBudget, RecvStream};
use crate::log_target;
use crate::meter::StreamMeter;
use crate::transport::STREAM_WINDOW_BYTES_MAX;

/// Interval between checks of the streams, while they could exceed the budget.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of checks without progress after which a holding half counts as stalled.
const STALLED_CHECKS: u64 = 2;

/// A reader makes progress when it has read this fraction of a stream window. One that reads less keeps the window full.
const PROGRESS_DIVISOR: u64 = 4;

/// No lanes are permitted while those that wait for their readers take this fraction of the budget.
const LANES_DIVISOR: usize = 4;

/// The first bytes of a stream earn no lanes, because a socket's buffer and the window of a next hop take them at once,
/// even if no program reads them.
const BYTES_BEFORE_LANES: u64 = 6 << 20;

/// Memory is counted in units of this many bytes, so that small messages change no shared counter.
const UNIT_BYTES: usize = 16 << 10;

/// How long resets are reported after the last one.
const REPORT_DURATION: Duration = Duration::from_secs(300);

/// The name for streams without a [`StreamClient`].
const UNNAMED_CLIENT: &str = "this process";

/// The client that a stream serves. At the limit, the client with the most stalled streams loses some.
pub trait StreamClient: Send + Sync {
    /// Returns the name for logs. Streams count together if their clients have the same name.
    fn name(&self) -> String;

    /// Returns whether the reader has a buffer of its own, and stops reading only while data waits there.
    fn has_buffer(&self) -> bool {
        false
    }

    /// Called after the stream was reset, for a reader that does not watch [`TunnelRecv::cut`](crate::TunnelRecv::cut).
    fn stream_was_cut(&self) {}
}

/// The streams that a [`StallBudget`] has reset recently.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecentResets {
    /// Their number.
    pub streams: u64,
    /// The client that had the most stalled streams at the last reset.
    pub client: String,
    /// The key of the config whose limit caused the last reset.
    pub limit: &'static str,
}

/// The receiving half of a stream, shared by its reader and the budget.
#[derive(Debug)]
pub(super) struct RecvSlot {
    stream: Mutex<RecvStream>,
    /// The number of the last check before the reader made progress, or [`WAITING`] while there is nothing to read.
    held_since: AtomicU64,
    /// Bytes read since then.
    read_bytes: AtomicU64,
    cut: AtomicBool,
    cut_notice: Notify,
    id: u64,
    budget: Arc<StallBudget>,
    /// Weak, because the stream ends with its halves.
    meter: Weak<StreamMeter>,
}

/// A part of a stream that holds memory.
trait Stallable {
    /// Returns the number of the last check before its progress, or `None` while it holds nothing.
    fn held_since(&self) -> Option<u64>;

    fn is_cut(&self) -> bool;

    fn client(&self) -> Option<Arc<dyn StreamClient>>;

    fn cut_now(&self);
}

/// A stalled part, and how much it counts against a limit.
type Weighed<'a> = (&'a dyn Stallable, usize);

const WAITING: u64 = u64::MAX;

impl RecvSlot {
    /// Locks the stream. Hold the lock for one poll, never across an await.
    pub(super) fn stream(&self) -> MutexGuard<'_, RecvStream> {
        self.stream.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn lanes(&self) -> &Arc<LaneBudget> {
        &self.budget.lanes
    }

    /// Records a read of `bytes`. Only the reader may call this, because the update is not atomic.
    pub(super) fn mark_holding(&self, bytes: usize) {
        let mut read = self.read_bytes.load(Ordering::Relaxed) + bytes as u64;
        if read >= self.budget.stream_window_bytes / PROGRESS_DIVISOR
            || self.held_since.load(Ordering::Relaxed) == WAITING
        {
            read = 0;
            let now = self.budget.checks.load(Ordering::Relaxed);
            self.held_since.store(now, Ordering::Relaxed);
        }
        self.read_bytes.store(read, Ordering::Relaxed);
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
}

impl Stallable for RecvSlot {
    fn held_since(&self) -> Option<u64> {
        Some(self.held_since.load(Ordering::Relaxed)).filter(|since| *since != WAITING)
    }

    fn is_cut(&self) -> bool {
        Self::is_cut(self)
    }

    fn client(&self) -> Option<Arc<dyn StreamClient>> {
        self.meter.upgrade()?.client()
    }

    fn cut_now(&self) {
        self.cut.store(true, Ordering::Release);
        // Frees the data that quinn holds for the stream, and returns its window to the connection. Fails if the
        // stream has ended meanwhile.
        let _ = self.stream().stop(ResetCode::StalledTooLong.code().into());
        self.cut_notice.notify_waiters();
        if let Some(client) = self.client() {
            client.stream_was_cut();
        }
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
    /// The number of stream windows in `buffer_bytes_max`.
    windows_max: usize,
    /// A stream window, in [`UNIT_BYTES`].
    window_units: usize,
    /// What all resumable streams keep, in [`UNIT_BYTES`].
    kept_units: AtomicUsize,
    lanes: Arc<LaneBudget>,
    stalled_per_connection_max: AtomicUsize,
    checks: AtomicU64,
    slots: Mutex<Slots>,
    wake: Notify,
    cut: IntCounter,
    /// With the time of the last one.
    resets: Mutex<Option<(Instant, RecentResets)>>,
}

#[derive(Debug, Default)]
struct Slots {
    next_id: u64,
    by_id: BTreeMap<u64, Weak<RecvSlot>>,
    kept: BTreeMap<u64, Arc<KeptSlot>>,
}

impl Slots {
    fn take_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }
}

impl StallBudget {
    /// Creates a budget of `buffer_bytes_max` for streams that hold at most `stream_window_bytes` each. `cut` counts
    /// the streams that it resets.
    #[must_use]
    pub fn new(stream_window_bytes: u32, buffer_bytes_max: u64, cut: IntCounter) -> Arc<Self> {
        Self::with_lanes_after(
            BYTES_BEFORE_LANES,
            stream_window_bytes,
            buffer_bytes_max,
            cut,
        )
    }

    pub(crate) fn with_lanes_after(
        ignored_bytes: u64,
        stream_window_bytes: u32,
        buffer_bytes_max: u64,
        cut: IntCounter,
    ) -> Arc<Self> {
        let windows_max = buffer_bytes_max / u64::from(stream_window_bytes.max(1));
        let windows_max = usize::try_from(windows_max).unwrap_or(usize::MAX);
        let lane_bytes = stream_window_bytes.min(STREAM_WINDOW_BYTES_MAX);
        Arc::new(Self {
            stream_window_bytes: stream_window_bytes.into(),
            buffer_bytes_max,
            windows_max,
            window_units: (stream_window_bytes as usize / UNIT_BYTES).max(1),
            kept_units: AtomicUsize::new(0),
            lanes: LaneBudget::new(
                lane_bytes.into(),
                ignored_bytes,
                windows_max / LANES_DIVISOR,
            ),
            stalled_per_connection_max: AtomicUsize::new(usize::MAX),
            checks: AtomicU64::new(0),
            slots: Mutex::default(),
            wake: Notify::new(),
            cut,
            resets: Mutex::default(),
        })
    }

    /// Keeps stalled streams from taking more than half of a connection's `streams_max`.
    pub fn set_streams_max(&self, streams_max: u32) {
        let half = usize::try_from(streams_max.div_ceil(2)).unwrap_or(usize::MAX);
        self.stalled_per_connection_max
            .store(half, Ordering::Relaxed);
    }

    pub(super) fn watch(
        self: &Arc<Self>,
        stream: RecvStream,
        meter: &Arc<StreamMeter>,
    ) -> Arc<RecvSlot> {
        let mut slots = self.slots();
        let id = slots.take_id();
        let slot = Arc::new(RecvSlot {
            stream: Mutex::new(stream),
            // Holding until a read finds no data, because a half that is never read holds its window too.
            held_since: AtomicU64::new(self.checks.load(Ordering::Relaxed)),
            read_bytes: AtomicU64::new(0),
            cut: AtomicBool::new(false),
            cut_notice: Notify::new(),
            id,
            budget: self.clone(),
            meter: Arc::downgrade(meter),
        });
        slots.by_id.insert(id, Arc::downgrade(&slot));
        if self.could_exceed(slots.by_id.len()) {
            self.wake.notify_one();
        }
        slot
    }

    #[cfg(test)]
    pub(crate) fn waiting_lanes(&self) -> usize {
        self.lanes.waiting()
    }

    fn remove(&self, id: u64) {
        self.slots().by_id.remove(&id);
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn units_max(&self) -> usize {
        self.windows_max.saturating_mul(self.window_units)
    }

    /// Replaces what one stream keeps.
    fn change_kept(&self, before: usize, now: usize) {
        let total = self
            .kept_units
            .fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
        if (total - before + now).div_ceil(self.window_units) > total.div_ceil(self.window_units) {
            self.wake.notify_one();
        }
    }

    fn could_exceed(&self, streams: usize) -> bool {
        let kept = self.kept_units.load(Ordering::Relaxed);
        streams + self.lanes.waiting() + kept.div_ceil(self.window_units) > self.windows_max
            || streams > self.stalled_per_connection_max.load(Ordering::Relaxed)
    }

    /// Enforces the budget while it is polled. Sleeps while the budget cannot be exceeded.
    pub async fn enforce(self: Arc<Self>) {
        loop {
            if !self.could_exceed(self.slots().by_id.len()) {
                tokio::select! {
                    biased;
                    () = self.wake.notified() => {}
                    () = self.lanes.grew() => {}
                }
                continue;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.check();
        }
    }

    /// Returns the streams that were reset, if the last one was reset in the last five minutes.
    pub fn recent_resets(&self) -> Option<RecentResets> {
        let (last, resets) = self.resets().clone()?;
        (last.elapsed() < REPORT_DURATION).then_some(resets)
    }

    fn resets(&self) -> MutexGuard<'_, Option<(Instant, RecentResets)>> {
        self.resets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn check(&self) {
        let (stalled, kept) = self.stalled();
        if !self.could_exceed(stalled.len()) {
            return;
        }
        let with_data = stalled.iter().filter(|slot| slot.stream().has_data());
        let mut holding: Vec<Weighed<'_>> = Vec::new();
        for slot in with_data {
            holding.push((&**slot, slot.stream().windows() * self.window_units));
        }
        for slot in &kept {
            holding.push((&**slot, slot.units.load(Ordering::Relaxed)));
        }
        self.reset_excess(holding, self.units_max(), "quic.buffer_bytes_max");

        let mut by_connection: BTreeMap<usize, Vec<Weighed<'_>>> = BTreeMap::new();
        for slot in stalled.iter().filter(|slot| !slot.is_cut()) {
            let has_buffer = slot.client().is_some_and(|client| client.has_buffer());
            let mut stream = slot.stream();
            if has_buffer || stream.has_data() {
                by_connection
                    .entry(stream.connection_id())
                    .or_default()
                    .push((&**slot, 1));
            }
        }
        let allowed = self.stalled_per_connection_max.load(Ordering::Relaxed);
        for stalled in by_connection.into_values() {
            self.reset_excess(stalled, allowed, "quic.streams_max");
        }
    }

    /// Resets some of `stalled`, the longest-stalled first, until the others weigh at most `allowed`. `limit`
    /// is the key of the config.
    fn reset_excess(&self, mut stalled: Vec<Weighed<'_>>, allowed: usize, limit: &'static str) {
        let count = stalled.len();
        let weight: usize = stalled.iter().map(|(_, weight)| weight).sum();
        if weight <= allowed {
            return;
        }
        stalled.sort_by_cached_key(|(slot, _)| slot.held_since().unwrap_or(WAITING));
        let named = stalled.into_iter().map(|(slot, weight)| {
            let name = slot.client().map(|client| client.name());
            (
                name.unwrap_or_else(|| UNNAMED_CLIENT.to_owned()),
                slot,
                weight,
            )
        });
        let Some(victims) = victims::select(named, weight - allowed) else {
            return;
        };
        let cut = victims.streams.len() as u64;
        let streams = self.recent_resets().map_or(0, |earlier| earlier.streams) + cut;
        tracing::warn!(
            target: log_target::QUIC,
            cut,
            stalled = count,
            client = victims.largest_client,
            buffer_bytes_max = self.buffer_bytes_max,
            "slow readers have reached their share of {limit}; the longest-stalled streams of the client with the \
             most were reset: raise the limit"
        );
        let client = victims.largest_client;
        *self.resets() = Some((
            Instant::now(),
            RecentResets {
                streams,
                client,
                limit,
            },
        ));
        self.cut.inc_by(cut);
        for slot in victims.streams {
            slot.cut_now();
        }
    }

    /// Begins the next interval, and returns the halves and the kept bytes without recent progress.
    fn stalled(&self) -> (Vec<Arc<RecvSlot>>, Vec<Arc<KeptSlot>>) {
        let now = self.checks.fetch_add(1, Ordering::Relaxed) + 1;
        let is_stalled = |slot: &dyn Stallable| {
            let checks = slot.held_since().map(|since| now.saturating_sub(since));
            checks >= Some(STALLED_CHECKS) && !slot.is_cut()
        };
        // Collected before any is dropped, because dropping the last reference to a half takes the lock.
        let slots = self.slots();
        let mut halves: Vec<_> = slots.by_id.values().filter_map(Weak::upgrade).collect();
        let kept = slots.kept.values().filter(|slot| is_stalled(&***slot));
        let kept = kept.cloned().collect();
        drop(slots);
        halves.retain(|slot| is_stalled(&**slot));
        (halves, kept)
    }
}
