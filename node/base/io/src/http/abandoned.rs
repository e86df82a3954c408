//! Ends the requests of HTTP/1 clients that have probably given up.
//!
//! A client that closes its connection looks like one that has only finished sending, until it receives data: its host
//! then answers with a reset. An application that hangs sends none, so its abandoned requests would stay for minutes.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::connection::ConnectionState;
use crate::slots::ApplicationId;

/// The most half-closed connections that wait for one application.
const WAITING_MAX: usize = 256;

/// A connection counts only after this time without a response, so that the limit does not affect quick applications.
const GRACE: Duration = Duration::from_secs(1);

/// The half-closed connections that wait for each application, oldest first.
#[derive(Debug, Default)]
pub struct HalfClosedClients(Mutex<BTreeMap<ApplicationId, VecDeque<Arc<Notify>>>>);

/// Keeps a connection in its list until it is dropped.
struct WaitingClient<'a> {
    clients: &'a HalfClosedClients,
    application: ApplicationId,
    displaced: Arc<Notify>,
}

impl HalfClosedClients {
    /// Completes when the caller must drop the connection, because too many newer ones wait for the same application.
    /// `application` returns that of the current request.
    pub async fn displaced(
        &self,
        connection: &ConnectionState,
        application: impl FnOnce() -> ApplicationId,
    ) {
        let wait = async {
            tokio::time::sleep(GRACE).await;
            self.add(application()).displaced.notified().await;
        };
        unanswered(connection, wait).await;
    }

    fn add(&self, application: ApplicationId) -> WaitingClient<'_> {
        let (mut lists, displaced) = (self.0.lock(), Arc::new(Notify::new()));
        let waiting = lists.entry(application).or_default();
        if waiting.len() == WAITING_MAX
            && let Some(oldest) = waiting.pop_front()
        {
            oldest.notify_one();
        }
        waiting.push_back(displaced.clone());
        WaitingClient {
            clients: self,
            application,
            displaced,
        }
    }
}

/// Runs `wait` when the client has closed its sending side during a request. Completes after it, unless the client was
/// sent anything meanwhile: it then either reads, or its reset ends the connection.
pub async fn unanswered(connection: &ConnectionState, wait: impl Future<Output = ()>) {
    connection.half_closed.cancelled().await;
    let (written_bytes, _) = connection.totals();
    wait.await;
    if connection.totals().0 != written_bytes || !connection.is_http1() {
        std::future::pending::<()>().await;
    }
    connection.set_abandoned();
}

impl Drop for WaitingClient<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut waiting) = self.clients.0.lock().entry(self.application) {
            waiting
                .get_mut()
                .retain(|other| !Arc::ptr_eq(other, &self.displaced));
            if waiting.get().is_empty() {
                waiting.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use bytes::Bytes;
    use tokio::io::AsyncWriteExt as _;
    use tokio::task::JoinSet;

    use super::*;
    use crate::http::connection::UserIo;
    use crate::net::pipe;

    #[tokio::test(start_paused = true)]
    async fn only_the_oldest_unanswered_clients_of_an_application_are_displaced() {
        let (of_other_application, still_sending, answered) = (0, 1, 2);
        let (clients, mut tasks) = (Arc::new(HalfClosedClients::default()), JoinSet::new());
        for number in 0..WAITING_MAX + 5 {
            let state = ConnectionState::new(true);
            if number != still_sending {
                state.half_closed.cancel();
            }
            let (clients, watched) = (clients.clone(), state.clone());
            tasks.spawn(async move {
                let application = || ApplicationId::of(number == of_other_application);
                clients.displaced(&watched, application).await;
                number
            });
            tokio::time::sleep(GRACE * 2).await;
            if number == answered {
                let (socket, _client) = pipe::pair();
                UserIo::new(socket, Bytes::new(), state)
                    .write_all(b"H")
                    .await
                    .unwrap();
            }
        }
        let displaced = std::iter::from_fn(|| tasks.try_join_next()).map(Result::unwrap);
        assert_eq!(displaced.collect::<Vec<_>>(), [3, 4]);
        tasks.shutdown().await;
        assert!(clients.0.lock().is_empty());
    }
}
