//! Counts the dials that wait because a connection has reached its `quic.streams_max`.
//!
//! An idle connection in the pool of an HTTP ingress occupies a QUIC stream, and so can block a new dial. A dial
//! therefore waits for its stream inside [`StreamWaits::during`]. The pools watch the count, and close idle connections
//! while any dial waits.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use mesh_io::changes::{Changes, Watcher};

/// Counts the waiting dials of a proxy.
#[derive(Debug, Default)]
pub struct StreamWaits {
    count: AtomicUsize,
    began: Changes,
}

/// Subtracts one dial from the count when dropped, so that a cancelled dial is subtracted too.
struct Waiting<'a>(&'a AtomicUsize);

impl StreamWaits {
    /// Whether any dial is waiting.
    pub fn any(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Returns a watcher that is notified when [`Self::any`] becomes true.
    pub fn watch(&self) -> Watcher {
        self.began.watch()
    }

    /// Runs `open`, and counts it while it is pending.
    pub(crate) async fn during<F: Future>(&self, open: F) -> F::Output {
        let mut open = pin!(open);
        let mut waiting = None;
        std::future::poll_fn(|cx| {
            let opened = open.as_mut().poll(cx);
            if opened.is_pending() && waiting.is_none() {
                waiting = Some(Waiting(&self.count));
                if self.count.fetch_add(1, Ordering::Relaxed) == 0 {
                    self.began.notify();
                }
            }
            opened
        })
        .await
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let before = self.0.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(before > 0, "a waiting dial was not counted");
    }
}
