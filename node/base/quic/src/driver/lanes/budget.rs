//! Limits the memory that lanes use on a node.
//!
//! A stream can receive only one flow-control window in a round trip, which is too little on a fast and long path. It
//! then continues on [lanes](super), extra QUIC streams that each have a window of their own. The sender may open only
//! as many as the receiver has *permitted* in a message.
//!
//! A lane *waits* from its arrival until the reader reaches it, and meanwhile holds up to a window of data. So readers
//! check the budget before they permit more lanes. [`crate::stall`], which limits the memory of unread streams, owns
//! the budget and watches its count.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// The number of waiting lanes of a node, and its limit.
///
/// All connections share it. Each waiting lane holds a [`LaneGuard`], so the count falls however the lane ends.
#[derive(Debug)]
pub(crate) struct LaneBudget {
    /// The flow-control window of one lane, in bytes.
    pub(in crate::driver) window_bytes: u64,
    /// The number of bytes that must be read from a stream before its reader's speed is measured and it can get lanes.
    /// Socket buffers take the first bytes at once, so even a client that never reads would seem fast.
    pub(in crate::driver) ignored_bytes: u64,
    waiting: AtomicUsize,
    /// No further lanes are permitted while this many wait. Those that were permitted before still arrive.
    waiting_max: usize,
    grew: Notify,
}

/// Counts as one waiting lane until it is dropped.
#[derive(Debug)]
pub(in crate::driver) struct LaneGuard(Arc<LaneBudget>);

impl LaneBudget {
    pub(crate) fn new(window_bytes: u64, ignored_bytes: u64, waiting_max: usize) -> Arc<Self> {
        Arc::new(Self {
            window_bytes,
            ignored_bytes,
            waiting: AtomicUsize::new(0),
            waiting_max,
            grew: Notify::new(),
        })
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Completes when [`Self::waiting`] has grown since the last call. Only one task may wait.
    pub(crate) async fn grew(&self) {
        self.grew.notified().await;
    }

    /// Returns whether further lanes may be permitted.
    pub(in crate::driver) fn has_room(&self) -> bool {
        self.waiting() < self.waiting_max
    }

    /// Counts one more waiting lane. The count may exceed the limit, because a lane that was permitted must be
    /// accepted.
    pub(super) fn add(self: &Arc<Self>) -> LaneGuard {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        self.grew.notify_one();
        LaneGuard(self.clone())
    }
}

impl Drop for LaneGuard {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}
