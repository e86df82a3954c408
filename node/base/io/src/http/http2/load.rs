//! The requests on a connection to a target.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::http::idle::IdleTimer;

/// Every upload waits until its stream is open. If none of them proceeds for this long, the window is full.
const OPENING_MAX: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct ConnectionLoad {
    open: AtomicUsize,
    blocked: AtomicUsize,
    /// The uploads with data that is not sent, and since when none of them has proceeded.
    waiting: Mutex<(usize, Instant)>,
    /// Restarts at the end of each request.
    idle: Mutex<IdleTimer>,
}

impl ConnectionLoad {
    pub(super) fn new(idle: IdleTimer) -> Self {
        Self {
            open: AtomicUsize::new(0),
            blocked: AtomicUsize::new(0),
            waiting: Mutex::new((0, Instant::now())),
            idle: Mutex::new(idle),
        }
    }

    /// Returns `None` while a request is open.
    pub(super) fn idle(&self) -> Option<MutexGuard<'_, IdleTimer>> {
        (self.open_requests() == 0).then(|| self.idle.lock())
    }

    pub(super) fn open_requests(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    pub(super) fn has_blocked_upload(&self) -> bool {
        let (waiting, since) = *self.waiting.lock();
        self.blocked.load(Ordering::Relaxed) > 0 || (waiting > 0 && since.elapsed() > OPENING_MAX)
    }

    /// Counts a request, unless `max` are open.
    pub(super) fn begin(self: &Arc<Self>, max: usize) -> Option<CountedRequest> {
        let add = |open| (open < max).then_some(open + 1);
        let order = Ordering::Relaxed;
        self.open.try_update(order, order, add).ok()?;
        Some(CountedRequest {
            load: self.clone(),
            is_blocked: AtomicBool::new(false),
            is_waiting: AtomicBool::new(false),
        })
    }
}

/// Counts as open until it is dropped. The upload and the response share it.
#[derive(Debug)]
pub(super) struct CountedRequest {
    load: Arc<ConnectionLoad>,
    is_blocked: AtomicBool,
    is_waiting: AtomicBool,
}

impl CountedRequest {
    pub(super) fn set_waiting(&self, is_waiting: bool) {
        if self.is_waiting.swap(is_waiting, Ordering::Relaxed) == is_waiting {
            return;
        }
        let (waiting, since) = &mut *self.load.waiting.lock();
        if !is_waiting || *waiting == 0 {
            *since = Instant::now();
        }
        *waiting = if is_waiting {
            *waiting + 1
        } else {
            *waiting - 1
        };
    }

    pub(super) fn set_blocked(&self, is_blocked: bool) {
        match (
            self.is_blocked.swap(is_blocked, Ordering::Relaxed),
            is_blocked,
        ) {
            (false, true) => self.load.blocked.fetch_add(1, Ordering::Relaxed),
            (true, false) => self.load.blocked.fetch_sub(1, Ordering::Relaxed),
            (true, true) | (false, false) => return,
        };
    }
}

impl Drop for CountedRequest {
    fn drop(&mut self) {
        self.set_waiting(false);
        self.set_blocked(false);
        self.load.idle.lock().restart();
        self.load.open.fetch_sub(1, Ordering::Relaxed);
    }
}
