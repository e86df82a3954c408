//! The connections of an endpoint that have work for its task.
//!
//! One task sends the packets of all connections of an endpoint, and must not visit the idle ones. So a handle or a
//! stream that has something to send pushes its connection here, which also wakes the [task](super::drive). The task
//! takes the whole queue at once.

use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use futures_util::task::AtomicWaker;

use super::connection::ConnectionInner;

/// Connections with pending work, and the waker of the endpoint's task.
///
/// Each connection is queued at most once, so the queue cannot exceed the number of connections.
#[derive(Debug, Default)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    driver: AtomicWaker,
}

#[derive(Debug, Default)]
struct Waiting {
    connections: Vec<Arc<ConnectionInner>>,
    /// Set when the endpoint's task has ended. Each connection holds the queue, so a connection that was queued after
    /// that would form a reference cycle.
    is_closed: bool,
}

/// Whether a connection is in the [`Queue`]. Each connection has this flag, so that repeated pushes take no lock.
#[derive(Debug, Default)]
pub(super) struct Queued(AtomicBool);

impl Queue {
    /// Queues `connection` and wakes the endpoint's task. Does nothing if it is already queued, or if the task has
    /// ended.
    pub(super) fn push(&self, connection: &Arc<ConnectionInner>) {
        if connection.queued().0.swap(true, Ordering::AcqRel) {
            return;
        }
        let mut waiting = self.waiting();
        if !waiting.is_closed {
            waiting.connections.push(connection.clone());
            drop(waiting);
            self.driver.wake();
        }
    }

    /// Moves all queued connections into `taken`, which must be empty. Its capacity is reused.
    pub(super) fn take(&self, taken: &mut Vec<Arc<ConnectionInner>>) {
        debug_assert!(taken.is_empty());
        mem::swap(&mut self.waiting().connections, taken);
        for connection in taken {
            // From here on, new events queue the connection again.
            connection.queued().0.store(false, Ordering::Release);
        }
    }

    /// Drops all queued connections, and ignores new ones.
    pub(super) fn close(&self) {
        let connections = {
            let mut waiting = self.waiting();
            waiting.is_closed = true;
            mem::take(&mut waiting.connections)
        };
        drop(connections);
    }

    /// Sets the waker of the endpoint's task.
    pub(super) fn register(&self, driver: &Waker) {
        self.driver.register(driver);
    }

    /// Wakes the endpoint's task without queuing a connection, so that it notices that the endpoint's last handle was
    /// dropped.
    pub(super) fn wake(&self) {
        self.driver.wake();
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
