//! The dials that wait because a connection has reached its `quic.streams_max`. Pools close idle connections for them.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use mesh_io::changes::{Changes, Watcher};

/// Counts the waiting dials of a proxy.
#[derive(Debug, Default)]
pub(crate) struct StreamWaits {
    count: AtomicUsize,
    began: Changes,
}

struct Waiting<'a>(&'a AtomicUsize);

impl StreamWaits {
    pub(crate) fn any(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Returns a watcher that is notified when [`Self::any`] becomes true.
    pub(crate) fn watch(&self) -> Watcher {
        self.began.watch()
    }

    /// Runs `open`, and counts it while it is pending.
    pub(crate) async fn during<F: Future>(&self, open: F) -> F::Output {
        let (mut open, mut waiting) = (pin!(open), None);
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
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
