//! The bytes that resumable streams keep outside of QUIC's buffers.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;

use super::{PROGRESS_DIVISOR, StallBudget, Stallable, StreamClient, UNIT_BYTES};

/// Counts the kept bytes of one stream towards a [`StallBudget`] until it is dropped.
#[derive(Debug)]
pub struct KeptBytes {
    slot: Arc<KeptSlot>,
    budget: Arc<StallBudget>,
    id: u64,
    /// The stream's moved bytes at its last progress.
    moved_bytes: u64,
}

/// The part that the budget sees.
#[derive(Debug, Default)]
pub(super) struct KeptSlot {
    pub(super) units: AtomicUsize,
    /// The number of the last check before the stream made progress, or began to keep bytes.
    held_since: AtomicU64,
    is_cut: AtomicBool,
    task: AtomicWaker,
    client: Option<Weak<dyn StreamClient>>,
}

impl KeptBytes {
    /// Begins to count for a stream of `client`.
    #[must_use]
    pub fn new(budget: &Arc<StallBudget>, client: Option<Weak<dyn StreamClient>>) -> Self {
        let slot = Arc::new(KeptSlot {
            client,
            ..KeptSlot::default()
        });
        let mut slots = budget.slots();
        let id = slots.take_id();
        slots.kept.insert(id, slot.clone());
        Self {
            slot,
            budget: budget.clone(),
            id,
            moved_bytes: 0,
        }
    }

    /// Reports what the stream keeps now, and how many bytes have left it since its start.
    pub fn update(&mut self, kept_bytes: usize, moved_bytes: u64) {
        let (budget, units) = (&self.budget, kept_bytes / UNIT_BYTES);
        let before = self.slot.units.load(Ordering::Relaxed);
        let progress_bytes = budget.stream_window_bytes / PROGRESS_DIVISOR;
        if before == 0 || moved_bytes.saturating_sub(self.moved_bytes) >= progress_bytes {
            self.moved_bytes = moved_bytes;
            let now = budget.checks.load(Ordering::Relaxed);
            self.slot.held_since.store(now, Ordering::Relaxed);
        }
        if units != before {
            self.slot.units.store(units, Ordering::Relaxed);
            budget.change_kept(before, units);
        }
    }

    /// Returns one window while all streams together keep more than the budget. A stream should then keep no more.
    #[must_use]
    pub fn limit(&self) -> Option<usize> {
        let budget = &self.budget;
        let is_exceeded = budget.kept_units.load(Ordering::Relaxed) > budget.units_max();
        is_exceeded.then(|| budget.window_units * UNIT_BYTES)
    }

    /// Completes when the budget requires the end of the stream.
    pub fn poll_cut(&self, cx: &Context<'_>) -> Poll<()> {
        self.slot.task.register(cx.waker());
        if self.slot.is_cut() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl Drop for KeptBytes {
    fn drop(&mut self) {
        self.budget.slots().kept.remove(&self.id);
        let units = self.slot.units.load(Ordering::Relaxed);
        self.budget.change_kept(units, 0);
    }
}

impl Stallable for KeptSlot {
    fn held_since(&self) -> Option<u64> {
        (self.units.load(Ordering::Relaxed) > 0).then(|| self.held_since.load(Ordering::Relaxed))
    }

    fn is_cut(&self) -> bool {
        self.is_cut.load(Ordering::Acquire)
    }

    fn client(&self) -> Option<Arc<dyn StreamClient>> {
        self.client.as_ref()?.upgrade()
    }

    fn cut_now(&self) {
        self.is_cut.store(true, Ordering::Release);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use prometheus::IntCounter;

    use super::*;

    const MIB: usize = 1 << 20;

    fn is_cut(kept: &KeptBytes) -> bool {
        kept.poll_cut(&Context::from_waker(Waker::noop()))
            .is_ready()
    }

    #[tokio::test]
    async fn only_stalled_streams_above_the_budget_are_cut() {
        let cut = IntCounter::new("cut", "Streams.").unwrap();
        let budget = StallBudget::new(1 << 20, 8 << 20, cut.clone());
        let mut streams = [(); 4].map(|()| KeptBytes::new(&budget, None));
        let [idle, oldest, newer, moving] = &mut streams;
        idle.update(100, 0);
        oldest.update(5 * MIB, 0);
        assert_eq!(moving.limit(), None);
        for check in 1..6 {
            moving.update(20 * MIB, check << 20);
            budget.check();
            newer.update(5 * MIB, 0);
        }
        assert_eq!(moving.limit(), Some(MIB));
        assert_eq!(streams.each_ref().map(is_cut), [false, true, false, false]);
        assert_eq!(cut.get(), 1);
        drop(streams);
        assert_eq!(budget.kept_units.load(Ordering::Relaxed), 0);
    }
}
