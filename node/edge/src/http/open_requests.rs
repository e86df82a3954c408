//! Finds the requests that are open for long, such as downloads and WebSockets, without a timer for each request.

use std::convert::Infallible;
use std::sync::{Arc, Weak};

use mesh_proxy::edge::shards::{PerShard, Shards};
use mesh_proxy::edge::{Ingress, TRAFFIC_INTERVAL};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::access::AccessLogEntry;

/// The open requests of an ingress, among at most as many that have ended.
pub(super) struct OpenRequests {
    shards: Arc<Shards>,
    lists: PerShard<Mutex<Vec<Weak<AccessLogEntry>>>>,
    /// Notified when a list is no longer empty.
    filled: Notify,
}

impl OpenRequests {
    pub(super) fn new(shards: Arc<Shards>) -> Self {
        Self {
            lists: PerShard::new(shards.count(), Mutex::default),
            shards,
            filled: Notify::new(),
        }
    }

    pub(super) fn add(&self, request: &Arc<AccessLogEntry>) {
        let mut list = self.lists.get(self.shards.current()).lock();
        if list.is_empty() {
            self.filled.notify_one();
        } else if list.len() == list.capacity() {
            remove_ended(&mut list);
        }
        list.push(Arc::downgrade(request));
    }

    /// Runs beside the connections of `ingress`.
    pub(super) async fn watch(&self, ingress: &Ingress) -> Infallible {
        tokio::select! {
            biased;
            never = self.end_revoked(ingress) => never,
            never = self.sample() => never,
        }
    }

    /// Checks all requests after each reload, so that no request has to wait for reloads itself.
    async fn end_revoked(&self, ingress: &Ingress) -> Infallible {
        let mut changes = ingress.context.settings.access_changes.watch();
        loop {
            self.for_each(AccessLogEntry::check_again).await;
            changes.changed().await;
        }
    }

    /// Writes the lines of open requests when they are due, counts those that hang, and ends expired logins.
    async fn sample(&self) -> Infallible {
        loop {
            self.filled.notified().await;
            while self.lists.iter().any(|list| !list.lock().is_empty()) {
                tokio::time::sleep(TRAFFIC_INTERVAL).await;
                self.for_each(|request| {
                    request.log_open();
                    request.check_for_hang();
                    request.end_if_expired();
                })
                .await;
            }
        }
    }

    async fn for_each(&self, visit: fn(&AccessLogEntry)) {
        for list in self.lists.iter() {
            remove_ended(&mut list.lock());
            let open = list.lock().clone();
            for request in open {
                if let Some(request) = request.upgrade() {
                    visit(&request);
                }
                tokio::task::consume_budget().await;
            }
        }
    }
}

/// Leaves room for as many requests as remain, so that the cost for each request is constant.
fn remove_ended(list: &mut Vec<Weak<AccessLogEntry>>) {
    const ROOM_MIN: usize = 16;
    list.retain(|request| request.strong_count() > 0);
    let room = list.len().max(ROOM_MIN);
    list.shrink_to(list.len() + room);
    list.reserve_exact(room);
}
