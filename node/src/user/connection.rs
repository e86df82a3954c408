//! A user's connection to a proxy.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mesh_proto::close::CloseCode;
use mesh_proto::name::NodeName;
use tokio::sync::watch;
use tokio::time::Instant;

use super::event::MoveReason;
use crate::connect::{self, Dialled, Remote};
use crate::connections::TrackedConnection;

/// A connection counts as alive if the proxy has answered within this time.
const FRESH_FOR: Duration = Duration::from_secs(2);

/// A connection that the proxy has accepted. It has its own endpoint.
#[derive(Debug)]
pub(super) struct UserConnection {
    pub(super) quic: TrackedConnection,
    pub(super) proxy: NodeName,
    pub(super) remote: SocketAddr,
    /// The proxy announces on the control stream that it is about to leave. Older proxies only refuse dials.
    pub(super) announces_leaving: bool,
    pub(super) dialled: Dialled,
    pub(super) candidate: Remote,
    leave: watch::Sender<Option<MoveReason>>,
    answered_at: Mutex<Instant>,
}

impl UserConnection {
    pub(super) fn new(
        dialled: Dialled,
        candidate: Remote,
        proxy: NodeName,
        announces_leaving: bool,
    ) -> Self {
        Self {
            remote: dialled.connection.remote_address(),
            quic: TrackedConnection::new(dialled.connection.clone()),
            proxy,
            announces_leaving,
            dialled,
            candidate,
            leave: watch::Sender::new(None),
            answered_at: Mutex::new(Instant::now()),
        }
    }

    /// Records that the proxy has answered.
    pub(super) fn mark_answered(&self) {
        *self.answered_at() = Instant::now();
    }

    /// Returns whether the proxy has answered recently and the connection is not to be replaced. A draining proxy
    /// closes the connection as soon as it has no streams.
    pub(super) fn is_fresh(&self) -> bool {
        self.leave.borrow().is_none() && self.answered_at().elapsed() < FRESH_FOR
    }

    /// Requests that the connection is replaced for new streams. Only the first reason counts.
    pub(super) fn leave(&self, why: MoveReason) {
        self.leave.send_if_modified(|requested| {
            let first = requested.is_none();
            requested.get_or_insert(why);
            first
        });
    }

    /// Completes when the replacement of the connection was requested.
    pub(super) async fn leave_requested(&self) -> MoveReason {
        let mut requested = self.leave.subscribe();
        loop {
            if let Some(why) = *requested.borrow_and_update() {
                return why;
            }
            // `self` keeps the sender alive.
            let _ = requested.changed().await;
        }
    }

    /// Closes the connection, and waits until the proxy is notified.
    pub(super) async fn close(&self) {
        connect::close(&self.dialled.endpoint, CloseCode::Done, "no longer needed").await;
    }

    fn answered_at(&self) -> MutexGuard<'_, Instant> {
        self.answered_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
